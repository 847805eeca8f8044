"""Finds held-out splits among the files of an index, by their names. The library has the same rule in `splits.rs`."""

from __future__ import annotations

import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from torchfs._datasets.common_prefix import common_prefix

_SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
_SPLITS |= dict.fromkeys(("validation", "valid", "val", "dev", "eval"), "validation")
SPLIT_WORD = re.compile(rf"(?<![a-z])({'|'.join(_SPLITS)})(?![a-z])", re.ASCII | re.IGNORECASE)
_HEX_NUMBER = re.compile(r"(?<![a-z0-9])[a-f]*[0-9][a-f0-9]*(?![a-z0-9])", SPLIT_WORD.flags)

# A held-out file, and one of another split.
SplitPair = tuple[str, str]


def has_splits(named: Iterable[str], files: Iterable[str]) -> bool:
    """`files` are those of an index. Only the directories in `named` count, because a pattern or a file is a choice."""
    paths = sorted(files)
    for directory in dict.fromkeys(os.path.join(each, "") for each in named):
        # "0" follows the slash.
        below = paths[bisect_left(paths, directory) : bisect_left(paths, f"{directory[:-1]}0")]
        if below and mixed_splits(directory, [path[len(directory) :] for path in below]):
            return True
    return False


def mixed_splits(directory: str, names: Sequence[str]) -> SplitPair | None:
    """`names` are the sorted paths of the files of an index, relative to their directory."""
    pair = _with_two_words(names) or _with_two_last_words(names)
    if pair or _is_one_split(directory):
        return pair
    return _beside_unnamed(names) or _with_added_word(names)


def training_files(names: Sequence[str]) -> list[str]:
    """Of the sorted files of several splits. Empty if a name leaves a doubt, like `test/train.json` or `trainval.json`."""
    top = len(common_directory(names[0], names[-1]))
    training, held_out, unnamed = [], [], []
    for name in names:
        splits = splits_in(name[top:])
        if not splits:
            unnamed.append(name)
        elif "train" not in splits:
            held_out.append(name)
        elif len(set(splits)) == 1:
            training.append(name)
        else:
            return []
    if training:
        return [] if unnamed else training

    # Beside `books.jsonl`, `python-dev.jsonl` may be a topic.
    known = {word for name in unnamed for word in further_words(name)}
    return unnamed if all(known.issuperset(further_words(name)) for name in held_out) else []


def splits_in(path: str) -> list[str]:
    return [split_of(word) for word in SPLIT_WORD.finditer(path)]


def split_of(word: re.Match[str]) -> str:
    return _SPLITS[word[0].lower()]


def further_words(path: str) -> tuple[str, ...]:
    """Those that are neither a split nor a part of a number such as `0-of-8-c7f3`, in lower case."""
    words = map(str.lower, re.findall(r"[a-zA-Z]+", _HEX_NUMBER.sub("", path)))
    return tuple(word for word in words if word != "of" and word not in _SPLITS)


def common_directory(one: str, other: str) -> str:
    """With its final slash."""
    start = common_prefix([one, other])
    return start[: start.rfind("/") + 1]


def _with_two_words(names: Sequence[str]) -> SplitPair | None:
    """Paths that are equal up to the words of two splits, like `c4-train.0.json` and `c4-validation.0.json`."""
    first_by_start: dict[str, tuple[str, str]] = {}
    for name in names:
        for word in SPLIT_WORD.finditer(name):
            split, other = first_by_start.setdefault(name[: word.start()], (split_of(word), name))
            if split != split_of(word):
                return (name, other) if split == "train" else (other, name)
    return None


def _with_two_last_words(names: Sequence[str]) -> SplitPair | None:
    """Like `alpaca_test.jsonl` beside `chat_train.jsonl`."""
    top = len(common_directory(names[0], names[-1]))
    last_splits = {name: splits[-1] for name in names if (splits := splits_in(name[top:]))}
    held_out = next((name for name, split in last_splits.items() if split != "train"), None)
    training = next((name for name, split in last_splits.items() if split == "train"), None)
    return (held_out, training) if held_out and training else None


def _beside_unnamed(names: Sequence[str]) -> SplitPair | None:
    """Like `val.jsonl` beside any file, or `web_val.jsonl` beside `web.jsonl`. But `python-dev.jsonl` may be a topic."""
    held_out: dict[tuple[str, str], str] = {}
    for name in names:
        word = next(filter(_ends_its_name, SPLIT_WORD.finditer(name)), None)
        if word and split_of(word) != "train":
            stem = name[: word.start()].rstrip("-_.= ")
            held_out.setdefault(("" if stem.endswith("/") else stem, split_of(word)), name)

    for (stem, split), name in held_out.items():
        at = bisect_left(names, stem)
        while at < len(names) and names[at].startswith(stem):
            if split not in splits_in(names[at]):
                return name, names[at]
            at += 1
    return None


def _with_added_word(names: Sequence[str]) -> SplitPair | None:
    """Like `val_shard_0.jsonl` beside `shard_7.jsonl`."""
    top = len(common_directory(names[0], names[-1]))
    held_out = {further_words(name): name for name in names if set(splits_in(name[top:])) - {"train"}}
    for name in names if held_out else ():
        if not splits_in(name[top:]) and (found := held_out.get(further_words(name))):
            return found, name
    return None


def _is_one_split(directory: str) -> bool:
    word = SPLIT_WORD.match(os.path.basename(directory.rstrip("/")).partition("@")[0])
    return word is not None and _ends_its_name(word)


def _ends_its_name(word: re.Match[str]) -> bool:
    """Whether only numbers and extensions follow it in its name."""
    rest = re.split(r"[./]", word.string[word.end() :])[0]
    return not further_words(rest) and not splits_in(rest)
