"""Warns if a directory stands for files that are no training samples: other splits, or replaced files of a table."""

from __future__ import annotations

import os
import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

from torchfs.notices import warn

_SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
_SPLITS |= dict.fromkeys(("validation", "valid", "val", "dev", "eval"), "validation")
_WORD = re.compile(rf"(?<![a-z])(?:{'|'.join(_SPLITS)})(?![a-z])")

_TABLE_LOGS = {
    "Delta Lake": re.compile(r"(^|/)_delta_log/"),
    "Iceberg": re.compile(r"(^|/)metadata/[^/]*\.metadata\.json(\.gz)?$"),
    "Hudi": re.compile(r"(^|/)\.hoodie/"),
}


def warn_of_splits(named: Iterable[str], files: Iterable[str]) -> None:
    """`files` are those of an index. Only the directories in `named` count, because a pattern or a file is a choice."""
    paths = sorted(files)
    for directory in dict.fromkeys(os.path.join(each, "") for each in named):
        # "0" follows the slash.
        below = paths[bisect_left(paths, directory) : bisect_left(paths, f"{directory[:-1]}0")]
        examples = {_split_of(path[len(directory) :]): path for path in reversed(below)}
        split = next((each for each in ("validation", "test") if each in examples), None)
        # The program has chosen a split, and the word is a part of a name such as "python-dev".
        is_chosen = os.path.basename(directory[:-1]).lower() in _SPLITS and "train" not in examples
        if split and len(examples) > 1 and not is_chosen:
            held_out = examples.pop(split)
            warn(
                f"the index of {directory} has {split} files such as {held_out} beside others such as "
                f"{examples.get('train') or min(examples.values())}. "
                "To choose a split, name its directory, or its files with a pattern such as *train*"
            )


def warn_of_split_directories(root: str, has_directory: Callable[[str], object]) -> None:
    """For a dataset of files, which has too many names to look at, and words such as "test tube" among its classes."""
    if has_directory("train"):
        held_out = (name for name, split in _SPLITS.items() if split != "train")
        if name := next(filter(has_directory, held_out), None):
            warn(f"the dataset of {root} has the splits train and {name}: to choose one, name its directory")


def has_files_below(files: Sequence[str], root: str, name: str) -> bool:
    """`files` are sorted. It looks at few of them, so a dataset with an index needs neither a listing nor metadata."""
    directory = os.path.join(root, name, "")
    at = bisect_left(files, directory)
    return at < len(files) and files[at].startswith(directory)


def warn_of_table_log(directory: str, others: Iterable[str]) -> None:
    """`others` are the relative paths of the files that are not Parquet."""
    for path in others:
        if kind := next((kind for kind, log in _TABLE_LOGS.items() if log.search(path)), None):
            warn(
                f"{directory} has a table of {kind}, whose log ({path}) TorchFS does not read. So the index also takes files "
                "that the table has replaced or deleted: pass the list of its current files"
            )
            return


def _split_of(path: str) -> str | None:
    words = _WORD.findall(path.lower())
    return _SPLITS[words[-1]] if words else None
