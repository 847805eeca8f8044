"""The windows of sources with rows of Parquet: their default size, the groups that a rank keeps, and what they cannot mix.

A state has the size of each window, so these rules may change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from math import ceil

from torchfs._datasets.grouped_rows import WINDOW_BYTES, WINDOW_GROUPS_MIN, GroupedRows
from torchfs._datasets.parquet_statistics import GroupStatistics, unmixed_column
from torchfs._datasets.tree import Leaf, Node, spread
from torchfs._samplers.group_order import GroupOrder, row_indexes, wrapped_tree
from torchfs._samplers.permutation import KeyedPermutation

# Each group that is decoded takes a search among those that are kept.
_WINDOW_GROUPS_MAX = 4096
# The groups of a source whose footers are read.
_PROBED_GROUPS = 64
# An index may have so many groups in a window beyond twice its share.
_SPARE_GROUPS = 8


class _RowSource:
    def __init__(self, tree: Node, order: GroupOrder, fetched_bytes_max: float = 0) -> None:
        """fetched_bytes_max: the size of a group that it may decode to check the footers."""
        self._tree = tree
        self.order = order
        self._fetched_bytes_max = fetched_bytes_max

    @cached_property
    def shares(self) -> dict[GroupedRows, float]:
        """The part of the groups that each index has."""
        groups = spread(self.order.group_count, max(self.order.window_groups, _WINDOW_GROUPS_MAX))
        return {index: len(rows) / len(groups) for index, rows in self._first_rows(groups).items()}

    @cached_property
    def _probed_rows(self) -> dict[GroupedRows, list[int]]:
        count = self.order.group_count
        return self._first_rows(list(KeyedPermutation(count, 0, 0).samples(range(min(count, _PROBED_GROUPS)))))

    @cached_property
    def statistics(self) -> list[GroupStatistics]:
        return [each for index, rows in self._probed_rows.items() for each in index._statistics(rows)]

    def _understatement(self) -> float:
        """The factor by which the strings of one group exceed its estimate. A dictionary stores a repeated one once."""
        probes = ((index, row) for index, rows in self._probed_rows.items() for row in rows)
        for (index, row), its in zip(probes, self.statistics):
            if its.has_dictionary and 0 < its.decoded_bytes <= self._fetched_bytes_max:
                return max(index._string_bytes(row) / its.decoded_bytes, 1)
        return 1

    @cached_property
    def decoded_bytes(self) -> float:
        probed = sum(each.decoded_bytes for each in self.statistics) / min(self.order.group_count, _PROBED_GROUPS)
        # The probes may miss a few large groups.
        encoded = sum(share * index._mean_group_bytes() for index, share in self.shares.items())
        return max(probed * self._understatement(), encoded, 1) * self.order.group_count

    def default_window(self, budget_bytes: float, ranks: int) -> int:
        count = self.order.group_count
        fitting = int(min(count * budget_bytes / self.decoded_bytes, _WINDOW_GROUPS_MAX))
        if self.decoded_bytes <= budget_bytes and count <= _WINDOW_GROUPS_MAX:
            return count
        # Each rank decodes all groups of its windows, so ranks should not share one. Equal sizes leave no tiny last window.
        windows = max(ceil(count / max(fitting, 1)), ranks)
        return max(ceil(count / windows), WINDOW_GROUPS_MIN)

    def _first_rows(self, groups: Sequence[int]) -> dict[GroupedRows, list[int]]:
        found: dict[GroupedRows, list[int]] = {}
        for index, row in filter(None, self._tree.gather(self.order.first_samples(groups), _rows_of)):
            found.setdefault(index, []).append(row)
        return found


def row_orders(trees: Sequence[Node], ranks: int, *, shuffle: bool) -> list[GroupOrder | None]:
    """The order of each source that has rows. The default windows share `WINDOW_BYTES` equally, and small ones leave a rest."""
    orders = [GroupOrder.of_rows(tree) if row_indexes(tree) else None for tree in trees]
    # A source with larger groups has about the smallest window anyway.
    fetched_bytes_max = WINDOW_BYTES / WINDOW_GROUPS_MIN / max(sum(map(bool, orders)), 1)
    sources = {
        number: _RowSource(trees[number], order, fetched_bytes_max)
        for number, order in enumerate(orders)
        if shuffle and order and order.has_default_window and order.group_count > WINDOW_GROUPS_MIN
    }
    rest_bytes = float(WINDOW_BYTES)
    for done, number in enumerate(sorted(sources, key=lambda number: sources[number].decoded_bytes)):
        source = sources[number]
        given = (each.window_groups for each in row_indexes(trees[number]) if each.window_groups)
        window = min([source.default_window(rest_bytes / (len(sources) - done), ranks), *given])
        rest_bytes -= source.decoded_bytes * window / source.order.group_count
        orders[number] = source.order.with_window(window)
    return orders


def keep_windows(trees: Sequence[Node], orders: Sequence[GroupOrder | None]) -> None:
    """Makes each index keep its part of two windows of each source."""
    kept: Counter[GroupedRows] = Counter()
    for tree, order in zip(trees, orders):
        if order and row_indexes(tree):
            for index, share in _RowSource(tree, order).shares.items():
                kept[index] += min(2 * order.window_groups, ceil(2 * order.window_groups * share) + _SPARE_GROUPS)
    for index, groups in kept.items():
        index._keep(groups)


def refuse_sorted_rows(tree: Node, order: GroupOrder | None) -> None:
    """Raises ValueError if a default window cannot mix a column."""
    if not order or not order.has_default_window or order.window_groups >= order.group_count:
        return
    if (column := unmixed_column(_RowSource(tree, order).statistics, order.window_groups)) is not None:
        raise ValueError(
            f"the rows of Parquet such as {row_indexes(tree)[0].files[0]} are sorted by {column!r}, and a window of "
            f"{order.description} cannot mix them, which trains a worse model. Store the rows shuffled, or pass window_groups= "
            f"to parquet_records: {order.group_count} mixes all in memory, and {order.window_groups} accepts this order"
        )


def _rows_of(leaf: Leaf, indices: Sequence[int]) -> Sequence[tuple[GroupedRows, int] | None]:
    if (wrapped := wrapped_tree(leaf)) is not None:
        return wrapped.gather(indices, _rows_of)
    own = row_indexes(leaf)
    return [(own[0], index) if own else None for index in indices]
