"""The syntax of patterns, as in the library, also where the program `torchfs` is not installed.

`pattern_vectors.json` of the library tests both.
"""

from __future__ import annotations

import glob
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache

WILDCARD = re.compile(r"[*?[]")

_ALTERNATIVES_MAX = 100_000
_EXPANDED_CHARACTERS_MAX = 16 << 20

# An escaped character, a set with or without negation, or a `[` that begins none.
_SPECIAL = re.compile(r"\\(.)|\[(?:([!^])|(?![!^]))(.[^\]]*)\]|\[", re.DOTALL)
_BRACE_SYNTAX = re.compile(r"\\.|[{,}]", re.DOTALL)
_RANGE = re.compile(r"([0-9]{1,18}\.\.[0-9]{1,18}|[a-z]\.\.[a-z]|[A-Z]\.\.[A-Z])(?:\.\.([0-9]{1,18}))?")


def is_match(pattern: str, name: str) -> bool:
    """For one component of a path. A leading `.` only matches a written one."""
    translated = _for_fnmatch(pattern)
    return fnmatchcase(name, translated) and (name[0] != "." or translated[0] == ".")


@lru_cache(maxsize=256)
def _for_fnmatch(pattern: str) -> str:
    def translated(found: re.Match[str]) -> str:
        escaped, negation, members = found.groups()
        return f"[{'!' if negation else ''}{members}]" if members else glob.escape(escaped or "[")

    return _SPECIAL.sub(translated, pattern)


class PatternIndex:
    """Many patterns. Only those whose rarest literal text a name contains can match it."""

    def __init__(self, patterns: Sequence[str]) -> None:
        # Sets and backslashes count as wildcards, which also holds for the rules of fsspec.
        texts = [set(re.split(r"[*?/]", re.sub(r"(?s)\[.*\]|[\[\\]", "*", pattern))) - {""} for pattern in patterns]
        counts = Counter(text for its in texts for text in its)
        self._numbers: dict[str, list[int]] = {}
        for number, its in enumerate(texts):
            self._numbers.setdefault(min(its, key=counts.__getitem__, default=""), []).append(number)
        self._lengths = set(map(len, self._numbers))

    def candidates(self, name: str) -> list[int]:
        """The positions of the patterns that may match."""
        parts = {name[start : start + length] for length in self._lengths for start in range(len(name) - length + 1)}
        return [number for part in parts for number in self._numbers.get(part, ())]


def split_existing(pattern: str, exists: Callable[[str], bool]) -> tuple[str, str]:
    """The directories that mean themselves, with a final `/`, and the rest. An existing name such as `run[1]` is no pattern."""
    end = 0
    for name in pattern.split("/")[:-1]:
        if re.search(r"[*?[{\\]", name) and not exists(pattern[: end + len(name)]):
            break
        end += len(name) + 1
    return pattern[:end], pattern[end:]


def has_braces(pattern: str) -> bool:
    return _first_group(pattern) is not None


def expand_braces(pattern: str) -> list[str]:
    """What `{a,b}` and `{000..099}` stand for, in the written order. Other braces are literal."""
    done: list[str] = []
    waiting = [pattern]
    characters = 0
    while waiting:
        text = waiting.pop()
        if (group := _first_group(text)) is None:
            done.append(text)
            continue
        start, end, choices = group
        expanded = []
        for choice in choices:
            expanded.append(text[:start] + choice + text[end:])
            characters += len(expanded[-1])
            if len(done) + len(waiting) + len(expanded) > _ALTERNATIVES_MAX or characters > _EXPANDED_CHARACTERS_MAX:
                limits = f"{_ALTERNATIVES_MAX:,} paths or {_EXPANDED_CHARACTERS_MAX >> 20} MiB of text"
                raise ValueError(f"the braces of {pattern[:200]} stand for more than {limits}: use * instead")
        waiting += reversed(expanded)
    return done


def _first_group(text: str) -> tuple[int, int, Iterable[str]] | None:
    """The start, end and choices of the leftmost list or range."""
    first: list[int] = []
    # For each open brace, its position and those of its commas.
    opened: list[list[int]] = []
    for found in _BRACE_SYNTAX.finditer(text):
        if found[0] == "{":
            opened.append([found.start()])
        elif found[0] == "," and opened:
            opened[-1].append(found.start())
        elif found[0] == "}" and opened:
            bounds = [*opened.pop(), found.start()]
            is_group = len(bounds) > 2 or _RANGE.fullmatch(text, bounds[0] + 1, bounds[1])
            if is_group and (not first or bounds[0] < first[0]):
                first = bounds
    if not first:
        return None
    parts = [text[start + 1 : end] for start, end in zip(first, first[1:])]
    return first[0], first[-1] + 1, (len(parts) == 1 and _range(parts[0])) or parts


def _range(text: str) -> Iterable[str] | None:
    if (found := _RANGE.fullmatch(text)) is None:
        return None
    ends = found[1].split("..")
    step = int(found[2] or 1) or 1
    first, last = (int(end) if end.isdigit() else ord(end) for end in ends)
    values = range(first, last + 1, step) if first <= last else range(first, last - 1, -step)
    if not ends[0].isdigit():
        return map(chr, values)
    width = max(map(len, ends)) if any(len(end) > 1 and end[0] == "0" for end in ends) else 0
    return (str(value).zfill(width) for value in values)
