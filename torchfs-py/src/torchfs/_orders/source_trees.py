"""`announced_tree`: the tree of a dataset with its range sources. Only orders use it, so saved states do not depend on them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

from torchfs._datasets.arrow_rows import ArrowRows
from torchfs._datasets.inspection import SourceFinder, inspect_dataset
from torchfs._datasets.range_source import RangeSource
from torchfs._datasets.tree import Concatenation, Leaf, Node
from torchfs.mount import find_mount


def given_sources(paths: Any) -> list[RangeSource]:
    """The sources in the argument `paths=`, which is one or a list of them. Empty for any other argument."""
    if isinstance(paths, RangeSource):
        return [paths]
    if not isinstance(paths, (list, tuple)) or not paths or not isinstance(paths[0], RangeSource):
        return []
    if not all(isinstance(each, RangeSource) for each in paths):
        raise TypeError("paths= has either tables of reads or the paths of samples, not both")
    return list(paths)


def announced_tree(dataset: Any, sources: Sequence[RangeSource]) -> Node:
    """Without a dataset, the samples are those of `sources` in sequence. Raises ValueError if a source fits no dataset."""
    if dataset is None:
        leaves: list[Node] = [Leaf(type(each).__name__, len(each), source=each, agent=each._agent) for each in sources]
        return Concatenation(leaves, list(accumulate(map(len, sources))))

    matcher = _SourceMatcher(sources)
    tree = inspect_dataset(dataset, finder=matcher)
    used = set(map(id, tree.range_sources()))
    matcher.spare = [each for each in sources if id(each) not in used]
    if matcher.spare:
        tree = inspect_dataset(dataset, finder=matcher)
    if matcher.spare:
        raise ValueError(
            f"the table of reads has {len(matcher.spare[0])} samples, and fits neither this {type(dataset).__name__} nor a "
            "dataset in it: use `record=PATH` in place of `paths=`"
        )
    for leaf in tree.leaves():
        if sources and leaf.obstacle and leaf.range_sources():
            leaf.obstacle = (
                f"it is unknown which samples of its inner dataset a {leaf.class_name} reads: "
                "use `record=PATH` in place of `paths=`"
            )
    return tree


class _SourceMatcher(SourceFinder):
    def __init__(self, sources: Sequence[RangeSource]) -> None:
        self._sources = sources
        # Sources whose own dataset is absent, as after a copy. Each goes to the first, outermost dataset of its length.
        self.spare: list[RangeSource] = []
        self._assigned: dict[int, RangeSource] = {}

    def recorded(self, dataset: Any, length: int) -> RangeSource | None:
        for source in self._sources:
            if source.describes(dataset) and length in (0, len(source)):
                return source
        lengths = list(map(len, self.spare))
        if id(dataset) not in self._assigned and length in lengths:
            self._assigned[id(dataset)] = self.spare.pop(lengths.index(length))
        return self._assigned.get(id(dataset))

    def mapped(self, dataset: Any) -> RangeSource | None:
        by_directory = {os.path.dirname(each["filename"]): each["filename"] for each in dataset.cache_files}
        for path in by_directory.values():
            if find_mount(path):
                return ArrowRows(dataset, os.path.realpath(path))
        return None
