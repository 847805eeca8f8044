"""A job keeps its cluster when its agent ends, whatever has become of the default and of the addresses."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import BINARY, free_ports

import torchfs

pytestmark = pytest.mark.skipif(not BINARY, reason="no real cluster: TORCHFS names no binary")

# Each line of its input says who reads /name. Then it kills the agent that has served it.
JOB = """
import multiprocessing, os, signal, sys, time
import torchfs
from torchfs._client.agent import agent_for

def read(*_):
    try:
        name = torchfs.read_many(["torchfs:///name"])[0].decode()
    except OSError as error:
        return " ".join(error.strerror.split())
    connection = agent_for().connect()
    os.kill(connection.agent_pid, signal.SIGKILL)
    while not connection.has_ended():
        time.sleep(0.01)
    return name

if __name__ == "__main__":
    for who in map(str.strip, sys.stdin):
        if who == "other keys":
            os.environ["AWS_PROFILE"] = "other"
        if who in multiprocessing.get_all_start_methods():
            with multiprocessing.get_context(who).Pool(1) as pool:
                print(pool.apply(read), flush=True)
        else:
            print(read(), flush=True)
"""


class User:
    """A user with an empty keyring, who names no cluster."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        # The path of a socket has at most 107 bytes.
        agents = tempfile.mkdtemp(prefix="agent-", dir="/tmp")
        stack.callback(shutil.rmtree, agents, ignore_errors=True)
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("TORCHFS_")},
            "TORCHFS_BIN": BINARY, "TORCHFS_CREDENTIALS": str(folder / "keyring"), "TORCHFS_AGENT_DIR": agents,
            "TORCHFS_CACHE_DIR": str(folder / "cache"), "TORCHFS_AGENT_IDLE": "10s", "TORCHFS_CACHE_SIZE": "16M",
            "PYTHONPATH": str(Path(torchfs.__file__).parents[1]),
        }

    def start(self, *command):
        pipe = subprocess.PIPE
        process = subprocess.Popen(list(map(str, command)), env=self.environment, stdin=pipe, stdout=pipe, text=True)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def run(self, *words, text=""):
        return subprocess.run([BINARY, *words], env=self.environment, input=text, text=True, timeout=120, check=True)

    def up(self, name, port, *flags):
        """Starts the cluster whose file /name has this name."""
        layout = "--metas", "1", "--stores", "2", "--ec", "1+1"
        process = self.start(BINARY, "up", "--data", self.folder / name, "--port", port, *layout, *flags)
        assert any("Ctrl-C" in line for line in process.stdout)
        self.run("put", "--meta", f"127.0.0.1:{port}", "-", "/name", text=name)
        return process

    def job(self):
        (self.folder / "job.py").write_text(JOB)
        process = self.start(sys.executable, self.folder / "job.py")

        def read(who):
            print(who, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        return read


@pytest.fixture
def user(tmp_path):
    with ExitStack() as stack:
        yield User(tmp_path, stack)


def stop(cluster):
    cluster.send_signal(signal.SIGTERM)
    cluster.wait(60)


def test_a_job_and_its_later_workers_stay_when_the_default_changes(user):
    user.up("first", free_ports(3))
    jobs = {"program": user.job(), "spawn": user.job()}
    assert [read(who) for who, read in jobs.items()] == ["first", "first"]

    port = free_ports(3)
    user.up("second", port)
    assert user.job()("program") == "first", "`up` displaces no default"
    user.run("connect", "--default", f"127.0.0.1:{port}")
    assert user.job()("program") == "second"

    readers = ["fork", "spawn", "forkserver", "program", "other keys"]
    assert {who: jobs["program"](who) for who in readers} == dict.fromkeys(readers, "first")
    assert jobs["spawn"]("program") == "first", "a worker has chosen for its program"


@pytest.mark.parametrize("is_named, flags", [(False, []), (True, ["--insecure"])])
def test_a_job_refuses_another_cluster_at_its_address_until_its_own_returns(user, is_named, flags):
    port = free_ports(3)
    if is_named:
        user.environment["TORCHFS_META"] = f"127.0.0.1:{port}"
    first = user.up("first", port, *flags)
    read = user.job()
    assert read("program") == "first"

    stop(first)
    second = user.up("second", port, *flags)
    for who in ("program", "spawn"):
        assert f"127.0.0.1:{port} leads to cluster" in read(who), who

    stop(second)
    user.up("first", port, *flags)
    assert read("program") == "first"
