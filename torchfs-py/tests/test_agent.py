"""The connection to a real agent: batches, errors, threads, processes, interruptions, and an agent that is killed."""

import errno
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from agents import kill, pid_of

import torchfs
from torchfs._client.agent import Agent
from torchfs._client.connection import Connection
from torchfs._client.handles import OpenFile, Upload, put
from torchfs._client.program import find_program

SIZES = {"empty": 0, "one": 1, "small": 5000, "a b/%41?#": 70_000, "line\nü": 9, os.fsdecode(b"\xff"): 3, "large": 5_000_000}
FILES = {name: random.Random(size).randbytes(size) for name, size in SIZES.items()}
SOURCES = str(Path(torchfs.__file__).parents[1])


@pytest.fixture(scope="module")
def url(agent):
    assert put(agent, [(f"/batch/{name}", content) for name, content in FILES.items()]) == [None] * len(FILES)
    return "torchfs:///batch"


@pytest.fixture(params=["url", "local"])
def root(request, tmp_path):
    if request.param == "url":
        return request.getfixturevalue("url")
    for name, content in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    return str(tmp_path)


def test_files_and_ranges_are_those_of_slices(root):
    assert torchfs.read_many(f"{root}/{name}" for name in FILES) == list(FILES.values())
    ranges = [(name, offset, length) for name in FILES for offset in (0, 7, -3, -(10**9), 10**9) for length in (0, 4100, None)]
    found = torchfs.read_many([(f"{root}/{name}", offset, length) for name, offset, length in ranges])
    assert found == [FILES[name][offset:][:length] for name, offset, length in ranges]
    assert {type(each) for each in found} == {bytes}
    assert torchfs.read_many([]) == []


def test_each_item_has_its_own_error(root):
    paths = [f"{root}/{name}" for name in ("absent", "one", "a b", "one/below", "small")]
    found = torchfs.read_many(paths, return_exceptions=True)
    assert list(map(type, found)) == [FileNotFoundError, bytes, IsADirectoryError, NotADirectoryError, bytes]
    assert [getattr(each, "filename", each) for each in found] == [paths[0], FILES["one"], paths[2], paths[3], FILES["small"]]
    with pytest.raises(IsADirectoryError):
        torchfs.read_many(paths[1:])


def test_every_spelling_of_a_url_and_a_local_path_share_one_request(agent, url, no_collection):
    paths = ["torchfs://batch/one", Path(url, "one"), __file__, b"torchfs:////batch/./x/../one"]
    before = agent.stats()["agent"]["requests"]
    assert torchfs.read_many(paths) == [FILES["one"], FILES["one"], Path(__file__).read_bytes(), FILES["one"]]
    assert agent.stats()["agent"]["requests"] == before + 2
    with pytest.raises(FileNotFoundError, match="has no host"):
        torchfs.read_many(["torchfs://node:7100/batch/one"])


def test_a_batch_may_exceed_the_limit_of_a_request(url):
    found = torchfs.read_many([(f"{url}/small", number % 5000, 1) for number in range(70_000)])
    assert b"".join(found) == FILES["small"] * 14


@pytest.mark.parametrize("items, error", [
    ("torchfs:///a", TypeError),
    ([7], TypeError),
    ([("torchfs:///a", 1.5, 1)], TypeError),
    ([("torchfs:///a", 1)], ValueError),
    ([("torchfs:///a", 0, -1)], ValueError),
    ([("torchfs:///a", 2**63, 1)], ValueError),
    (["torchfs:///a\0b"], ValueError),
])
def test_bad_items_are_refused_before_an_agent_is_needed(items, error, monkeypatch):
    monkeypatch.setenv("TORCHFS_BIN", "/absent")
    with pytest.raises(error):
        torchfs.read_many(items)


def read_own_ranges(seed):
    offsets = random.Random(seed).sample(range(60_000), 50)
    found = [torchfs.read_many([("torchfs:///batch/a b/%41?#", offset, 100)])[0] for offset in offsets]
    return found == [FILES["a b/%41?#"][offset : offset + 100] for offset in offsets]


def test_threads_and_processes_that_are_forked_meanwhile_get_their_own_answers(url):
    with ThreadPoolExecutor(4) as threads:
        in_threads = threads.map(read_own_ranges, range(12))
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert all(pool.map_async(read_own_ranges, range(12, 16)).get(120))
        assert all(in_threads)


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_dataset_reaches_its_cluster_from_a_new_process(method, url, tmp_path):
    # The child lacks TORCHFS_META, and torch is never imported.
    program = f"""
import multiprocessing, os, sys, torchfs
if __name__ == "__main__":
    dataset = torchfs.file_dataset({url!r}, suffixes="small")
    del os.environ["TORCHFS_META"]
    with multiprocessing.get_context({method!r}).Pool(1) as pool:
        assert pool.apply(dataset.__getitem__, [0]) == dataset[0]
    print(len(dataset[0]), *{{"torch", "numpy", "fsspec"}} & set(sys.modules))
"""
    (tmp_path / "main.py").write_text(program)
    environment = {**os.environ, "PYTHONPATH": SOURCES}
    done = subprocess.run([sys.executable, tmp_path / "main.py"], env=environment, capture_output=True, text=True, timeout=120)
    assert done.stdout == "5000\n", done.stderr


