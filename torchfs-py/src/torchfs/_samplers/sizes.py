"""Sizes for `WindowOrder`: as people type them, and of a mean sample. The mean does not depend on where the dataset is stored."""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Iterator
from fractions import Fraction
from operator import index
from typing import Any

from torchfs._client.agent import agent_for
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.record_orders import _records_of
from torchfs.files import _is_concatenated, _is_subset, _listed_files, agent_of, paths_of

# The units of the program's flags.
_SIZE = re.compile(r"\s*(\d+\.?\d*|\.\d+)\s*(?:([kmgtp])(i|ib|b)?|b)?\s*", re.ASCII)

# Saved states depend on this number.
_PROBES = 256


def size_in_bytes(name: str, size: Any) -> int:
    """The argument `name`: `123`; `10G`, `10Gi` and `10GiB` (binary); `10GB` (decimal); `1.5T`."""
    if isinstance(size, str):
        if not (found := _SIZE.fullmatch(size.lower())):
            forms = "bytes, or a number with K, M, G, T (binary) or KB, MB, GB, TB"
            raise ValueError(f"{name}={size!r} is not a size: write {forms}")
        number, letter, ending = found.groups()
        count = int(Fraction(number) * (1000 if ending == "b" else 1024) ** " kmgtp".index(letter or " "))
    elif isinstance(size, bool) or not hasattr(size, "__index__"):
        raise TypeError(f'{name} is a whole number of bytes or a text such as "256MiB", not {size!r}')
    else:
        count = index(size)
    if not 0 < count < 1 << 63:
        raise ValueError(f"{name} is at least 1 byte and less than 8 EiB, not {size!r}; {name}=None is the default")
    return count


def mean_sample_bytes(dataset: Any) -> int:
    """The mean of evenly spread samples, and at least 1. It takes the same ones where all sizes are known."""
    count = min(len(dataset), _PROBES)
    positions = [step * len(dataset) // count for step in range(count)]
    return max(sum(_sizes(dataset, positions)) // count, 1) if count else 1


def has_near_copies(dataset: Any, spacing: int = 1) -> bool:
    """Whether most records share more than half of their bytes with the next one, as tokens with a short stride do.

    spacing: the mean distance to the next sample that a `Subset` has kept.
    """
    if (records := _records_of(dataset)) is not None:
        span = len(records) - spacing
        count = min(span, _PROBES)
        positions = [step * span // count for step in range(count)]
        pairs = zip(records._ranges(positions), records._ranges([each + spacing for each in positions]))
        near = sum(file == other and 2 * abs(offset - start) < length for (file, offset, length), (other, start, _) in pairs)
        return 2 * near > len(positions)
    if _is_subset(dataset) and len(dataset) > 1:
        kept = dataset.indices
        ends = (kept[0], kept[-1]) if isinstance(kept, range) else kept
        distance = index(kept.max() - kept.min() if hasattr(kept, "ndim") else max(ends) - min(ends))
        return has_near_copies(dataset.dataset, max(spacing * distance // (len(kept) - 1), 1))
    return _is_concatenated(dataset) and any(has_near_copies(each, spacing) for each in dataset.datasets)


def _sizes(dataset: Any, positions: list[int]) -> Iterator[int]:
    """The bytes of the samples at `positions`, in any order."""
    if (records := _records_of(dataset)) is not None:
        yield from (length for _, _, length in records._ranges(positions))
    elif _is_subset(dataset):
        yield from _sizes(dataset.dataset, [index(dataset.indices[each]) % len(dataset.dataset) for each in positions])
    elif _is_concatenated(dataset):
        starts = [0, *dataset.cumulative_sizes]
        shares: dict[int, list[int]] = {}
        for position in positions:
            owner = bisect_right(starts, position) - 1
            shares.setdefault(owner, []).append(position - starts[owner])
        for owner, share in shares.items():
            yield from _sizes(dataset.datasets[owner], share)
    elif (files := _listed_files(dataset)) and len(files) == len(dataset) and (known := files.sizes_of(positions)):
        yield from known
    elif (listed := getattr(dataset, "_sizes", None)) is not None and agent_of(dataset) and len(listed) == len(dataset):
        yield from (listed[each] for each in positions)
    else:
        for path in _paths_at(dataset, positions):
            yield (agent_of(dataset) or agent_for()).stat(path_of(path))["size"] if is_url(path) else os.stat(path).st_size


def _paths_at(dataset: Any, positions: list[int]) -> list[str]:
    if (files := _listed_files(dataset)) is not None and len(files) == len(dataset):
        return files.subset(positions)[:]
    wanted = set(positions)
    try:
        paths = {position: path for position, path in enumerate(paths_of(dataset)) if position in wanted}
        return [paths[each] for each in positions]
    except (TypeError, KeyError):
        kind = type(dataset).__name__
        raise TypeError(f'{kind} does not tell the sizes of its samples: pass their mean, such as sample_bytes="110KB"') from None
