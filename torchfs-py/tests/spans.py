"""Datasets whose samples are known spans of one file, for the tests of recorded reads."""

import mmap
import os
import random
import time

import torchfs

PAGE = mmap.PAGESIZE
SIZE = (2 << 20) + 100
CONTENT = random.Random(1).randbytes(SIZE)


class Samples:
    def __init__(self, count, load):
        self.count = count
        self.load = load

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return self.load(index)


def span(index):
    """The offset and length of a sample."""
    generator = random.Random(index)
    return generator.randrange(PAGE, SIZE - 9000), generator.randrange(2, 9000)


def read(file, offset, length):
    return torchfs.read_many([(file, offset, length)])[0]


def spans_of(file, count, before=lambda index: None):
    return Samples(count, lambda index: (before(index), read(file, *span(index))))


def expected(file, count):
    return [[(file, *span(index))] for index in range(count)]


def rows(reads):
    return reads.sample_rows(range(len(reads)))


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class LoadLog:
    """The process and index of each load."""

    def __init__(self, path):
        self.path = path
        path.write_text("")

    def __call__(self, index):
        with open(self.path, "a") as log:
            log.write(f"{index} {os.getpid()} {os.getppid()}\n")

    def indices(self):
        return set(map(int, self.path.read_text().split()[::3]))

    def processes(self):
        return {int(word) for line in self.path.read_text().splitlines() for word in line.split()[1:]}