def is_stopped(pid):
    try:
        return all("State:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status"))
    except (FileNotFoundError, ProcessLookupError):
        # A thread has ended since it was listed.
        return False


def freeze(pid):
    """Sends SIGSTOP, and waits until all threads are stopped. Until then, one of them may still answer a request."""
    os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + 60
    while not is_stopped(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.fixture
def stopped(agent, url, no_collection):
    """An agent that does not answer until the returned function is called."""
    pid = pid_of(agent)
    freeze(pid)
    yield lambda: os.kill(pid, signal.SIGCONT)
    os.kill(pid, signal.SIGCONT)


def test_an_interrupted_request_leaves_no_answer_for_the_next(url, stopped):
    def read_until_interrupted():
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        torchfs.read_many([f"{url}/small"])

    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            read_until_interrupted()
    finally:
        signal.signal(signal.SIGALRM, before)
    stopped()
    assert torchfs.read_many([f"{url}/one"]) == [FILES["one"]]


def test_a_silent_agent_causes_a_timeout(url, stopped, monkeypatch):
    monkeypatch.setenv("TORCHFS_SOCKET_TIMEOUT", "0.1")
    # On an open connection, and on a new one.
    for _ in range(2):
        with pytest.raises(TimeoutError) as raised:
            torchfs.read_many([f"{url}/small"])
        assert raised.value.filename == f"{url}/small"
    monkeypatch.delenv("TORCHFS_SOCKET_TIMEOUT")
    stopped()
    assert torchfs.read_many([f"{url}/one"]) == [FILES["one"]]


def test_after_a_kill_reads_go_on_and_unfinished_writes_fail(agent, url):
    assert put(agent, [("/killed/kept", b"old"), ("/killed/replaced", b"old")]) == [None, None]
    kept, replaced = OpenFile(agent, "/killed/kept"), OpenFile(agent, "/killed/replaced")
    upload = Upload(agent, "/killed/kept")
    upload.write(b"new")
    assert put(agent, [("/killed/replaced", b"new")]) == [None]
    kill(agent)
    assert torchfs.read_many([f"{url}/small"]) == [FILES["small"]]
    with pytest.raises(OSError, match="the file is unchanged"):
        upload.commit()
    assert kept.read(0, -1) == pickle.loads(pickle.dumps(kept)).read(0, -1) == b"old"
    with pytest.raises(OSError) as raised:
        replaced.read(0, -1)
    assert raised.value.errno == errno.ESTALE


def test_a_read_in_flight_is_sent_to_the_next_agent(agent, url, no_collection):
    pid = pid_of(agent)
    freeze(pid)
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(torchfs.read_many, [f"{url}/large"])
        time.sleep(0.1)
        os.kill(pid, signal.SIGKILL)
        assert reading.result(120) == [FILES["large"]]


def test_a_forked_child_neither_commits_nor_discards_an_upload(agent):
    upload = Upload(agent, "/forked", parents=True)
    upload.write(b"parent")

    def child():
        with pytest.raises(OSError, match="only the process"):
            upload.commit()
        upload.abort()

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(60)
    assert process.exitcode == 0
    upload.commit()
    assert torchfs.read_many(["torchfs:///forked"]) == [b"parent"]


def script(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


def test_the_program_is_found_by_variable_then_beside_python_then_in_path(tmp_path, monkeypatch):
    monkeypatch.delenv("TORCHFS_BIN", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr(sysconfig, "get_path", lambda *_: str(tmp_path / "scripts"))
    with pytest.raises(OSError, match="install the wheel torchfs-bin") as raised:
        Agent(None).stat("/a")
    # Libraries would take the file as absent.
    assert not isinstance(raised.value, FileNotFoundError)
    for directory in ("path", "scripts"):
        assert script(tmp_path / directory / "torchfs", "") == find_program()
    monkeypatch.setenv("TORCHFS_BIN", script(tmp_path / "other", ""))
    assert find_program() == str(tmp_path / "other")


def test_an_agent_before_0_7_is_refused_with_the_remedy(agent, monkeypatch):
    receive = Connection.receive

    def as_of_0_6(connection):
        answer = receive(connection)
        return {**answer, "version": "0.6.0", "capabilities": [it for it in answer["capabilities"] if it != "dropped_datasets"]}

    monkeypatch.setattr(Connection, "receive", as_of_0_6)
    with pytest.raises(OSError, match="torchfs 0.6.0 is too old.*`torchfs agent stop`") as raised:
        Agent(agent.meta).stat("/")
    assert raised.value.errno == errno.EPROTO


@pytest.mark.parametrize("text, reason", [
    ("echo 'no node answers' >&2; exit 6", "no node answers"),
    ("echo \"error: unrecognized subcommand 'agent'\" >&2; exit 2", "is too old"),
    ("echo 'pipes stay open' >&2; sleep 3 & exit 1", "pipes stay open"),
    ("echo hello", "printed b'hello"),
    ("""echo '{"socket": "'$0'.sock"}'""", "ends as soon as it has started"),
])
def test_a_start_that_fails_tells_why(text, reason, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFS_BIN", script(tmp_path / "torchfs", text))
    with pytest.raises(OSError, match=reason):
        Agent(None).stat("/a")
