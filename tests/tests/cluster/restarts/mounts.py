"""Mounts of the cluster in TORCHFS_META, in the working directory, and their processes."""

import ctypes
import errno
import faulthandler
import json
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path

TORCHFS = os.environ["TORCHFS"]
DEADLINE = 120
MIB = 1 << 20
MNT_DETACH = 2
started = []


def wait_until(what, condition):
    end = time.monotonic() + DEADLINE
    while not (result := condition()):
        assert time.monotonic() < end, f"waited for: {what}"
        time.sleep(0.02)
    return result


def torchfs(*words, code=0, given=b"", **variables):
    command, environment = [TORCHFS, *map(str, words)], {**os.environ, **variables}
    done = subprocess.run(command, env=environment, input=given, capture_output=True, timeout=DEADLINE, check=False)
    assert done.returncode == code, done
    return done.stderr.decode() if code else done.stdout


def put(path, content):
    torchfs("put", "-", path, given=content)


def open_file(path, flags=os.O_RDWR | os.O_CREAT):
    return os.open(path, flags, 0o644)


def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return None


def in_thread(call, *arguments):
    future = Future()

    def run():
        try:
            future.set_result(call(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def proc_text(path):
    try:
        return Path("/proc", path).read_text(errors="replace")
    except OSError:
        return ""


def detach_other_tests():
    """Their mounts would not end while this namespace has copies."""
    for point in (line.split()[1] for line in proc_text("self/mounts").splitlines()):
        if ("/torchfs-test-" in point or point.startswith("/run/torchfs-")) and not Path.cwd().is_relative_to(point):
            ctypes.CDLL(None).umount2(point.encode(), MNT_DETACH)


def processes():
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def stat_of(pid):
    """The fields of a process or thread, from its state on."""
    return proc_text(f"{pid}/stat").rpartition(") ")[2].split() or ["X", "0"]


def has_ended(pid):
    fields = stat_of(pid)
    return fields[0] == "X" or (fields[0] == "Z" and fields[17] in ("0", "1"))


def thread_states(pid):
    with suppress(OSError):
        return [stat_of(f"{pid}/task/{thread}")[0] for thread in os.listdir(f"/proc/{pid}/task")]
    return []


@contextmanager
def stopped(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        wait_until("they are stopped", lambda: all(set(thread_states(pid)) <= set("TZX") for pid in pids))
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def nodes(kind):
    """The processes of the cluster's nodes: `meta` or `store`."""
    lines = {pid: proc_text(f"{pid}/cmdline") for pid in processes()}
    found = [pid for pid, line in lines.items() if f"\0{kind}\0" in line and os.getcwd() + "/" in line]
    assert found, kind
    return found


def waiting_calls(count):
    """Returns when so many threads of this process wait for a mount, and it has had time to read their requests."""
    threads = lambda: [proc_text(f"self/task/{thread}/wchan") for thread in os.listdir("/proc/self/task")]  # noqa: E731
    wait_until("the calls wait", lambda: sum("request_wait" in place or "folio" in place for place in threads()) >= count)
    time.sleep(1)


class Mount:
    def __init__(self, name, *options, program=(TORCHFS,), **variables):
        self.point, self.cache, self.log = (Path(name + suffix).absolute() for suffix in ("", "-cache", ".log"))
        with suppress(FileExistsError):
            os.mkdir(self.point)
        self.command = [*program, "mount", self.point, "--cache-dir", self.cache, "-o", "restarts=1000000", *options]
        self.variables = variables
        started.append(self)
        self.start()
        wait_until("it is mounted", lambda: f" {self.point} " in proc_text("self/mounts"))
        wait_until("it has said so", lambda: "mounted on" in self.log.read_text())

    def start(self):
        with self.log.open("ab") as log:
            self.keeper = subprocess.Popen(self.command, stderr=log, env={**os.environ, **self.variables}, process_group=0)

    def __truediv__(self, name):
        return self.point / name

    def server(self):
        is_server = lambda pid: stat_of(pid)[1] == str(self.keeper.pid) and stat_of(pid)[0] not in "ZX"  # noqa: E731
        return wait_until("it has a server", lambda: next(filter(is_server, processes()), None))

    def kill_server(self, number=signal.SIGKILL):
        server = self.server()
        os.kill(server, number)
        wait_until("the server is dead", lambda: stat_of(server)[0] in "ZX")
        return server

    def stats(self):
        return json.loads((self / ".torchfs/stats").read_text())

    def unsaved(self):
        return json.loads(torchfs("recover", "--cache-dir", self.cache, "list", "--json"))

    def unmount(self, code=0):
        server = self.server()
        said = torchfs("umount", self.point, code=code)
        assert has_ended(server) and has_ended(self.keeper.pid)
        assert self.keeper.wait() == code
        return said

    def abort(self):
        subprocess.run(["umount", "-fl", self.point], stderr=subprocess.DEVNULL, check=False)
        self.keeper.kill()
        print(f"{self.log.name} ends with:\n{self.log.read_text()[-3000:]}")


def delegated_mount(name="mnt", *options):
    torchfs("mkdir", "-p", "/queued")
    torchfs("policy", "set", "/queued", "--write-back")
    mount = Mount(name, *options)
    wait_until("changes are queued", lambda: (mount / f"queued/{time.time()}").touch() or mount.stats()["write_back"]["commits"])
    os.fsync(root := open_file(mount.point, os.O_RDONLY))
    os.close(root)
    return mount


def run_scenarios(scenarios):
    detach_other_tests()
    faulthandler.register(signal.SIGTERM, chain=True)
    try:
        for name in os.environ.get("TORCHFS_RESTART_SCENARIOS", sys.argv[1]).split():
            scenarios[name]()
    finally:
        for each in started:
            each.abort()
