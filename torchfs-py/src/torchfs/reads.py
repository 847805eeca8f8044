"""`record_reads`: learns once which bytes each sample of a dataset reads, so that `announce` can prefetch exactly those."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

from torchfs._datasets.range_source import RangeSource
from torchfs._reads.table_io import absolute_location
from torchfs._reads.table_request import NoTableError, dataset_access, find_table, only_no_table_errors
from torchfs.mount import PathLike
from torchfs.notices import warn
from torchfs.records import Record


def record_reads(
    dataset: Any, path: PathLike, *, workers: int | None = None, timeout: float = 600, meta: str | None = None
) -> RangeSource:
    """The byte ranges that each sample of a map-style dataset reads from TorchFS, for `announce(loader, paths=...)`.

    `announce(loader, record=path)` does the same with the keys, `worker_init_fn` and start method of the loader. This function
    records ahead of a training, or one part of a concatenation. Its keys are the numbers below the length of the dataset.

    The first call loads each sample in forked processes, and saves a table at `path`, which may be a URL. Later calls load
    only a few samples, to check the table. A dataset that it does not fit gets another table beside it.
    Ranks that call it together divide the pass, and a pass that was killed resumes.

    A sample that fails has no ranges. Where no table can help or be written, it warns, and its result prefetches nothing.

    workers: the processes that load samples. By default one for each core, up to 8.
    timeout: the seconds that one sample may take.
    meta: the metadata nodes of the cluster for URLs, as for `--meta`.
    """
    if isinstance(dataset, (str, bytes)) or not hasattr(type(dataset), "__getitem__"):
        raise TypeError(f"record_reads takes a map-style dataset, with __getitem__ and __len__, not {type(dataset).__name__}")
    if workers is not None and operator.index(workers) < 0:
        raise ValueError(f"workers must not be negative, and is {workers}")
    if not timeout > 0:
        raise ValueError(f"timeout is a positive number of seconds, not {timeout}")

    location = absolute_location(path)
    samples = 0
    try:
        with only_no_table_errors():
            access = dataset_access(dataset)
            samples = access.count
            return find_table(access, location, timeout=timeout, workers=workers, meta=meta)
    except NoTableError as error:
        warn(error.warning)
        return _NoReads(samples, error.warning)


class _NoReads(RangeSource):
    def __init__(self, samples: int, warning: str) -> None:
        self._samples = samples
        self.warning = warning

    def __len__(self) -> int:
        return self._samples

    def first_path(self) -> None:
        return None

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        return [[] for _ in indices]

    def describes(self, dataset: Any) -> bool:
        return False
