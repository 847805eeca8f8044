"""`NamedOrder`: the texts that it writes, to a folder that stands for a mount."""

import copy
import errno
import json
import multiprocessing
import os
import pickle
import time
from pathlib import Path

import pytest

from torchfs import Mount
from torchfs._orders.orders import NamedOrder


class FolderMount(Mount):
    """Keeps each text. A blind one cannot see processes, like a mount in another pid namespace."""

    def __init__(self, point, *, blind=False):
        super().__init__(point)
        self.schedule = Path(point, ".torchfs", "schedule")
        self.schedule.parent.mkdir()
        self.schedule.touch()
        self.blind, self.texts = blind, []

    def _write(self, header, lines):
        descriptor = super()._write(header, lines)
        if self.blind and header.get("until") == "exit":
            os.close(descriptor)
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        first, *rest = self.schedule.read_text().splitlines()
        self.texts.append((json.loads(first), rest))
        return descriptor

    def descriptors(self):
        return sum(os.path.realpath(link) == str(self.schedule) for link in Path("/proc/self/fd").iterdir())


def test_an_epoch_is_announced_ahead_begun_and_withdrawn(tmp_path):
    mount = FolderMount(tmp_path)
    order = NamedOrder(mount, "train rank 0")
    order.announce(3, iter(["a", None, "b"]), begins=True, workers=2, batch_size=8)
    order.announce(4, ["b", "a"], workers=0)
    order.begin(4)
    order.withdraw()
    order.withdraw()
    name = order.name
    assert name.startswith(f"train rank 0 (pid {os.getpid()}")
    assert mount.texts == [
        ({"name": name, "epoch": 3, "begins": True, "workers": 2, "batch_size": 8, "until": "exit"}, ["a", "b"]),
        ({"name": name, "epoch": 4, "until": "exit"}, ["b", "a"]),
        ({"name": name, "epoch": 4, "begins": True}, []),
        ({"name": name}, []),
    ]
    assert mount.descriptors() == 0


def test_an_empty_epoch_withdraws_the_others_only_when_it_begins(tmp_path):
    mount = FolderMount(tmp_path)
    order = NamedOrder(mount, "train")
    order.announce(0, ["a"])
    order.announce(1, [None])
    assert len(mount.texts) == 1
    order.announce(1, [], begins=True)
    assert mount.texts[1:] == [({"name": order.name}, [])]


def test_names_are_unique_and_short_enough(tmp_path):
    order = NamedOrder(Mount(tmp_path), "a" + "é" * 200 + "\udcff")
    orders = [order, NamedOrder(order.mount, order.label), copy.deepcopy(order), pickle.loads(pickle.dumps(order))]
    assert len({each.name for each in orders}) == 4
    assert all(len(each.name.encode()) <= 200 for each in orders)


def test_a_collected_order_is_withdrawn_and_frees_its_name(tmp_path):
    mount = FolderMount(tmp_path)
    order = NamedOrder(mount, "collected")
    order.announce(0, ["a"])
    name = order.name
    del order
    assert mount.texts[-1] == ({"name": name}, [])
    assert NamedOrder(mount, "collected").name == name


def test_a_mount_that_cannot_see_the_process_gets_one_open_file(tmp_path):
    mount = FolderMount(tmp_path, blind=True)
    order = NamedOrder(mount, "train")
    order.announce(0, iter(["a", "b"]))
    order.announce(1, iter(["b", "a"]))
    order.begin(1)
    assert [(header.get("until"), lines) for header, lines in mount.texts] == [
        ("close", ["a", "b"]),
        ("close", ["b", "a"]),
        (None, []),
    ]
    assert mount.descriptors() == 1
    del order
    assert mount.descriptors() == 0


def test_a_forked_child_leaves_the_orders_of_its_parent_alone(tmp_path):
    mount = FolderMount(tmp_path, blind=True)
    order = NamedOrder(mount, "train")
    order.announce(0, ["a"])
    name = order.name
    child = os.fork()
    if child == 0:
        try:
            seen = [mount.descriptors(), order.name == name]
            order.withdraw()
            del order
            (tmp_path / "seen").write_text(json.dumps([*seen, len(mount.texts)]))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert json.loads((tmp_path / "seen").read_text()) == [0, False, 1]
    assert mount.descriptors() == 1


class BlindMount(Mount):
    """A real mount that answers as if it could not watch this process."""

    def announce(self, header, lines):
        if header.get("until") == "exit":
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        super().announce(header, lines)


def wait_for_names(mount, count):
    deadline = time.monotonic() + 60
    while mount.announced()["names"] != count:
        assert time.monotonic() < deadline, mount.announced()
        time.sleep(0.02)


@pytest.mark.parametrize("kind", [Mount, BlindMount])
def test_on_a_real_mount_orders_end_with_a_killed_process_whose_worker_lives(cluster, tmp_path, kind):
    folder = tmp_path / f"orders-{kind.__name__}"
    folder.mkdir()
    (folder / "a").write_text("a")
    cluster.put(folder)
    context = multiprocessing.get_context("fork")
    reports, done = context.Queue(), context.Event()

    def program(mount):
        order = NamedOrder(mount, "train")
        for epoch in range(3):
            order.announce(epoch, [f"{folder.name}/a"], begins=epoch == 0)
        order.begin(1)
        started = context.Event()
        context.Process(target=lambda: (started.set(), done.wait(120))).start()
        started.wait(60)
        reports.put([each["epoch"] for each in order.epochs()])
        time.sleep(120)

    with cluster.mount() as point:
        mount = kind(point)
        process = context.Process(target=program, args=(mount,))
        process.start()
        try:
            assert reports.get(timeout=60) == [1, 2]
            wait_for_names(mount, 1)
            process.kill()
            wait_for_names(mount, 0)
        finally:
            done.set()
            process.kill()
            process.join()
