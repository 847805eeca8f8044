"""Announces the shards of a streaming dataset of the library `datasets`.

Such a dataset is a tree of iterables. For each pass, the library shuffles the tree, splits it by rank and worker, and restores
its state. The leaves then hold the files in their final order, so a transparent node above each leaf announces them.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from datasets.iterable_dataset import VerticallyConcatenatedMultiSourcesExamplesIterable as Concatenation
from datasets.iterable_dataset import _BaseExamplesIterable

from torchfs._client.urls import is_url
from torchfs._orders.shard_reader import NotAnnounced, ShardReader


class AnnouncingIterable(_BaseExamplesIterable):
    """Behaves as `ex_iterable`, a leaf or a concatenation, and has the same saved state."""

    # Whether a concatenation above it has announced its file.
    _is_covered = False

    def __init__(self, ex_iterable: Any, reader: ShardReader) -> None:
        super().__init__()
        # The library walks the tree by this name.
        self.ex_iterable = ex_iterable
        self.reader = reader

    def __iter__(self) -> Iterator[Any]:
        return self._announced(self.ex_iterable.__iter__)

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        return self._iter_arrow if self.ex_iterable.iter_arrow else None

    def _iter_arrow(self) -> Iterator[Any]:
        return self._announced(self.ex_iterable.iter_arrow)

    def _announced(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        order = self.reader.new_order()
        paths = self._remaining()
        if paths and not self._is_covered:
            self.reader.announce(order, paths)
        for part in getattr(self.ex_iterable, "ex_iterables", ()):
            for node in (each for each in _nodes(part) if isinstance(each, AnnouncingIterable)):
                node._is_covered = bool(paths) or self._is_covered
        yield from start()

    def _remaining(self) -> list[str]:
        node = self.ex_iterable
        state = node._state_dict or {}
        if not isinstance(node, Concatenation):
            return [path for path in _files(node)[state.get("shard_idx", 0) :] if path]
        # A shuffle or a split cuts a concatenation into single shards. Larger parts announce their own.
        parts = [_paths(part) for part in node.ex_iterables[state.get("ex_iterable_idx", 0) :]]
        return [path for part in parts for path in part] if all(len(part) <= 1 for part in parts) else []

    def shuffle_data_sources(self, *arguments: Any, **options: Any) -> AnnouncingIterable:
        return AnnouncingIterable(self.ex_iterable.shuffle_data_sources(*arguments, **options), self.reader)

    def shard_data_sources(self, *arguments: Any, **options: Any) -> AnnouncingIterable:
        return AnnouncingIterable(self.ex_iterable.shard_data_sources(*arguments, **options), self.reader)

    def reshard_data_sources(self) -> AnnouncingIterable:
        return AnnouncingIterable(self.ex_iterable.reshard_data_sources(), self.reader)

    @property
    def num_shards(self) -> int:
        return self.ex_iterable.num_shards

    @property
    def is_typed(self) -> bool:
        return self.ex_iterable.is_typed

    @property
    def features(self) -> Any:
        return self.ex_iterable.features

    def _init_state_dict(self) -> Any:
        self._state_dict = self.ex_iterable._init_state_dict()
        return self._state_dict

    def load_state_dict(self, state_dict: Any) -> Any:
        loaded = self.ex_iterable.load_state_dict(state_dict)
        self._state_dict = self.ex_iterable._state_dict
        return loaded


def attach(dataset: Any, new_reader: Callable[[Iterable[str]], ShardReader]) -> list[ShardReader]:
    """Gives `dataset` a tree that announces. Datasets that it was derived from keep theirs."""
    root = dataset._ex_iterable
    nodes = list(_nodes(root))
    readers = {node.reader for node in nodes if isinstance(node, AnnouncingIterable)}
    if any(map(_reads_row_groups, nodes)):
        raise NotAnnounced("after reshard(), a shard is a part of a file, and a mount prefetches whole files")
    reader = next(iter(readers)) if readers else new_reader(_paths(root))
    dataset._ex_iterable = _announcing(root, reader)
    return list({reader, *readers})


def _announcing(node: Any, reader: ShardReader) -> Any:
    if isinstance(node, AnnouncingIterable):
        return node
    node = copy.copy(node)
    if hasattr(node, "ex_iterable"):
        node.ex_iterable = _announcing(node.ex_iterable, reader)
    elif hasattr(node, "ex_iterables"):
        node.ex_iterables = [_announcing(each, reader) for each in node.ex_iterables]
    return AnnouncingIterable(node, reader) if hasattr(node, "kwargs") or isinstance(node, Concatenation) else node


def _nodes(node: Any) -> Iterator[Any]:
    yield node
    for child in [node.ex_iterable] if hasattr(node, "ex_iterable") else getattr(node, "ex_iterables", ()):
        yield from _nodes(child)


def _paths(tree: Any) -> list[str]:
    return [path for node in _nodes(tree) for path in _files(node) if path]


def _reads_row_groups(node: Any) -> bool:
    return any(getattr(node, "kwargs", {}).get("row_groups_list", ()))


def _files(node: Any) -> list[str | None]:
    """The local file of each shard of a leaf. Each list among the arguments of its generator has one element per shard."""
    for shards in () if _reads_row_groups(node) else getattr(node, "kwargs", {}).values():
        if isinstance(shards, list) and shards and _file(shards[0]):
            return [_file(shard) for shard in shards]
    return []


def _file(shard: Any) -> str | None:
    # Folders of media files have pairs of paths.
    if isinstance(shard, tuple) and shard:
        shard = shard[0]
    if isinstance(shard, os.PathLike):
        shard = os.fspath(shard)
    if not isinstance(shard, str):
        return None
    # A compressed file is named like "gzip://a.jsonl::/data/a.jsonl.gz".
    path = shard.rpartition("::")[2].removeprefix("file://")
    return None if "://" in path and not is_url(path) else path
