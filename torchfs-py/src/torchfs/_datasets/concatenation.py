"""`concat_dataset`: several datasets as one. Unlike PyTorch's ConcatDataset, it asks each for its whole part of a batch."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, TypeVar

from torchfs._datasets.batches import ReadsBatches
from torchfs.records import RecordIndex, record_dataset

_Result = TypeVar("_Result")


class ConcatenatedDataset(ReadsBatches):
    """It has the attributes of a ConcatDataset."""

    def __init__(self, datasets: list[Any]) -> None:
        self.datasets, self.cumulative_sizes = datasets, list(accumulate(map(len, datasets)))

    def __len__(self) -> int:
        return self.cumulative_sizes[-1]

    def __getitem__(self, index: int) -> Any:
        return self._samples_at_once([index])[0]

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        return by_parts(self.cumulative_sizes, indices, self._samples_of)

    def _samples_of(self, part: int, indices: list[int]) -> Iterable[Any]:
        at_once = getattr(dataset := self.datasets[part], "__getitems__", None)
        return at_once(indices) if at_once else [dataset[each] for each in indices]


def concat_dataset(datasets: Iterable[Any]) -> ConcatenatedDataset:
    """The samples of map-style datasets, one after the other. `ResumableSampler(..., weights=...)` mixes them.

    An index of records stands for its `record_dataset`.
    """
    if isinstance(datasets, (str, Mapping, RecordIndex, ReadsBatches)):
        raise TypeError(f"concat_dataset takes a list of datasets, not a {type(datasets).__name__}")
    parts = [record_dataset(each) if isinstance(each, RecordIndex) else each for each in datasets]
    if not parts:
        raise ValueError("there is no dataset to concatenate")
    for number, part in enumerate(parts):
        if isinstance(part, (str, bytes)) or not (hasattr(part, "__len__") and hasattr(part, "__getitem__")):
            raise TypeError(f"source {number} is a {type(part).__name__}, and no dataset with a length and indices")
    return ConcatenatedDataset(parts)


def by_parts(ends: Sequence[int], indices: Iterable[int], ask: Callable[[int, list[int]], Iterable[_Result]]) -> list[_Result]:
    """A result for each index of a concatenation. `ask` is called once for each part, with the indices in that."""
    owners: list[int] = []
    shares: dict[int, list[int]] = {}
    for index in map(range(ends[-1]).__getitem__, indices):
        owners.append(owner := bisect_right(ends, index))
        shares.setdefault(owner, []).append(index - ends[owner - 1] if owner else index)
    found = {owner: iter(ask(owner, share)) for owner, share in shares.items()}
    return [next(found[owner]) for owner in owners]
