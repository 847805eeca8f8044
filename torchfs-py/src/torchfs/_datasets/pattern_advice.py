"""Suggests a pattern only if it matches exactly the wanted files. The library has the same rule in `pattern_advice.rs`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence

from torchfs._client.patterns import is_match
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.splits import SPLIT_WORD, mixed_splits, split_of, training_files


def choice_advice(directory: str, chosen: Sequence[str], all_names: Iterable[str]) -> str:
    """How to name the sorted `chosen` files, without held-out ones. `all_names` are the relative paths of all files."""
    wanted = training_files(chosen) if mixed_splits(directory, chosen) else chosen
    unwanted = set(all_names).difference(wanted)
    for pattern in _candidates(wanted) if wanted else ():
        parts = pattern.split("/")
        if all(_matches(parts, name) for name in wanted) and not any(_matches(parts, name) for name in unwanted):
            return f"a list, or with a pattern such as {os.path.join(directory, pattern)}"
    return "a list"


def _candidates(wanted: Sequence[str]) -> Iterator[str]:
    first = wanted[0]
    extension = os.path.splitext(first)[1]
    ending = _without_syntax(extension) if all(name.endswith(extension) for name in wanted) else ""
    yield f"**/*{ending}"

    words = list(SPLIT_WORD.finditer(first))
    if words and split_of(word := words[-1]) == "train":
        before = first[: word.start()][-1:]
        start = "" if before in ("", "/") else f"*{before}" if before in "-_.=" else "*"
        below = "/**/*" if "/" in first[word.end() :] else ""
        yield f"**/{start}{word[0]}*{below}{ending}"
    yield re.sub(r"[0-9]+", "[0-9]*", _without_syntax(first))
    yield f"{_without_syntax(common_prefix([first, wanted[-1]]))}*{ending}"


def _without_syntax(text: str) -> str:
    return re.sub(r"[*[{\\]", "?", text)


def _matches(parts: Sequence[str], path: str) -> bool:
    name, slash, rest = path.partition("/")
    if parts[0] == "**":
        return _matches(parts[1:], path) or (bool(slash) and not name.startswith(".") and _matches(parts, rest))
    if not is_match(parts[0], name):
        return False
    return len(parts) > 1 and _matches(parts[1:], rest) if slash else len(parts) == 1
