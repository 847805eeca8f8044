"""Large reads over several sockets, from an agent with many cores."""

import errno
import os
import random
import signal
import subprocess
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest
from agents import kill, pid_of, private_agent
from cluster import BINARY

from torchfs._client import striped_reads
from torchfs._client.handles import OpenFile, Span, put

SIZE = 50_000_000


@pytest.fixture(scope="module")
def content(agent):
    data = random.Random(1).randbytes(SIZE)
    assert put(agent, [("/striped", data)]) == [None]
    yield data
    agent.remove(["/striped"])


@pytest.fixture
def large(nodes, content, monkeypatch):
    monkeypatch.setenv("TOKIO_WORKER_THREADS", "8")
    monkeypatch.setenv("TORCHFS_MEMORY", "64G")
    with private_agent(nodes) as private:
        yield private


@pytest.fixture
def outcomes(monkeypatch):
    found = []
    read = striped_reads.read

    def noted(*arguments):
        found.append(read(*arguments))
        return found[-1]

    monkeypatch.setattr(striped_reads, "read", noted)
    return found


def cut(view, chance):
    while view:
        length = chance.choice([0, 1, 70_000, 4 << 20, 13_000_000])
        yield view[:length]
        view = view[length:]


def test_random_plans_get_their_bytes(large, content, outcomes):
    file = OpenFile(large, "/striped")
    for seed in range(6):
        chance = random.Random(seed)
        wanted = []
        offset = 0
        while sum(len(target) for _, target in wanted) < 34 << 20:
            offset = chance.choice([offset, offset + 100, chance.randrange(SIZE)]) % SIZE
            length = min(chance.choice([0, 5, 300_000, 4 << 20, 15_000_000]), SIZE - offset)
            wanted.append((offset, bytearray(length)))
            offset += length
        file.read_spans([Span(at, len(target), partial(cut, memoryview(target), chance)) for at, target in wanted])
        assert [at for at, target in wanted if target != content[at : at + len(target)]] == []
    assert outcomes == [True] * 6


def test_a_read_outlasts_its_agent(large, content, outcomes):
    target = bytearray(SIZE)

    def buffers():
        yield memoryview(target)[:1000]
        if not outcomes:
            kill(large)
        yield memoryview(target)[1000:]

    OpenFile(large, "/striped").read_spans([Span(0, SIZE, buffers)])
    assert (outcomes, target == content) == ([False], True)


def test_a_read_needs_no_new_connection(large, content, outcomes):
    subprocess.run(["sh", "-c", 'ulimit -n 128 && "$0" agent start', BINARY], capture_output=True, timeout=120, check=True)
    file = OpenFile(large, "/striped")
    file.read(0, 1)
    target = bytearray(SIZE)
    with ExitStack() as stack:
        with suppress(OSError):
            for _ in range(128):
                stack.enter_context(closing(large.connect()))
        file.read_spans([Span(0, SIZE, lambda: [memoryview(target)])])
    assert (outcomes, target == content) == ([False], True)


def test_an_exception_of_a_signal_handler_ends_a_read_that_connects(large, monkeypatch):
    file = OpenFile(large, "/striped")
    file.read(0, 1)
    connect = large.connect
    error = TimeoutError("too late")

    def handler(*_):
        raise error

    def interrupted():
        monkeypatch.setattr(large, "connect", connect)
        signal.raise_signal(signal.SIGUSR1)
        return connect()

    monkeypatch.setattr(large, "connect", interrupted)
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(TimeoutError) as raised:
            file.read_spans([Span(0, SIZE, lambda: [memoryview(bytearray(SIZE))])])
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert raised.value is error


def test_a_timeout_names_the_file(large, monkeypatch):
    file = OpenFile(large, "/striped")
    pid = pid_of(large)

    def buffers():
        os.kill(pid, signal.SIGSTOP)
        yield memoryview(bytearray(SIZE))

    monkeypatch.setenv("TORCHFS_SOCKET_TIMEOUT", "3")
    try:
        with pytest.raises(TimeoutError, match="torchfs:///striped"):
            file.read_spans([Span(0, SIZE, buffers)])
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_range_beyond_the_end_is_an_error(large):
    with pytest.raises(OSError, match="other ranges") as raised:
        OpenFile(large, "/striped").read_spans([Span(1, SIZE, lambda: [memoryview(bytearray(SIZE))])])
    assert raised.value.errno == errno.EPROTO
