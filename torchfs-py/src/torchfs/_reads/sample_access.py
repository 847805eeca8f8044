"""`SampleAccess`: how the program loads a sample. A table numbers its samples, and the dataset may take other keys."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class SampleAccess:
    """It can be pickled if the workers of its data loader can be spawned."""

    dataset: Any
    count: int
    # The pickled key of each sample, unless that is its number.
    keys: Sequence[bytes] | None = None
    # Whether the data loader makes batches, and so prefers `__getitems__`.
    has_batches: bool = False
    # Whether `__getitem__` takes a list of numbers.
    takes_lists: bool = False
    # Those of the data loader. With 0, the program loads its samples itself.
    workers: int = 0
    worker_init_fn: Callable[[int], object] | None = None
    start_method: str = "fork"

    def start_worker(self, number: int) -> None:
        """Makes this process a worker of the data loader."""
        if not self.workers:
            return
        from torch.utils.data._utils import worker

        worker._worker_info = worker.WorkerInfo(id=number, num_workers=self.workers, seed=number, dataset=self.dataset)
        if self.worker_init_fn is not None:
            self.worker_init_fn(number)

    def load(self, index: int) -> Any:
        key = index if self.keys is None else pickle.loads(self.keys[index])
        if self.has_batches and getattr(self.dataset, "__getitems__", None):
            return self.dataset.__getitems__([key])
        return self.dataset[[key] if self.takes_lists else key]
