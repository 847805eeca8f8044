"""`announce_shards`: makes the webdataset pipelines and streaming `datasets` of a loader announce their shards.

Their order is not computed here. Each worker announces what the library has decided, after its shuffles and splits.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from torchfs._datasets.bound_loaders import snapshot_roots
from torchfs._datasets.inspection import inspect_dataset
from torchfs._orders.shard_reader import NotAnnounced, ShardReader, mount_of
from torchfs.mount import Mount, PathLike
from torchfs.notices import warn


class ShardHook:
    """The announcing datasets of one loader."""

    def __init__(self, readers: list[ShardReader]) -> None:
        self.readers = readers
        self.snapshot_roots = [root for reader in readers for root in reader.snapshot_roots]

    def set_epoch(self, epoch: int) -> None:
        """Sets the number under which the next orders are announced. The epoch of the datasets stays as it is."""
        for reader in self.readers:
            reader.set_epoch(epoch)


def is_stream(source: Any) -> bool:
    """Whether `source` is an iterable dataset, a loader of one, or a WebLoader of one."""
    if _is_pipeline(source) and isinstance(source.pipeline[0], DataLoader):
        return is_stream(source.pipeline[0])
    return isinstance(source.dataset if isinstance(source, DataLoader) else source, IterableDataset)


def announce_shards(source: Any, label: str, mount: PathLike | None = None, *, strict: bool = False) -> ShardHook:
    """Changes the datasets in `source`, so that workers which start later announce their shards. A second call adds nothing.

    `mount` is found from the shards by default. Each dataset that cannot be announced causes a warning, or ValueError with
    `strict`.
    """

    def new_reader(paths: Iterable[str]) -> ShardReader:
        paths = list(paths)
        found = mount_of(paths if mount is None else [os.fspath(mount)])
        found = mount if isinstance(mount, Mount) else found
        if obstacle := found._obstacle():
            raise NotAnnounced(obstacle)
        return ShardReader(found, label, snapshot_roots(inspect_dataset(paths)))

    def refuse(reason: str) -> None:
        if strict:
            raise ValueError(f"no order is announced: {reason}")
        warn(f"no order is announced: {reason}")

    datasets = list(_sharded_datasets(source))
    kind = type(source.dataset if isinstance(source, DataLoader) else source)
    codes = (getattr(member, "__code__", None) for each in kind.__mro__ for member in vars(each).values())
    if not datasets and not any(code and "announce_order" in code.co_names for code in codes):
        refuse(
            f"{kind.__name__} is iterable, and contains neither a webdataset nor a streaming dataset. "
            "In its `__iter__`, write `for path in torchfs.announce_order(paths)`"
        )
    readers = []
    for dataset, library in datasets:
        try:
            readers += import_module(f"torchfs._orders.{library}_shards").attach(dataset, new_reader)
        except (NotAnnounced, OSError) as reason:
            refuse(str(reason))
        except Exception as error:
            # The adapters use internals of their libraries.
            refuse(f"this version of {library} may not be supported: {error!r}")
    for reader in readers:
        reader.label = label
    return ShardHook(readers)


def _sharded_datasets(source: Any, outer: tuple[Any, ...] = ()) -> Iterator[tuple[Any, str]]:
    """The datasets that read shards, also inside of wrappers and mixtures, each with the name of its library."""
    if any(source is each for each in outer):
        return
    outer = (*outer, source)
    if isinstance(source, DataLoader):
        yield from _sharded_datasets(source.dataset, outer)
    elif _derives_from(source, "datasets.iterable_dataset.IterableDataset"):
        yield source, "datasets"
    elif _is_pipeline(source):
        # The first stage of a WebLoader or a mixture is another dataset.
        yield from list(_sharded_datasets(source.pipeline[0], outer)) or [(source, "webdataset")]
    elif isinstance(source, IterableDataset):
        for part in _parts(source):
            yield from _sharded_datasets(part, outer)


def _parts(wrapper: Any) -> Iterator[Any]:
    """The iterable datasets and loaders among the attributes of `wrapper`, also in lists and dictionaries."""
    for value in vars(wrapper).values():
        members = value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else [value]
        yield from (each for each in members if isinstance(each, (IterableDataset, DataLoader)))


def _is_pipeline(source: Any) -> bool:
    return _derives_from(source, "webdataset.pipeline.DataPipeline")


def _derives_from(source: Any, name: str) -> bool:
    """isinstance without importing the library."""
    return any(f"{kind.__module__}.{kind.__name__}" == name for kind in type(source).__mro__)
