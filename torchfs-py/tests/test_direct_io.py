"""Calls with O_DIRECT on a mount. Run:ai's streamer reads a model so, from one thread."""

import mmap
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import torchfs

MIB = 1 << 20
CONTENT = random.Random(0).randbytes(40 * MIB + 1234)


@pytest.fixture(scope="module")
def name(cluster, tmp_path_factory):
    path = tmp_path_factory.mktemp("direct") / "direct.bin"
    path.write_bytes(CONTENT)
    cluster.run("put", path, "/", tries=60)
    return path.name


@contextmanager
def opened(path, flags):
    descriptor = os.open(path, flags | os.O_DIRECT)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def frozen(cluster):
    cluster._process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        cluster._process.send_signal(signal.SIGCONT)


def read(descriptor, offset, length):
    buffer = mmap.mmap(-1, length)
    return buffer[: os.preadv(descriptor, [buffer], offset)]


def wait_for_operations(point, count):
    deadline = time.monotonic() + 30
    # The request for the statistics is an operation too.
    while (running := torchfs.stats(point)["operations_in_flight"] - 1) < count:
        assert time.monotonic() < deadline, f"{running} operations are in progress, not {count}"
        time.sleep(0.01)


def test_a_read_only_mount_gets_the_parts_of_a_read_together(cluster, name):
    choose = random.Random(1)
    with cluster.mount("-o", "ro") as point, opened(f"{point}/{name}", os.O_RDONLY) as file, ThreadPoolExecutor(4) as threads:
        assert read(file, 0, 4096) == CONTENT[:4096]
        with frozen(cluster):
            content = threads.submit(read, file, 16 * MIB, 16 * MIB)
            wait_for_operations(point, 16)
        assert content.result(60) == CONTENT[16 * MIB : 32 * MIB]

        # Some of these pass the end of the file.
        reads = [(512 * choose.randrange(42 * MIB // 512), 512 * choose.randrange(1, 12 * MIB // 512)) for _ in range(30)]
        for (offset, length), content in zip(reads, threads.map(lambda each: read(file, *each), reads)):
            assert content == CONTENT[offset : offset + length], (offset, length)


def test_a_signal_ends_a_read_during_an_outage(cluster, name):
    code = "import mmap, os, sys; os.preadv(int(sys.argv[1]), [mmap.mmap(-1, 16 << 20)], 16 << 20)"
    with cluster.mount("-o", "ro") as point, opened(f"{point}/{name}", os.O_RDONLY) as file:
        read(file, 0, 4096)
        with frozen(cluster):
            reader = subprocess.Popen([sys.executable, "-c", code, str(file)], pass_fds=[file])
            wait_for_operations(point, 1)
            reader.terminate()
            assert reader.wait(30) == -signal.SIGTERM


def test_the_parts_of_an_append_stay_in_order(cluster):
    buffer = mmap.mmap(-1, 32 * MIB)
    buffer.write(CONTENT[: len(buffer)])
    with cluster.mount() as point:
        with opened(f"{point}/appended.bin", os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
            assert os.write(file, buffer) == len(buffer)
        with open(f"{point}/appended.bin", "rb") as file:
            assert file.read() == buffer[:]
