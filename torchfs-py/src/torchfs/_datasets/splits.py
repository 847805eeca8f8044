"""Finds held-out splits beside other samples, by their names. The library has the same rule in `splits.rs`."""

from __future__ import annotations

import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

_SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
_SPLITS |= dict.fromkeys(("validation", "valid", "val", "dev", "eval"), "validation")
_WORD = re.compile(rf"(?<![a-z])({'|'.join(_SPLITS)})(?![a-z])", re.ASCII | re.IGNORECASE)
# Only numbers, "of" and extensions follow it in its name.
_LAST_WORD = re.compile(rf"{_WORD.pattern}(?=(?:[^a-z./]|of(?![a-z]))*(?:[./]|\Z))", _WORD.flags)

# A dataset of files looks at so many entries for each beginning of a name.
_ENTRIES_MAX = 16
_TRAINING_STARTS = ("train", "Train")
_HELD_OUT_STARTS = ("val", "test", "dev", "eval", "Val", "Test", "Dev", "Eval")


class MixedSplits(NamedTuple):
    held_out: str
    other: str
    # It matches one split, which is that for training if any file has this word.
    pattern: str


def refuse_splits(named: Iterable[str], files: Iterable[str]) -> None:
    """`files` are those of an index. Only the directories in `named` count, because a pattern or a file is a choice."""
    paths = sorted(files)
    for directory in dict.fromkeys(os.path.join(each, "") for each in named):
        # "0" follows the slash.
        below = paths[bisect_left(paths, directory) : bisect_left(paths, f"{directory[:-1]}0")]
        if found := mixed_splits(directory, [path[len(directory) :] for path in below]):
            raise ValueError(
                f"{directory} has several splits, such as {found.held_out} beside {found.other}. "
                f"Choose your files with a list, or with a pattern such as {directory}{found.pattern}"
            )


def mixed_splits(directory: str, names: Sequence[str]) -> MixedSplits | None:
    """`names` are the sorted paths of the files of an index, relative to their directory."""
    pair = _with_two_words(names) or (None if _is_one_split(directory) else _beside_unnamed(names))
    return pair and MixedSplits(*pair, _pattern(names, pair[1]))


def refuse_split_directories(files: Sequence[str], root: str) -> None:
    """For a dataset of files, which are sorted. It looks at few of them, so one with an index needs no listing."""
    first = files[0]
    last = files[len(files) - 1]
    top = os.path.commonprefix([first, last]).rpartition("/")[0] + "/"
    if any(map(_is_one_split, (root, *top[len(root) :].split("/")))):
        return

    def directories(starts: tuple[str, ...]) -> Iterator[str]:
        possible = (top + start for start in starts if first[: len(top + start)] <= top + start <= last)
        return (name for start in possible for name in _split_directories(files, top, start))

    training = {_further_words(name): name for name in directories(_TRAINING_STARTS)}
    for held_out in directories(_HELD_OUT_STARTS) if training else ():
        if other := training.get(_further_words(held_out)):
            raise ValueError(
                f"{top} has several splits, such as {held_out} beside {other}. "
                f"Join those that you want with concat_dataset, or name the directory of one, such as {top}{other}"
            )


def _with_two_words(names: Sequence[str]) -> tuple[str, str] | None:
    """Paths that are equal up to the words of two splits, like `c4-train.0.json` and `c4-validation.0.json`."""
    first_by_start: dict[str, tuple[str, str]] = {}
    for name in names:
        for word in _WORD.finditer(name):
            split, other = first_by_start.setdefault(name[: word.start()], (_split_of(word), name))
            if split != _split_of(word):
                return (name, other) if split == "train" else (other, name)
    return None


def _beside_unnamed(names: Sequence[str]) -> tuple[str, str] | None:
    """Like `val.jsonl` beside any file, or `web_val.jsonl` beside `web.jsonl`. But `python-dev.jsonl` may be a topic."""
    held_out: dict[tuple[str, str], str] = {}
    for name in names:
        if (word := _LAST_WORD.search(name)) and _split_of(word) != "train":
            stem = name[: word.start()].rstrip("-_.= ")
            held_out.setdefault(("" if stem.endswith("/") else stem, _split_of(word)), name)

    for (stem, split), name in held_out.items():
        at = bisect_left(names, stem)
        while at < len(names) and names[at].startswith(stem):
            if split not in map(_split_of, _WORD.finditer(names[at])):
                return name, names[at]
            at += 1
    return None


def _pattern(names: Sequence[str], other: str) -> str:
    for name in names:
        words = list(_WORD.finditer(name))
        if words and _split_of(word := words[-1]) == "train":
            before = name[: word.start()][-1:]
            start = "" if before in ("", "/") else f"*{before}" if before in "-_.=" else "*"
            below = "/**/*" if "/" in name[word.end() :] else ""
            return f"**/{start}{word[0]}*{below}{os.path.splitext(name)[1]}"
    return re.sub(r"[0-9]+", "[0-9]*", re.sub(r"[*?[{\\]", "?", other))


def _split_directories(files: Sequence[str], top: str, start: str) -> Iterator[str]:
    """The directories in `top` that begin with the word of a split, and whose paths begin with `start`."""
    return (name[:-1] for name in islice(_entries(files, top, start), _ENTRIES_MAX) if name.endswith("/") and _WORD.match(name))


def _entries(files: Sequence[str], top: str, start: str) -> Iterator[str]:
    """The name of a directory ends with a slash."""
    at = bisect_left(files, start)
    while at < len(files) and (path := files[at]).startswith(start):
        name, slash, _ = path[len(top) :].partition("/")
        yield name + slash
        at = bisect_left(files, f"{top}{name}0", at) if slash else at + 1


def _further_words(name: str) -> tuple[str, ...]:
    """They are equal for `train-clean-100` and `dev-clean`, and differ for the classes `train station` and `test tube`."""
    return tuple(re.findall(r"[a-zA-Z]+", name)[1:])


def _is_one_split(directory: str) -> bool:
    return bool(_LAST_WORD.match(os.path.basename(directory.rstrip("/")).partition("@")[0]))


def _split_of(word: re.Match[str]) -> str:
    return _SPLITS[word[0].lower()]
