"""`GroupOrder`: shuffles groups of neighbouring samples fully, and then the samples within windows of some groups.

Saved states refer to this order, so its constants and its arithmetic must not change.
"""

from __future__ import annotations

import copy
import re
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import torch

from torchfs._datasets.grouped_rows import WINDOW_GROUPS_MIN, GroupedRows
from torchfs._datasets.tree import Leaf, Node
from torchfs._samplers.permutation import KeyedPermutation
from torchfs._samplers.windows import RUN_BYTES_MAX, RUNS_MIN

# Other samples form groups of this size, if they are in one source with rows of Parquet.
_RUN_BESIDE_ROWS = 256
_COMPUTED_AT_ONCE = 4096


class _Groups(NamedTuple):
    # The first position of each group, and the number of samples.
    starts: torch.Tensor
    # The sample at each position, if a selection has changed their order.
    by_position: torch.Tensor | None = None
    # Whether a dataset is repeated, with groups of its own for each repeat.
    has_repeats: bool = False


class GroupOrder:
    # Whether no argument has chosen the window, so that a loaded state does.
    has_default_window = False
    # An order from a pickle of release 0.6 has this value.
    _run_samples = 0

    def __init__(self, tree: Node, run_samples: int, window_groups: int, *, joins_repeats: bool = False) -> None:
        """joins_repeats: a dataset that is repeated has all copies of a sample in one group, as in release 0.6."""
        self.groups = _groups_of(tree, run_samples, joins_repeats=joins_repeats)
        self.group_count = len(self.groups.starts) - 1
        self.window_groups = window_groups
        self._run_samples = run_samples
        # Saved states have it.
        self.description = f"{window_groups} of {self.group_count} groups"
        self.description += "" if row_indexes(tree) else f" of {run_samples} samples"
        self.description += " with repeats" if self.groups.has_repeats else ""
        # A rehearsal and the real pass share these.
        self._passes: dict[tuple[int, int], _GroupPass] = {}

    @staticmethod
    def of_rows(tree: Node) -> GroupOrder:
        """A default window has its smallest size. `row_orders` enlarges it."""
        given = [each.window_groups for each in row_indexes(tree)]
        order = GroupOrder(tree, _RUN_BESIDE_ROWS, min(each or WINDOW_GROUPS_MIN for each in given))
        order.has_default_window = None in given
        return order

    @staticmethod
    def of_runs(tree: Node, window: int, sample_bytes: int) -> GroupOrder:
        run_samples = max(min(RUN_BYTES_MAX, window // RUNS_MIN) // sample_bytes, 1)
        return GroupOrder(tree, run_samples, window // (run_samples * sample_bytes))

    def with_window(self, window_groups: int) -> GroupOrder:
        order = copy.copy(self)
        order.window_groups = window_groups
        order.description = f"{window_groups} {self.description.partition(' ')[2]}"
        order._passes = {}
        return order

    def as_saved(self, tree: Node, description: str) -> GroupOrder:
        """The order that a state describes, if the arguments of this one allow it. Otherwise this one."""
        saved_window = re.match(r"[1-9][0-9]*", description)
        if not saved_window or not self._run_samples:
            return self
        window_groups = int(saved_window[0]) if self.has_default_window else self.window_groups
        for joins_repeats in (False, True):
            order = GroupOrder(tree, self._run_samples, window_groups, joins_repeats=joins_repeats)
            if order.description == description:
                order.has_default_window = self.has_default_window
                return order
        return self

    def first_samples(self, groups: Sequence[int]) -> list[int]:
        """An empty group has that of a neighbour."""
        starts = self.groups.starts
        positions = starts[torch.tensor(groups, dtype=torch.int64, device="cpu")]
        positions = positions.clamp(max=starts[-1] - 1) if starts[-1] else positions[:0]
        return (positions if self.groups.by_position is None else self.groups.by_position[positions]).tolist()

    def shuffled(self, seed: int, number: int) -> _GroupPass:
        if (seed, number) not in self._passes:
            self._passes = dict([*list(self._passes.items())[-1:], ((seed, number), _GroupPass(self, seed, number))])
        return self._passes[seed, number]


class _GroupPass:
    """One permutation of all samples. It is fast for successive places."""

    def __init__(self, order: GroupOrder, seed: int, number: int) -> None:
        self._groups = order.groups
        self._count = order.group_count
        self._window_groups = order.window_groups
        self._seed = seed
        self._number = number
        self._permutation = KeyedPermutation(self._count, seed, number)
        self._block: tuple[int, list[int]] = 0, []

        self._window_starts = [0]
        step = self._window_groups * max(4 * _COMPUTED_AT_ONCE // self._window_groups, 1)
        for first in range(0, self._count, step):
            _, sizes = self._shuffled_groups(first, step)
            padded = torch.cat([sizes, sizes.new_zeros(-len(sizes) % self._window_groups)])
            self._window_starts += (padded.view(-1, self._window_groups).sum(1).cumsum(0) + self._window_starts[-1]).tolist()

    def at_one(self, place: int) -> int:
        first, samples = self._block
        if not 0 <= place - first < len(samples):
            first, samples = self._block = place, self._samples_from(place)
        return samples[place - first]

    def _samples_from(self, place: int) -> list[int]:
        window = bisect_right(self._window_starts, place) - 1
        start, end = self._window_starts[window : window + 2]
        inner = KeyedPermutation(end - start, self._seed, self._number + (window + 1 << 96))
        rows = inner.at(_arange(place, min(place + _COMPUTED_AT_ONCE, end)) - start)

        group_ends, sizes = self._shuffled_groups(window * self._window_groups, self._window_groups)
        ends = sizes.cumsum(0)
        positions = rows + (group_ends - ends)[torch.searchsorted(ends, rows, right=True)]
        return (positions if self._groups.by_position is None else self._groups.by_position[positions]).tolist()

    def _shuffled_groups(self, first: int, count: int) -> tuple[torch.Tensor, torch.Tensor]:
        """The end and the size of each."""
        groups = self._permutation.at(_arange(first, min(first + count, self._count)))
        ends = self._groups.starts[groups + 1]
        return ends, ends - self._groups.starts[groups]


def row_indexes(tree: Node) -> list[GroupedRows]:
    """Those to which the indices of the tree lead."""
    found = []
    for leaf in tree.leaves():
        if isinstance(leaf.records, GroupedRows) and len(leaf.records) == len(leaf):
            found.append(leaf.records)
        elif (wrapped := wrapped_tree(leaf)) is not None:
            found += row_indexes(wrapped)
    return found


def wrapped_tree(leaf: Leaf) -> Node | None:
    return leaf.held[0] if leaf.held and len(leaf.held[0]) == len(leaf) else None


def _groups_of(tree: Node, run_samples: int, *, joins_repeats: bool) -> _Groups:
    def of_leaf(leaf: Leaf) -> _Groups:
        if (wrapped := wrapped_tree(leaf)) is not None:
            return _groups_of(wrapped, run_samples, joins_repeats=joins_repeats)
        if rows := row_indexes(leaf):
            return _Groups(torch.frombuffer(rows[0].row_starts, dtype=torch.int64).clone())
        return runs(len(leaf))

    def runs(length: int) -> _Groups:
        return _Groups(_arange(0, length + run_samples, run_samples).clamp(max=length))

    def resized(whole: _Groups, length: int) -> _Groups:
        listed = int(whole.starts[-1])
        return _selected(whole, range(length)) if length <= listed else _joined([whole, runs(length - listed)], [listed, length])

    return tree.fold(of_leaf, _selected if joins_repeats else _repeated_or_selected, _joined, resized)


def _repeated_or_selected(whole: _Groups, indices: Sequence[int]) -> _Groups:
    """The copies of a sample would share a window. Only whole repeats get their own groups, because each decodes them again."""
    length = int(whole.starts[-1])
    if not 0 < length < len(indices) or any(index != place % length for place, index in enumerate(indices)):
        return _selected(whole, indices)
    ends = range(length, len(indices) + length, length)
    return _selected(_joined([whole] * len(ends), ends), range(len(indices)))._replace(has_repeats=True)


def _selected(whole: _Groups, indices: Sequence[int]) -> _Groups:
    if whole.by_position is None and isinstance(indices, range) and indices.start >= 0 and indices.step > 0:
        before = (whole.starts - indices.start + indices.step - 1) // indices.step
        return whole._replace(starts=before.clamp(0, len(indices)).unique_consecutive())
    chosen = torch.as_tensor(indices, dtype=torch.int64, device="cpu")
    if len(chosen) and not -whole.starts[-1] <= chosen.min() <= chosen.max() < whole.starts[-1]:
        raise IndexError(f"a subset has an index beyond the {int(whole.starts[-1])} samples of its dataset")
    chosen = chosen % whole.starts[-1]
    positions, by_position = (chosen if whole.by_position is None else whole.by_position.argsort()[chosen]).sort(stable=True)
    return _Groups(torch.searchsorted(positions, whole.starts).unique_consecutive(), by_position, whole.has_repeats)


def _joined(parts: list[_Groups], ends: Sequence[int]) -> _Groups:
    firsts = [0, *ends]
    starts = torch.cat([_arange(0, 1), *(part.starts[1:] + first for part, first in zip(parts, firsts))])
    has_repeats = any(part.has_repeats for part in parts)
    if all(part.by_position is None for part in parts):
        return _Groups(starts, None, has_repeats)
    samples = [
        _arange(first, end) if part.by_position is None else part.by_position + first
        for part, first, end in zip(parts, firsts, ends)
    ]
    return _Groups(starts, torch.cat(samples), has_repeats)


def _arange(start: int, end: int, step: int = 1) -> torch.Tensor:
    return torch.arange(start, end, step, dtype=torch.int64, device="cpu")
