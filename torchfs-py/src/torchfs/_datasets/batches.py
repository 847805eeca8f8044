"""`read_many`: many files or ranges at once. URLs go to the agent in one request; other paths are read one by one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from operator import index
from typing import Any

from torchfs._client.agent import Agent, Content, agent_for, contents
from torchfs._client.urls import PREFIX, is_url, path_of, refuse_other_url
from torchfs.mount import PathLike

Item = PathLike | tuple[PathLike, int, int | None]

_ROOT = PREFIX + "/"
_TO_END = -1


def read_many(items: Iterable[Item], *, return_exceptions: bool = False, meta: str | None = None) -> list[Any]:
    """The bytes of each item: a path or URL for a whole file, or `(path, offset, length)` for a range.

    A range is cut at the end of its file. A negative offset counts from there, and a length of None reads to there.
    return_exceptions: an item that cannot be read gives its OSError as its result. By default, the first one is raised.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    if isinstance(items, (str, bytes, os.PathLike)):
        raise TypeError(f"read_many takes a list of paths, not one: {items!r}")
    paths, offsets, lengths = [], [], []
    for item in items:
        if isinstance(item, (tuple, list)):
            if len(item) != 3 or (item[2] is not None and item[2] < 0):
                raise ValueError(f"a range is (path, offset, length), with a length of 0 or more, or None: not {item!r}")
            path, offset, length = item
        else:
            path, offset, length = item, 0, None
        paths.append(PREFIX + path_of(path) if is_url(path) else os.fsdecode(path))
        offsets.append(index(offset))
        lengths.append(_TO_END if length is None else index(length))
    whole = not any(offsets) and lengths.count(_TO_END) == len(lengths)
    results = read(agent_for(meta), paths) if whole else read(agent_for(meta), paths, offsets, lengths)
    return results if return_exceptions else contents(results)


def read(
    agent: Agent, paths: Sequence[Any], offsets: Sequence[int] | None = None, lengths: Sequence[int] | None = None
) -> list[Content]:
    """Like `Agent.read`, for URLs and local paths."""
    skipped = len(PREFIX)
    remote = [path[skipped:] for path in paths if type(path) is str and path.startswith(_ROOT)]
    if len(remote) == len(paths):
        return agent.read(remote, offsets, lengths)
    ranges = list(zip(paths, offsets or [0] * len(paths), lengths or [_TO_END] * len(paths)))
    columns = list(zip(*((path_of(path), offset, length) for path, offset, length in ranges if is_url(path))))
    fetched = iter(agent.read(*columns) if columns else ())
    return [next(fetched) if is_url(each[0]) else _read_local(*each) for each in ranges]


def _read_local(path: str, offset: int, length: int) -> Content:
    try:
        refuse_other_url(path)
        # A buffer would read more than the range.
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            start = file.seek(max(size + offset, 0) if offset < 0 else min(offset, size))
            if length == _TO_END:
                return file.readall()
            parts, length = [], min(length, size - start)
            while length and (part := file.read(length)):
                parts.append(part)
                length -= len(part)
            return b"".join(parts)
    except OSError as error:
        return OSError(error.errno, error.strerror, path)


class ReadsBatches:
    """Gives a dataset `__getitems__`, with which a DataLoader asks for a whole batch. The samples are those of `__getitem__`."""

    @property
    def __getitems__(self) -> Callable[[Sequence[int]], list[Any]]:
        # A wrapper that forwards unknown attributes would lose what its own `__getitem__` does.
        if sys._getframe(1).f_code.co_name in ("__getattr__", "__getattribute__"):
            raise AttributeError("__getitems__")
        kind: Any = type(self)
        batching = next(each for each in kind.__mro__ if "_samples_at_once" in vars(each))
        changed = kind.__getitem__ is not vars(batching)["__getitem__"]
        return self._one_by_one if changed and kind.__getitems__ is ReadsBatches.__getitems__ else self._samples_at_once

    def __getitem__(self, index: int) -> Any:
        raise NotImplementedError

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        """The class that defines this also defines the `__getitem__` that it stands for."""
        raise NotImplementedError

    def _one_by_one(self, indices: Sequence[int]) -> list[Any]:
        return [self[each] for each in indices]
