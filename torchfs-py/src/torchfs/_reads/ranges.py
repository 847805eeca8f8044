"""Lists of ranges as sets of bytes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from torchfs.records import Record


def joined(reads: Iterable[Record]) -> list[Record]:
    """Joins ranges that overlap or touch. The results are in the order of their first use."""
    runs: list[tuple[int, Record]] = []
    for read, use in sorted((read, use) for use, read in enumerate(reads)):
        if runs:
            first_use, last = runs[-1]
            if last.file == read.file and read.offset <= last.offset + last.length:
                length = max(last.length, read.offset + read.length - last.offset)
                runs[-1] = min(first_use, use), Record(last.file, last.offset, length)
                continue
        runs.append((use, read))
    return [read for _, read in sorted(runs)]


def without(reads: Iterable[Record], others: Iterable[Record]) -> list[Record]:
    """The bytes of `reads` that are not in `others`."""
    holes = sorted(joined(others))
    rest = []
    for file, start, length in joined(reads):
        end = start + length
        first = max(bisect_left(holes, Record(file, start, 0)) - 1, 0)
        for hole in holes[first : bisect_left(holes, Record(file, end, 0))]:
            if hole.file == file:
                rest.append(Record(file, start, hole.offset - start))
                start = max(start, hole.offset + hole.length)
        rest.append(Record(file, start, end - start))
    return [read for read in rest if read.length > 0]


def byte_count(reads: Iterable[Record]) -> int:
    return sum(read.length for read in joined(reads))


def overlap(one: list[Record], other: list[Record]) -> float:
    """The share of the smaller set that is also in the larger one. Caches and buffers change only the size of a set."""
    smaller, larger = sorted((one, other), key=byte_count)
    return 1 - byte_count(without(smaller, larger)) / max(byte_count(smaller), 1)
