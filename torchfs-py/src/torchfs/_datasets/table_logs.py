"""Refuses the directory of a table format. Only its log tells which files the table has replaced or deleted."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

_LOGS = {
    "Delta Lake": re.compile(r"(^|/)_delta_log/"),
    "Iceberg": re.compile(r"(^|/)metadata/[^/]*\.metadata\.json(\.gz)?$"),
    "Hudi": re.compile(r"(^|/)\.hoodie/"),
}
_LOG_PATTERNS = ("_delta_log/*.json", "metadata/*.metadata.json*", ".hoodie/hoodie.properties")


def refuse_table(directory: str, others: Iterable[str], matches: Callable[[str], list[str]]) -> None:
    """`others` are the relative paths of the files that are not Parquet. `matches` gives the files of a pattern."""
    # The log is also above a partition, and beside the `data` of Iceberg.
    table = re.sub(r"(/data)?(/[^/]*=[^/]*)*$", "", directory, count=1)
    above = [] if table == directory else [log for pattern in _LOG_PATTERNS for log in matches(f"{table}/{pattern}")[:1]]
    for path in (*above, *others):
        if kind := next((kind for kind, log in _LOGS.items() if log.search(path)), None):
            raise ValueError(
                f"{directory} has files of a table of {kind}, whose log ({path}) TorchFS does not read. "
                "Pass the list of the table's current files, without those that it has replaced or deleted"
            )
