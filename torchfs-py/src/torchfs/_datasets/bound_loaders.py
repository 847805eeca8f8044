"""`bind_loaders`: the loaders of a dataset from another library deliver no batch of a later snapshot with the same path.

Such a dataset reads by itself, and a sampler runs ahead of the reads. So the check is between a loader and its program.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache, wraps
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._client.frozen import SnapshotRoot, reading
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.listed_files import ListsFiles
from torchfs._datasets.record_orders import _records_of
from torchfs._datasets.snapshot_ids import _directories
from torchfs.files import _is_concatenated, _is_subset
from torchfs.notices import warn

_roots: IdentityMap[list[SnapshotRoot]] = IdentityMap()


def snapshot_roots(dataset: Any) -> list[SnapshotRoot]:
    """The snapshots that a dataset or a list of paths reads without checking them itself. It fails no training."""
    try:
        return list(dict.fromkeys(_unchecked_roots(dataset)))
    except OSError as error:
        warn(f"if the dataset is in a snapshot, its replacement goes unnoticed: {error}")
        return []


def bind_loaders(dataset: Any, roots: Iterable[SnapshotRoot]) -> None:
    """The first snapshots of a dataset count for all its loaders. Without any, nothing changes."""
    if (found := list(roots)) and _roots.get(dataset) is None:
        _roots[dataset] = found
        _install()


def _unchecked_roots(dataset: Any) -> Iterator[SnapshotRoot]:
    if _records_of(dataset) is not None:
        return
    if _is_subset(dataset):
        yield from _unchecked_roots(dataset.dataset)
    elif _is_concatenated(dataset):
        for part in dataset.datasets:
            yield from _unchecked_roots(part)
    elif isinstance(dataset, ListsFiles):
        # A ConcatDataset calls the `__getitem__` of a subclass directly.
        if not type(dataset).__getitem__.__module__.startswith("torchfs."):
            yield from dataset._snapshot_roots
    else:
        yield from filter(None, (_root_at(agent, directory) for agent, directory in _directories(dataset)))


def _root_at(agent: Agent | None, directory: str) -> SnapshotRoot | None:
    return SnapshotRoot.find(agent or agent_for(), directory or ".")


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
