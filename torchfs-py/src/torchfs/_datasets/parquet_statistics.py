"""What the footer says about a row group: the size of its decoded rows, and the range of each column."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

# What `RowCache` takes beside the names of columns and the content of strings.
_ROW_BYTES = 24
_NAME_BYTES = 4
_VALUE_BYTES = {"BOOLEAN": 1, "INT32": 5, "INT64": 9, "FLOAT": 9, "DOUBLE": 9}
_OTHER_VALUE_BYTES = 4

# A column counts as mixed if a window lacks the values of fewer groups.
_MISSING_SHARE_MAX = 0.05


class ValueRange(NamedTuple):
    low: Any
    high: Any
    # Whether its whole numbers may all differ, as ids do.
    may_be_ids: bool = False


class GroupStatistics(NamedTuple):
    decoded_bytes: int
    # By the name and the type of a column.
    ranges: dict[tuple[str, str], ValueRange]


def statistics_of(group: Any, leaves: Iterable[int], partitions: Mapping[str, Any]) -> GroupStatistics:
    """`group` is pyarrow's RowGroupMetaData. Only `leaves` are decoded, but any column may have sorted the rows."""
    chunks = list(map(group.column, range(group.num_columns)))
    chosen = [chunks[leaf] for leaf in leaves]
    row_bytes = _ROW_BYTES + sum(len(chunk.path_in_schema) + _NAME_BYTES for chunk in chosen)

    ranges = {(name, "partition"): ValueRange(str(value), str(value)) for name, value in partitions.items()}
    for chunk in chunks:
        its = chunk.statistics
        # The single values of any column differ.
        if its is not None and its.has_min_max and its.num_values > 1:
            is_number = chunk.physical_type in ("INT32", "INT64") and its.logical_type.type in ("NONE", "INT")
            may_be_ids = is_number and its.max_raw - its.min_raw + 1 >= its.num_values
            ranges[chunk.path_in_schema, chunk.physical_type] = ValueRange(its.min_raw, its.max_raw, may_be_ids)
    return GroupStatistics(group.num_rows * row_bytes + sum(map(_decoded_bytes, chosen)), ranges)


def unmixed_column(groups: Sequence[GroupStatistics], window_groups: int) -> str | None:
    """The column of which a window of random groups lacks most values, if it lacks many. `groups` is a random sample."""
    missing_shares = {}
    for column in dict.fromkeys(column for group in groups for column in group.ranges):
        ranges = [group.ranges[column] for group in groups if column in group.ranges]
        if not all(each.may_be_ids for each in ranges):
            disjoint = (sum(other.high < each.low or each.high < other.low for other in ranges) for each in ranges)
            missing_shares[column] = sum((count / len(groups)) ** window_groups for count in disjoint) / len(groups)
    worst = max(missing_shares, key=missing_shares.__getitem__, default=None)
    return worst[0] if worst and missing_shares[worst] > _MISSING_SHARE_MAX else None


def _decoded_bytes(chunk: Any) -> int:
    if chunk.physical_type in _VALUE_BYTES:
        return chunk.num_values * _VALUE_BYTES[chunk.physical_type]
    # A dictionary stores a repeated string once, so the smallest and the largest one stand for all.
    its = chunk.statistics
    repeated = its.num_values * (len(its.min_raw) + len(its.max_raw)) // 2 if its is not None and its.has_min_max else 0
    return max(chunk.total_uncompressed_size, repeated) + chunk.num_values * _OTHER_VALUE_BYTES
