"""Tells `.json` files with a value on each line from those that are one value, such as settings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from torchfs._client.agent import Agent
from torchfs._datasets.file_starts import starts_of

# A longer start is read only of the files whose first line has not ended.
_PROBE_BYTES = (4 << 10, 64 << 10, 1 << 20, 16 << 20)
_BYTES_AT_ONCE = 32 << 20


def has_json_lines(agent: Agent, file: str) -> bool:
    """Whether the first line is a whole value, and more follows."""
    return any(has_more for _, _, has_more in _first_values(agent, [file]))


def with_object_lines(agent: Agent, files: Sequence[str]) -> set[str]:
    """Those that have an object on each line. One with a single line must be numbered like one with several."""
    objects = {file: has_more for file, value, has_more in _first_values(agent, files) if isinstance(value, dict)}
    series = {_without_numbers(file) for file, has_more in objects.items() if has_more}
    return {file for file in objects if _without_numbers(file) in series}


def _without_numbers(file: str) -> str:
    return re.sub(r"[0-9]+", "0", file)


def _first_values(agent: Agent, files: Sequence[str]) -> Iterator[tuple[str, Any, bool]]:
    """Each file whose first line is JSON, with its value, and whether more follows."""
    for length in _PROBE_BYTES:
        unfinished = []
        step = _BYTES_AT_ONCE // length
        for at in range(0, len(files), step):
            for file, start in starts_of(agent, files[at : at + step], length).items():
                first, _, rest = start.decode("utf-8-sig", "replace").strip().partition("\n")
                if not rest and len(start) == length:
                    unfinished += [file] if first[:1] in "{" else []
                    continue
                try:
                    value = json.loads(first)
                except (RecursionError, ValueError):
                    continue
                yield file, value, bool(rest)
        files = unfinished
