"""A real cluster whose disk a test can fill."""

import os
import subprocess
from contextlib import contextmanager, suppress
from itertools import count

import pytest
from cluster import BINARY, Cluster, free_ports


@contextmanager
def small_disk(point, size):
    point.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", point], check=False).returncode:
        pytest.skip("mounting a small disk needs root")
    try:
        yield point
    finally:
        subprocess.run(["umount", "-l", point], check=True)


@contextmanager
def filled(disk):
    with open(disk / "filler", "wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(1 << 20)):
            pass
    try:
        yield
    finally:
        (disk / "filler").unlink()


class FillableCluster(Cluster):
    """A metadata node, and three storage nodes on one small disk."""

    def __init__(self, folder, stack):
        self.folder, self._mounts = folder, count()
        self.disk = stack.enter_context(small_disk(folder / "disk", "256m"))
        meta, *stores = (f"127.0.0.1:{port}" for first in [free_ports(4)] for port in range(first, first + 4))
        self.environment = {**os.environ, "TORCHFS_META": meta, "TORCHFS_CREDENTIALS": str(folder / "credentials")}

        def start(*arguments):
            with open(folder / "log", "ab") as log:
                process = subprocess.Popen([BINARY, *arguments], stdout=log, stderr=log, env=self.environment)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        start("meta", "--id", "1", "--listen", meta, "--peers", f"1={meta}", "--data", folder / "meta", "--ec", "2+1")
        self.stores = [start("store", "--listen", at, "--meta", meta, "--data", self.disk / at) for at in stores]

    def signal_stores(self, number):
        for store in self.stores:
            store.send_signal(number)
