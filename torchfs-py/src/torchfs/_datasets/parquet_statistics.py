"""What the footer says about a row group: the size of its decoded rows, and the range of each column."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

# What `RowCache` takes beside the names of columns and the content of strings.
_ROW_BYTES = 24
_NAME_BYTES = 4
_VALUE_BYTES = {"BOOLEAN": 1, "INT32": 5, "INT64": 9, "FLOAT": 9, "DOUBLE": 9, "INT96": 56}
_OTHER_VALUE_BYTES = 4
# Those that become objects of a class, by the start of their logical type.
_OBJECT_BYTES = {"Timestamp(isAdjustedToUTC=true": 120, "Time": 48, "Date": 40, "Decimal": 40}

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
    # Whether a dictionary has strings, whose lengths the footer does not show.
    has_dictionary: bool


def statistics_of(metadata: Any, leaves: Sequence[int], partitions: Mapping[str, Any]) -> GroupStatistics:
    """`metadata` is pyarrow's, of one group. Only `leaves` are decoded, but any column may have sorted the rows."""
    group = metadata.row_group(0)
    chunks = list(map(group.column, range(group.num_columns)))
    chosen = [chunks[leaf] for leaf in leaves]
    row_bytes = _ROW_BYTES + sum(len(chunk.path_in_schema) + _NAME_BYTES for chunk in chosen)

    ranges = {(name, "partition"): ValueRange(str(value), str(value)) for name, value in partitions.items()}
    for chunk in chunks:
        its = chunk.statistics
        # The single values of any column differ.
        if its is not None and its.has_min_max and its.num_values > 1 and _has_raw_order(its):
            is_number = chunk.physical_type in ("INT32", "INT64") and its.logical_type.type in ("NONE", "INT")
            may_be_ids = is_number and its.max_raw - its.min_raw + 1 >= its.num_values
            ranges[chunk.path_in_schema, chunk.physical_type] = ValueRange(its.min_raw, its.max_raw, may_be_ids)

    value_bytes = sum(_decoded_bytes(chunks[leaf], str(metadata.schema.column(leaf).logical_type)) for leaf in leaves)
    has_dictionary = any(chunk.physical_type == "BYTE_ARRAY" and "DICTIONARY" in "".join(chunk.encodings) for chunk in chosen)
    return GroupStatistics(group.num_rows * row_bytes + value_bytes, ranges, has_dictionary)


def string_bytes(table: Any) -> int:
    """Those of all strings in the rows of a table, with each repeat. It is the same with any version of pyarrow."""
    return sum(_string_bytes(chunk) for column in table.columns for chunk in column.chunks)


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


def _has_raw_order(statistics: Any) -> bool:
    """The raw values of unsigned numbers and decimals wrap around, and those of float16 are in no order."""
    return bool(statistics.min_raw <= statistics.max_raw) and str(statistics.logical_type) != "Float16"


def _string_bytes(values: Any) -> int:
    import pyarrow
    import pyarrow.compute

    def lengths(strings: Any) -> Any:
        return pyarrow.compute.binary_length(strings.cast(pyarrow.large_binary()))

    def is_string(kind: Any) -> bool:
        return str(kind).removeprefix("large_") in ("string", "binary")

    if isinstance(values, pyarrow.StructArray):
        return sum(map(_string_bytes, values.flatten()))
    if isinstance(values, (pyarrow.ListArray, pyarrow.LargeListArray, pyarrow.FixedSizeListArray)):
        return _string_bytes(values.values)
    if isinstance(values, pyarrow.DictionaryArray) and is_string(values.type.value_type):
        return lengths(values.dictionary).take(values.indices).sum().as_py() or 0
    return (lengths(values).sum().as_py() or 0) if is_string(values.type) else 0


def _decoded_bytes(chunk: Any, logical_type: str) -> int:
    if object_bytes := next((size for start, size in _OBJECT_BYTES.items() if logical_type.startswith(start)), None):
        return chunk.num_values * object_bytes
    if chunk.physical_type in _VALUE_BYTES:
        return chunk.num_values * _VALUE_BYTES[chunk.physical_type]
    # A dictionary stores a repeated string once, so the smallest and the largest one stand for all.
    its = chunk.statistics
    repeated = its.num_values * (len(its.min_raw) + len(its.max_raw)) // 2 if its is not None and its.has_min_max else 0
    return max(chunk.total_uncompressed_size, repeated) + chunk.num_values * _OTHER_VALUE_BYTES
