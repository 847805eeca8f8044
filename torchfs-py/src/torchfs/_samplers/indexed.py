"""`is_indexed`: whether a dataset reads by the index of a snapshot. Its names and sizes are then in the agent."""

from __future__ import annotations

from typing import Any

from torchfs._datasets.record_orders import _records_of
from torchfs.files import _is_concatenated, _is_subset, _listed_files


def is_indexed(dataset: Any) -> bool:
    """True if any dataset below Subset and ConcatDataset does."""
    if _is_subset(dataset):
        return is_indexed(dataset.dataset)
    if _is_concatenated(dataset):
        return any(map(is_indexed, dataset.datasets))
    if (files := _listed_files(dataset)) is not None:
        return getattr(files.listing, "is_indexed", False)
    return getattr(_records_of(dataset), "_is_indexed", False)
