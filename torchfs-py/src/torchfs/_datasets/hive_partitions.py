"""Hive partition columns: a directory such as `lang=en` gives all rows below it a value."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import unquote

_NULL = "__HIVE_DEFAULT_PARTITION__"


def partitions_of(file: str) -> dict[str, str | None]:
    parts = (directory.partition("=") for directory in file.split("/")[:-1])
    return {unquote(name): None if value == _NULL else unquote(value) for name, sign, value in parts if name and sign}


def partition_type(name: str, files: Iterable[str]) -> Any:
    """As pyarrow infers it: int32 if that holds the values of all files, and otherwise a string."""
    import pyarrow

    values = {partitions_of(file).get(name) for file in files}
    are_numbers = all(re.fullmatch(r"-?[0-9]+", each) and -(2**31) <= int(each) < 2**31 for each in values if each is not None)
    return pyarrow.int32() if are_numbers else pyarrow.string()
