"""Loads a few samples, to learn whether a pass can help and whether a saved table still fits."""

from __future__ import annotations

import random
from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any, NamedTuple

from torchfs._reads.observed_loader import LoaderSettings, ObservedLoader
from torchfs._reads.observer import Observer
from torchfs._reads.ranges import joined, overlap
from torchfs._reads.table import RecordedReads
from torchfs.records import Record

_LOADED_SAMPLES = 8
# If those read nothing from TorchFS, a smaller part of the dataset may still be there.
_SEARCHED_SAMPLES = 32
_SIZE_CHECKED_SAMPLES = 32


class ProbeResult(NamedTuple):
    # Only samples that have reads.
    rows: dict[int, list[Record]]
    # Why reads on mounts cannot be observed.
    refusal: str | None

    def all_reads(self) -> list[Record]:
        return [read for row in self.rows.values() for read in row]


def probe_dataset(settings: LoaderSettings, samples: int) -> ProbeResult:
    """It leaves the page cache alone, because each start of a training runs it."""
    settings = settings._replace(drops_pages=False)
    found = _observe(settings, _spread(samples, _LOADED_SAMPLES), seed=1)
    if found.rows or found.refusal:
        return found
    return _observe(settings, _spread(samples, _SEARCHED_SAMPLES), seed=1)


def repeated_share(settings: LoaderSettings, probe: ProbeResult) -> float:
    """The share of the bytes that samples read again with other random states.

    The reversed order gives other numbers also from a generator that the dataset owns.
    """
    forward = _observe(settings, list(probe.rows), seed=2)
    backward = _observe(settings, list(reversed(probe.rows)), seed=3)
    return overlap(forward.all_reads(), backward.all_reads())


def changed_data(table: RecordedReads, samples: int, probe: ProbeResult) -> str | None:
    """Points the table to where its files are now. Returns how their sizes or the number of samples differ, if they do."""
    if len(table) != samples:
        return f"it has {len(table):,} samples, and the dataset has {samples:,}"
    for (index, row), recorded in zip(probe.rows.items(), table.sample_rows(list(probe.rows))):
        if recorded and table.relocate(index, [read.file for read in row]):
            break
    changed = table.changed_files([*probe.rows, *_spread(samples, _SIZE_CHECKED_SAMPLES)])
    return f"{changed[0]} has changed or is gone" if changed else None


def changed_reads(table: RecordedReads, probe: ProbeResult) -> str | None:
    """Names a sample that reads other bytes than the table has. One such sample alone may be the effect of a cache."""
    recorded = table.sample_rows(list(probe.rows))
    changed = [index for (index, row), saved in zip(probe.rows.items(), recorded) if overlap(row, saved) < 0.5]
    return f"sample {changed[0]} now reads other bytes" if 4 * len(changed) >= max(len(recorded), 1) else None


def _spread(samples: int, count: int) -> list[int]:
    """One index from each of `count` equal stretches."""
    count = min(count, samples)
    generator = random.Random(samples)
    return [generator.randrange(samples * at // count, samples * (at + 1) // count) for at in range(count)]


def _observe(settings: LoaderSettings, indices: list[int], seed: int) -> ProbeResult:
    def job(_: Iterator[Any]) -> Generator[ProbeResult, None, None]:
        try:
            loader = ObservedLoader(settings)
        except PermissionError as error:
            yield ProbeResult({}, str(error))
            return
        with closing(loader):
            rows = {index: row for index in indices if (row := joined(loader.load(index, seed)))}
        yield ProbeResult(rows, loader.refusal)

    with closing(Observer(job)) as observer:
        return observer.receive()
