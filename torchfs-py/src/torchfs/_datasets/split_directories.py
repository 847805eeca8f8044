"""Refuses a dataset of files with the directories of several splits. The library has the same rule in `split_directories.rs`."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.splits import SplitPair, common_directory, further_words, splits_in

# The search in a directory ends when it has found more entries.
_ENTRIES_MAX = 32
# It enters the subdirectories of the top if there are no more.
_ENTERED_MAX = 8
# Each request divides the unknown rows into so many parts.
_PARTS = 8

# From so many directories without the word of a split on, all are classes.
_CLASSES_MIN = 16
# The same for `train` and `test` alone, which are also ordinary nouns.
_CLASSES_BESIDE_NOUNS_MIN = 3


def refuse_split_directories(files: ListedFiles) -> None:
    for parent, entries in sorted(_upper_entries(files).items()):
        if pair := _split_pair(_directories(entries)):
            held_out, training = pair
            directory = files.prefix + parent
            raise ValueError(
                f"{directory} has several splits, such as {held_out} beside {training}. "
                f"Join those that you want with concat_dataset, or name the directory of one, such as {directory}{training}"
            )


def _split_pair(names: list[str]) -> SplitPair | None:
    """The further words are equal for `train-clean-100` and `dev-clean`, and differ for `train station` and `test tube`."""
    last_splits = {name: splits[-1] for name in names if (splits := splits_in(name))}
    others = len(names) - len(last_splits)
    are_nouns = all(name.lower() in ("train", "test") for name in last_splits)
    if others >= (_CLASSES_BESIDE_NOUNS_MIN if are_nouns else _CLASSES_MIN):
        return None

    training = {further_words(name): name for name, split in reversed(last_splits.items()) if split == "train"}
    for name, split in last_splits.items():
        if split != "train" and (other := training.get(further_words(name))):
            return name, other
    return None


def _upper_entries(files: ListedFiles) -> dict[str, set[str]]:
    """The entries of the lowest directory that has all files, and of its subdirectories. A directory ends with a slash.

    The files are sorted, so it searches between the known ones. That takes a few requests to an index, and no listing.
    """
    rows = [0, len(files) - 1]
    paths = dict(zip(rows, files.names(rows)))
    top = common_directory(paths[0], paths[rows[1]])
    entries: dict[str, set[str]] = {}
    while True:
        for row in rows:
            name, slash, rest = paths[row][len(top) :].partition("/")
            entries.setdefault(top, set()).add(name + slash)
            if slash:
                entries.setdefault(f"{top}{name}/", set()).add("".join(rest.partition("/")[:2]))
        entered = entries if len(_directories(entries[top])) <= _ENTERED_MAX else {top: entries[top]}

        rows = []
        for start, end in pairwise(sorted(paths)):
            found = entered.get(common_directory(paths[start], paths[end]))
            if found and len(found) <= _ENTRIES_MAX:
                rows += range(start, end, -((start - end) // _PARTS))[1:]
        if not rows:
            return entered
        paths.update(zip(rows, files.names(rows)))


def _directories(entries: Iterable[str]) -> list[str]:
    return sorted(entry[:-1] for entry in entries if entry.endswith("/"))
