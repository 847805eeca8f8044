"""Directories with write-back, by URL: what is queued, and what makes it durable."""

import os
import signal
import subprocess
import time

import fsspec
import pytest
import torch
import torch.distributed.checkpoint as dcp
from agents import has_ended, kill, pid_of, private_agent
from cluster import BINARY
from urls import counted, new_directory, run_python

import torchfs
from torchfs.checkpoint import CheckpointWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture(scope="module")
def own(nodes, agent):
    """An agent that the tests may end."""
    with private_agent(nodes) as private:
        yield private


@pytest.fixture
def fs(own):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def directory(nodes, fs, own):
    """A directory in which the agent queues changes."""
    path = new_directory(fs)
    nodes.run("policy", "set", path, "--write-back")
    deadline = time.monotonic() + 60
    # The agent needs its lease first.
    while not own.request({"op": "mkdir", "path": f"{path}/{time.monotonic_ns()}"}).get("queued"):
        assert time.monotonic() < deadline
    fs.sync()
    return path


def queue(agent):
    return agent.stats()["write_back"]


def write_files(fs, directory):
    for number in range(20):
        with fs.open(f"{directory}/file-{number}", "w") as file:
            file.write(str(number))


def test_small_files_are_queued_and_durable_after_a_sync(fs, own, directory):
    before = queue(own)["committed_changes"]
    write_files(fs, directory)
    torchfs.sync()
    assert queue(own)["committed_changes"] > before
    kill(own)
    torchfs.sync()
    assert fs.cat(f"{directory}/file-*") == {f"{directory}/file-{number}": b"%d" % number for number in range(20)}


@pytest.mark.parametrize("end", ["stop", "SIGTERM"])
def test_an_agent_commits_its_queue_before_it_ends(nodes, own, directory, end):
    pid = pid_of(own)
    own.request({"op": "put", "files": [[f"{directory}/last", 4]]}, [b"last"])
    if end == "stop":
        subprocess.run([BINARY, "agent", "stop"], timeout=120, check=True)
    else:
        os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + 60
    while not has_ended(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert nodes.run("cat", f"{directory}/last") == "last"
    torchfs.sync()


def test_transactions_checkpoints_and_programs_end_with_an_empty_queue(fs, own, directory):
    with fs.transaction:
        fs.pipe_file(f"{directory}/one", b"1")
    assert queue(own)["queued_changes"] == 0
    dcp.save({"weights": torch.ones(3)}, storage_writer=CheckpointWriter(f"torchfs://{directory}/checkpoint"))
    assert queue(own)["queued_changes"] == 0
    done = run_python("import fsspec, sys; fsspec.filesystem('torchfs').pipe_file(sys.argv[1], b'2')", f"{directory}/two")
    assert (done.returncode, done.stderr, queue(own)["queued_changes"]) == (0, "", 0)
    assert fs.cat([f"{directory}/one", f"{directory}/two"]) == {f"{directory}/one": b"1", f"{directory}/two": b"2"}


def test_other_directories_need_no_sync(fs, own, no_collection):
    path = f"{new_directory(fs)}/file"
    with counted(own) as counts, own.durable():
        fs.pipe_file(path, b"content")
    # The write, and the request for the counters.
    assert counts["requests"] == 2


def test_an_unknown_request_is_refused(own, monkeypatch):
    exchange = own._exchange
    monkeypatch.setattr(own, "_exchange", lambda _, *rest, **options: exchange({"op": "unknown"}, *rest, **options))
    with pytest.raises(OSError, match="does not know"):
        own.stats()


def test_sync_of_a_directory_on_a_mount(cluster, agent):
    cluster.run("mkdir", "/synced")
    cluster.run("policy", "set", "/synced", "--write-back")
    with cluster.mount() as point:
        deadline = time.monotonic() + 60
        # The mount needs its lease first.
        while not torchfs.stats(point)["write_back"]["queued_changes"]:
            assert time.monotonic() < deadline
            with open(f"{point}/synced/{time.monotonic_ns()}", "w") as file:
                file.write("content")
        torchfs.sync(f"{point}/synced")
        after = torchfs.stats(point)["write_back"]
        assert after["queued_changes"] == 0 < after["committed_changes"]
