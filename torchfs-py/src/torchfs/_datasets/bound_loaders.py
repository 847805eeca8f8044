"""`bind_loaders`: the loaders of a dataset from another library deliver no batch of a later snapshot with the same path.

Such a dataset reads by itself, and a sampler runs ahead of the reads. So the check is between a loader and its program.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from functools import cache, wraps
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._client.frozen import SnapshotRoot, reading
from torchfs._client.urls import is_url
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.snapshot_ids import leaf_directories
from torchfs._datasets.tree import Leaf, Node

_roots: IdentityMap[list[SnapshotRoot]] = IdentityMap()


def snapshot_roots(tree: Node) -> list[SnapshotRoot]:
    """The snapshots that a dataset reads without checking them itself."""
    return list(dict.fromkeys(_unchecked_roots(tree)))


def bind_loaders(dataset: Any, roots: Iterable[SnapshotRoot]) -> None:
    """The first snapshots of a dataset count for all its loaders. Without any, nothing changes."""
    if (found := list(roots)) and _roots.get(dataset) is None:
        _roots[dataset] = found
        _install()


def _unchecked_roots(tree: Node) -> Iterator[SnapshotRoot]:
    for leaf in (node for node in tree.walk() if isinstance(node, Leaf)):
        if leaf.unchecked_roots is not None:
            yield from leaf.unchecked_roots
        else:
            yield from filter(None, (_root_at(leaf.agent or agent_for(), it or ".") for it in leaf_directories(leaf)))


def _root_at(agent: Agent, directory: str) -> SnapshotRoot | None:
    """Raises only if the directory may be in a snapshot. It can be a guess, or the private parent of a dataset's files."""
    try:
        return SnapshotRoot.find(agent, directory)
    except OSError as error:
        is_marked = "@" in (directory if is_url(directory) else os.path.realpath(directory))
        if is_marked or (is_url(directory) and not isinstance(error, PermissionError)):
            raise
        return None


@cache
def _install() -> None:
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    plain = _BaseDataLoaderIter.__next__

    @wraps(plain)
    def checked(iterator: Any) -> Any:
        dataset = iterator._dataset
        # Accelerate wraps an iterable dataset for each rank.
        roots = _roots.get(dataset) or _roots.get(getattr(dataset, "__dict__", {}).get("dataset"))
        if not roots:
            return plain(iterator)
        with reading(roots):
            return plain(iterator)

    _BaseDataLoaderIter.__next__ = checked
