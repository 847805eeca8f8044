"""Sizes for `WindowOrder`: as people type them, and of a mean sample. The mean does not depend on where the dataset is stored."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from fractions import Fraction
from operator import index
from typing import Any

from torchfs._client.agent import agent_for
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.column_views import LazySequence
from torchfs._datasets.tree import Leaf, Node, Selection
from torchfs.records import Record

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
        raise TypeError(f'{name} is a whole number of bytes or a string such as "256MiB", not {size!r}')
    else:
        count = index(size)
    if not 0 < count < 1 << 63:
        raise ValueError(f"{name} is at least 1 byte and less than 8 EiB, not {size!r}; {name}=None is the default")
    return count


def mean_sample_bytes(tree: Node, length: int) -> int:
    """The mean of evenly spread samples, and at least 1. It takes the same ones where all sizes are known."""
    count = min(length, _PROBES)
    positions = [step * length // count for step in range(count)]
    return max(sum(tree.gather(positions, _sizes)) // count, 1) if count else 1


def has_near_copies(node: Node, spacing: int = 1) -> bool:
    """Whether most records share more than half of their bytes with the next one, as tokens with a short stride do.

    spacing: the mean distance to the next sample that a `Subset` has kept.
    """
    if isinstance(node, Leaf) and (records := node.records) is not None:
        span = len(records) - spacing
        count = min(span, _PROBES)
        positions = [step * span // count for step in range(count)]
        pairs = zip(records._ranges(positions), records._ranges([each + spacing for each in positions]))
        near = sum(file == other and 2 * abs(offset - start) < length for (file, offset, length), (other, start, _) in pairs)
        return 2 * near > len(positions)
    if isinstance(node, Selection):
        kept: Any = node.indices
        if len(kept) < 2 or isinstance(kept, LazySequence):
            return False
        ends = (kept[0], kept[-1]) if isinstance(kept, range) else kept
        distance = index(kept.max() - kept.min() if hasattr(kept, "ndim") else max(ends) - min(ends))
        return has_near_copies(node.whole, max(spacing * distance // (len(kept) - 1), 1))
    return not isinstance(node, Leaf) and any(has_near_copies(part, spacing) for part in node.children())


def _sizes(leaf: Leaf, positions: Sequence[int]) -> Sequence[int]:
    """Of a sample with several files, only the first counts. Saved states depend on that."""
    if leaf.records is not None:
        return [length for _, _, length in leaf.records._ranges(positions)]
    try:
        if leaf.listed and (known := leaf.listed.sizes_of(positions)):
            return known
        if leaf.sizes is not None and leaf.agent and len(leaf.sizes) == len(leaf):
            return [leaf.sizes[each] for each in positions]
        return [_size_of(row[0], leaf) if row else 0 for row in leaf.rows(positions)]
    except (TypeError, IndexError):
        advice = 'pass their mean, such as sample_bytes="110KB"'
        raise TypeError(f"{leaf.class_name} does not report the sizes of its samples: {advice}") from None


def _size_of(file: str | Record, leaf: Leaf) -> int:
    path = file.file if isinstance(file, Record) else file
    size = (leaf.agent or agent_for()).stat(path_of(path))["size"] if is_url(path) else os.stat(path).st_size
    return min(size, file.length) if isinstance(file, Record) else size
