"""`record_reads`: learns once which bytes each sample of a dataset reads, so that `announce` can prefetch exactly those."""

from __future__ import annotations

import multiprocessing
import operator
import os
import sys
from collections.abc import Sequence
from typing import Any

from torchfs._client.agent import agent_for
from torchfs._client.mount_table import MountTable
from torchfs._datasets.range_source import RangeSource
from torchfs._reads.observed_loader import LoaderSettings
from torchfs._reads.page_tables import page_out
from torchfs._reads.probe import ProbeResult, changed_data, changed_reads, probe_dataset, repeated_share
from torchfs._reads.recording import Recording, part_count
from torchfs._reads.table import RecordedReads
from torchfs._reads.table_io import TableError, absolute_location, remove
from torchfs._reads.table_parts import TableParts
from torchfs.mount import PathLike
from torchfs.notices import warn
from torchfs.records import Record

_DEFAULT_WORKERS_MAX = 8
_OPEN_ATTEMPTS = 5
# Shares of the bytes that repeat. Below the first there is a warning, and below the second no pass.
_REPEATED_SHARE_QUIET = 0.9
_REPEATED_SHARE_MIN = 0.5


def record_reads(
    dataset: Any, path: PathLike, *, workers: int | None = None, timeout: float = 600, meta: str | None = None
) -> RangeSource:
    """The byte ranges that each sample of a map-style dataset reads from TorchFS, for `announce(loader, paths=...)`.

    The first call loads each sample in forked processes, and saves a table at `path`, which may be a URL. Later calls load
    only a few samples, to check the table. A stale or damaged one is recorded again, with a warning.
    Ranks that call it together divide the pass, and a pass that was killed resumes.

    Where no table can help, such as for data on a local disk, it warns, and its result prefetches nothing.
    It raises RuntimeError if a sample fails, and OSError if a first table cannot be written.

    workers: the processes that load samples. By default one for each core, up to 8.
    timeout: the seconds that one sample may take.
    meta: the metadata nodes of the cluster for URLs, as for `--meta`.
    """
    is_iterable = isinstance(dataset, getattr(sys.modules.get("torch.utils.data"), "IterableDataset", ()))
    if is_iterable or isinstance(dataset, (str, bytes)) or not hasattr(type(dataset), "__getitem__"):
        raise TypeError(f"record_reads takes a map-style dataset, with __getitem__ and __len__, not {type(dataset).__name__}")
    if workers is not None and operator.index(workers) < 0:
        raise ValueError(f"workers must not be negative, and is {workers}")
    if not timeout > 0:
        raise ValueError(f"timeout is a positive number of seconds, not {timeout}")

    location = absolute_location(path)
    samples = len(dataset)
    settings = LoaderSettings(dataset, MountTable().devices(), timeout)
    try:
        return _TableRequest(settings, samples, location, meta).open_or_record(workers)
    except _NoTableError as error:
        warn(f"no reads are prefetched, but training continues: {error}")
        return _NoReads(samples)


class _NoTableError(Exception):
    """No table can help this dataset."""


class _StaleTableError(Exception):
    """A new pass may replace the saved table."""


class _NoReads(RangeSource):
    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return self._samples

    def first_path(self) -> None:
        return None

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        return [[] for _ in indices]

    def describes(self, dataset: Any) -> bool:
        return False


class _TableRequest:
    """Decides between the saved table, a pass, and no table."""

    def __init__(self, settings: LoaderSettings, samples: int, location: str, meta: str | None) -> None:
        self._settings = settings
        self._samples = samples
        self._location = location
        self._meta = meta
        self._share: float | None = None

        if sys.platform != "linux":
            raise _NoTableError("record_reads needs Linux")
        if multiprocessing.current_process().daemon:
            self._probe = ProbeResult({}, "a daemonic process of multiprocessing cannot start loaders")
        else:
            self._probe = probe_dataset(settings, samples)
        if not self._probe.rows and not self._probe.refusal:
            name = type(settings.dataset).__name__
            raise _NoTableError(f"the samples of {name} read nothing from a TorchFS mount or URL")

    def open_or_record(self, workers: int | None) -> RecordedReads:
        parts = TableParts(self._location, self._samples, part_count(self._samples), meta=self._meta)
        if workers is None:
            workers = min(len(os.sched_getaffinity(0)), _DEFAULT_WORKERS_MAX)

        # The parts of a killed pass may be stale, too. Then a second pass follows.
        is_fresh = False
        has_warned = False
        for _ in range(_OPEN_ATTEMPTS):
            try:
                return self._open()
            except FileNotFoundError:
                self._check_pass_helps()
            except _StaleTableError as error:
                if is_fresh:
                    raise _NoTableError(f"the new table {self._location} {error}") from None
                if not has_warned:
                    has_warned = True
                    warn(f"the table {self._location} {error}")
                    self._check_pass_helps()
                    # That takes time, in which another rank may have replaced the table.
                    continue
                self._remove()

            parts.prepare()
            is_fresh = len(parts.missing()) == part_count(self._samples)
            Recording(self._settings, parts, self._samples, max(workers, 1)).run()
        raise _NoTableError(f"another program keeps changing {self._location}")

    def _open(self) -> RecordedReads:
        try:
            table = RecordedReads(self._location, self._settings.dataset, meta=self._meta)
            if difference := changed_data(table, self._samples, self._probe):
                raise _StaleTableError(f"is stale: {difference}")
            difference = changed_reads(table, self._probe)
        except TableError as error:
            if error.problem in ("damaged", "truncated", "replaced"):
                raise _StaleTableError(f"cannot be used: {error.strerror}") from None
            raise _NoTableError(f"{self._location} is unchanged: {error.strerror}") from None
        except FileNotFoundError:
            raise
        except OSError as error:
            raise _NoTableError(f"cannot read the table: {error}") from None

        # Reads that do not repeat differ from any table.
        if difference and self._check_repetition() >= _REPEATED_SHARE_QUIET:
            raise _StaleTableError(f"is stale: {difference}")
        return table

    def _remove(self) -> None:
        try:
            remove(agent_for(self._meta), self._location)
        except OSError as error:
            raise _NoTableError(f"cannot replace {self._location}: {error.strerror}") from None

    def _check_pass_helps(self) -> None:
        if self._probe.refusal:
            reason = f"reads on mounts cannot be observed here: {self._probe.refusal}"
            if not self._probe.rows:
                raise _NoTableError(f"{reason}. A table that was recorded elsewhere works")
            warn(f"only reads by URL are recorded, because {reason}")
        self._check_repetition()

    def _check_repetition(self) -> float:
        """The share of the bytes that repeat."""
        if self._share is None:
            page_out(self._settings.devices)
            self._share = repeated_share(self._settings, self._probe)
            finding = f"the samples' reads are nondeterministic, as with random crops: {1 - self._share:.0%} of the bytes differ"
            if self._share < _REPEATED_SHARE_MIN:
                raise _NoTableError(finding)
            if self._share < _REPEATED_SHARE_QUIET:
                warn(f"{finding}, and only the others are prefetched")
        return self._share
