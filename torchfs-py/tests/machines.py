"""Machines on one network, each a shell in namespaces of its own for processes, mounts, addresses and its name. Needs root."""

import select
import shlex
import subprocess
import time
from pathlib import Path

COMMAND_SECONDS = 600
UNSHARE = ["unshare", "--pid", "--fork", "--mount-proc", "--net", "--uts", "--kill-child"]


class Machine:
    """A bash that keeps its variables and jobs. It is the first process of the machine, so all others end with it."""

    def __init__(self, name, log, directory, environment):
        self.name, self._log = name, log
        self._shell = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *UNSHARE, "bash", "--noprofile", "--norc"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, cwd=directory, env=environment,
        )
        self.check(f"set -o pipefail; echo {name} >/proc/sys/kernel/hostname && ip link set lo up")
        self.network = self._shell.pid

    def start(self, command):
        self._log.touch()
        self._offset = self._log.stat().st_size
        line = f"eval {shlex.quote(command)} </dev/null >>{shlex.quote(str(self._log))} 2>&1; echo $?\n"
        self._shell.stdin.write(line.encode())

    def finish(self):
        """The exit code and the output of the started command."""
        assert select.select([self._shell.stdout], [], [], COMMAND_SECONDS)[0], f"{self.name} hangs: {self.output()}"
        return int(self._shell.stdout.readline()), self.output()

    def output(self):
        """What the last command and all jobs have printed since its start."""
        return self._log.read_bytes()[self._offset:].decode(errors="replace")

    def check(self, command):
        self.start(command)
        code, output = self.finish()
        assert code == 0, f"{command}: {output}"

    def power_off(self):
        self._shell.kill()
        self._shell.wait()
        self._shell.stdin.close()
        self._shell.stdout.close()


class Network:
    """Machines with the given names, which all of them resolve. The first one is the switch.

    Each has a directory of its own below `root`, with its home, and all work in `root/work`.
    """

    def __init__(self, root, names, environment):
        self.root, self._environment, self._machines = root, environment, {}
        self._addresses = {name: f"10.0.0.{number}" for number, name in enumerate(names, 1)}
        self._switch, self._cables = names[0], 0
        (root / "work").mkdir()
        (root / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in self._addresses.items()))

    def __getitem__(self, name):
        """Starts the machine at its first use, and after `power_off`."""
        if name not in self._machines:
            self._machines[name] = self._boot(name)
        return self._machines[name]

    def _boot(self, name):
        own = self.root / name
        (own / "home").mkdir(parents=True, exist_ok=True)
        environment = {**self._environment, "HOME": str(own / "home"), "TORCHFS_AGENT_DIR": f"/run/{name}"}
        machine = Machine(name, self.root / f"{name}.log", self.root / "work", environment)
        machine.check(f"mount --bind {shlex.quote(str(self.root))}/hosts /etc/hosts")
        machine.check(f"mount -t tmpfs none /run && mkdir /run/{name}")
        if name == self._switch:
            machine.check("ip link add eth0 type bridge")
        else:
            self._cables += 1
            port, switch = f"port{self._cables}", self[self._switch]
            # With a fixed hardware address, neighbours reach a replaced machine at once.
            hardware = f"02:00:00:00:00:{int(self._addresses[name].rsplit('.')[-1]):02x}"
            ends = f"{port} netns {switch.network} type veth peer name eth0 address {hardware} netns {machine.network}"
            subprocess.run(["ip", "link", "add", *ends.split()], check=True)
            switch.check(f"ip link set {port} master eth0 up")
        machine.check(f"ip address add {self._addresses[name]}/24 dev eth0 && ip link set eth0 up")
        return machine

    def power_off(self, name):
        self._machines.pop(name).power_off()

    def close(self):
        for name in list(self._machines):
            self.power_off(name)


def can_make_machines():
    probe = subprocess.run([*UNSHARE, "ip", "link", "add", "type", "bridge"], capture_output=True, check=False)
    return probe.returncode == 0 and Path("/dev/fuse").exists()


def eventually(attempt, seconds=300):
    """Repeats `attempt` until it returns None, in place of the reason why it has not succeeded."""
    deadline = time.monotonic() + seconds
    while (reason := attempt()) is not None:
        assert time.monotonic() < deadline, reason
        time.sleep(0.5)
