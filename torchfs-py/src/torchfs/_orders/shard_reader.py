"""`ShardReader`: announces the shards that one worker is about to read. It runs in the worker, where that order is made."""

from __future__ import annotations

import os
from collections.abc import Iterable

import torch

from torchfs._client.frozen import SnapshotRoot
from torchfs._orders.named_plan import with_worker
from torchfs._orders.orders import NamedOrder
from torchfs.files import name_files
from torchfs.mount import Mount, find_mount
from torchfs.notices import warn


class ShardReader:
    """What the workers of one dataset need to announce their shards. It reaches them as a part of the dataset."""

    def __init__(self, mount: Mount, label: str, snapshot_roots: Iterable[SnapshotRoot] = ()) -> None:
        self.mount = mount
        self.snapshot_roots = list(snapshot_roots)
        self.label = label
        # In shared memory, so that persistent workers see changes.
        self._epoch = torch.zeros((), dtype=torch.int64, device="cpu").share_memory_()
        self._warned = False

    def set_epoch(self, epoch: int) -> None:
        self._epoch.fill_(epoch)

    def new_order(self) -> NamedOrder:
        """An order for one pass over shards. It is withdrawn when the pass drops it."""
        return NamedOrder(self.mount, with_worker(self.label))

    def announce(self, order: NamedOrder, paths: list[str]) -> None:
        """Announces that `paths` are read next. An error causes one warning, because it must not stop the training."""
        try:
            # Caches of downloads hold links to their files, and a mount follows no links.
            if paths and os.path.islink(paths[0]):
                paths = [os.path.realpath(path) for path in paths]
            order.announce(int(self._epoch), name_files(paths, self.mount), begins=True)
        except OSError as error:
            if not self._warned:
                self._warned = True
                warn(f"an order of shards is not announced, but training continues: {error}")


class NotAnnounced(Exception):
    """The reason why the shards of a dataset cannot be announced."""


def mount_of(paths: Iterable[str]) -> Mount:
    """The first mount that holds one of `paths`."""
    firsts = {os.path.dirname(path): path for path in reversed(list(paths))}
    for path in reversed(firsts.values()):
        mount = find_mount(path)
        if mount is not None:
            return mount
    raise NotAnnounced(f"{path} is not on a TorchFS mount" if firsts else "the dataset names no local files")
