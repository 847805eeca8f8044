"""Random calls in two directories, one of them on a local disk. Their results and the trees must be equal."""

import ctypes
import fcntl
import mmap
import os
import random

from mounts import error_of

NAMES = "abcdef"
RENAME_EXCHANGE = 2
AT_FDCWD = -100
libc = ctypes.CDLL(None, use_errno=True)


def exchange(first, second):
    if libc.renameat2(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), "renameat2")


def tree(root):
    def describe(path):
        if path.is_symlink():
            return os.readlink(path)
        return (path.is_dir() or path.read_bytes(), path.stat().st_mode, os.listxattr(path))

    return {path.name: describe(path) for path in root.iterdir()}


class Program:
    """Makes the calls of a seed, and returns their results."""

    def __init__(self, root, seed):
        self.root, self.random, self.files = root, random.Random(seed), []

    def step(self):
        choose = self.random.choice
        first, second = (self.root / choose(NAMES) for _ in range(2))
        data, offset = self.random.randbytes(choose([1, 100, 5000])), self.random.randrange(9000)
        opening = choose([os.O_CREAT | os.O_EXCL, os.O_CREAT | os.O_TRUNC, os.O_CREAT | os.O_APPEND, os.O_APPEND, 0])
        calls = [
            (self.open, first, opening),
            (self.open, first, opening),
            (self.open, first, opening),
            (os.mkdir, first),
            (os.rmdir, first),
            (os.unlink, first),
            (os.symlink, "nowhere/at/all", first),
            (lambda: os.link(first, second, follow_symlinks=False),),
            (os.rename, first, second),
            (exchange, first, second),
            (os.truncate, first, offset),
            (os.setxattr, first, "user.a", b"1", os.XATTR_CREATE),
            (os.removexattr, first, "user.a"),
        ]
        if self.files and self.random.random() < 0.6:
            file = choose(self.files)
            calls = [
                *[(os.write, file, data)] * 6,
                (os.ftruncate, file, offset),
                (os.posix_fallocate, file, offset, 100),
                (os.fchmod, file, choose([0o600, 0o644])),
                (os.fsync, file),
                (fcntl.flock, file, choose([fcntl.LOCK_SH | fcntl.LOCK_NB, fcntl.LOCK_UN])),
                (self.write_mapped, file, data),
                *[(self.copy, choose(self.files), file, offset, self.random.randrange(9000))] * 2,
                (self.close, file),
                (self.close, file),
            ]
        number = self.random.randrange(len(calls))
        return len(calls), number, error_of(*calls[number]), [os.pread(file, 1 << 20, 0) for file in self.files]

    def open(self, path, flags):
        if len(self.files) < 4:
            self.files.append(os.open(path, os.O_RDWR | os.O_NOFOLLOW | flags, 0o644))

    def write_mapped(self, file, data):
        if size := os.fstat(file).st_size:
            with mmap.mmap(file, size) as mapping:
                mapping[: len(data)] = data[:size]
                mapping.flush()

    def copy(self, source, target, start, to):
        # Some local file systems refuse the overlap before they shorten the range to the source.
        if size := min(3000, max(0, os.fstat(source).st_size - start)):
            os.copy_file_range(source, target, size, start, to)

    def close(self, file):
        self.files.remove(file)
        os.close(file)
