"""Real agents of a real cluster, without FUSE."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from cluster import BINARY

from torchfs._client.agent import agent_for
from torchfs._client.connection import _connections


@contextmanager
def private_agent(cluster, cache_size="256MiB"):
    """Sets os.environ, so that URLs in this process and its children use a new agent with an empty cache. Yields the `Agent`."""
    # The path of a socket has at most 107 bytes.
    folder = tempfile.mkdtemp(prefix="agent-", dir="/tmp")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_BIN", BINARY)
        patch.setenv("TORCHFS_META", cluster.environment["TORCHFS_META"])
        patch.setenv("TORCHFS_AGENT_DIR", f"{folder}/run")
        patch.setenv("TORCHFS_CACHE_DIR", f"{folder}/cache")
        patch.setenv("TORCHFS_CACHE_SIZE", str(cache_size))
        # In case pytest is killed.
        patch.setenv("TORCHFS_AGENT_IDLE", "60s")
        environment = dict(os.environ)
        try:
            yield agent_for()
        finally:
            # The agent would wait for the uploads that a test has left open.
            for connection in list(_connections):
                if connection.path.startswith(folder):
                    connection.close()
            # `--all` would also stop the agents of other tests.
            subprocess.run([BINARY, "agent", "stop"], env=environment, capture_output=True, timeout=120, check=True)
            shutil.rmtree(folder, ignore_errors=True)


def process_namespace():
    """The start of a command that sees no other process. `agent status` and `agent stop --all` reach all that they see."""
    words = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*words, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no process namespaces")
    return words


def pid_of(agent):
    return agent.stats()["agent"]["pid"]


def kill(agent):
    """Kills the agent with SIGKILL, and waits until it has ended."""
    end(pid_of(agent), signal.SIGKILL)


def end(pid, number):
    """Sends a signal to a process, and waits until it has ended."""
    os.kill(pid, number)
    deadline = time.monotonic() + 60
    while not has_ended(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def has_ended(pid):
    """Whether no thread of a process is left. In a container, it may stay as a zombie."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status
