"""What the refusals of a directory advise, and what they cost."""

import glob
import os
import random
import re
from collections.abc import Sequence

import pytest

import torchfs
from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.split_directories import refuse_split_directories

DIRECTORIES = ("", "", "", "a/", "train/", "test/", ".old/")
TRAINING = ("train", "train-0", "train-1", "web_train")
OTHERS = ("val", "test-0", "train_dev", "trainval", "web", "00", "0a")


def test_a_suggested_pattern_gives_the_training_files(tmp_path):
    suggested = 0
    for seed in range(300):
        draw = random.Random(seed)
        root = tmp_path / str(seed)
        names = {f"{draw.choice(DIRECTORIES)}{draw.choice(TRAINING + OTHERS)}.jsonl" for _ in range(3)} | {"val.jsonl"}
        for name in names:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text("1\n")
        try:
            torchfs.jsonl_records(root)
        except ValueError as error:
            if pattern := str(error).partition("a pattern such as ")[2]:
                wanted = {name for name in names if not re.search(r"\bval|test|dev|old", name)}
                assert {os.path.relpath(path, root) for path in glob.glob(pattern, recursive=True)} == wanted, seed
                suggested += 1
    assert suggested > 20


def test_media_beside_records_take_no_stat(tmp_path, monkeypatch):
    for name in "a.jsonl", "0.jpg", "1.WAV":
        (tmp_path / name).write_text("1\n")
    monkeypatch.setattr(os.path, "getsize", None)
    assert len(torchfs.jsonl_records(tmp_path)) == 1


class ComputedListing:
    """Directories with equally many files. It notes the rows of each request."""

    def __init__(self, directories: Sequence[str], count: int):
        self.directories = sorted(directories)
        self.count = count
        self.requests = []

    def names(self, rows):
        names = [f"{self.directories[row * len(self.directories) // self.count]}/{row:09}" for row in rows]
        self.requests.append(len(names))
        return names


@pytest.mark.parametrize(
    ("directories", "is_refused"),
    [
        ([f"n{number}" for number in range(1000)], False),
        ([f"{kind}/{name}" for kind in "abcd" for name in ("cats", "dogs")], False),
        ([f"{kind}/{name}" for kind in "abcd" for name in ("train", "val")], True),
        ([*(f"train_{number}" for number in range(200)), "val"], True),
    ],
)
def test_the_search_for_splits_takes_few_requests(directories, is_refused):
    listing = ComputedListing(directories, 10**8)
    try:
        refuse_split_directories(ListedFiles("/d/", listing, range(listing.count)))
    except ValueError:
        assert is_refused
    else:
        assert not is_refused
    assert len(listing.requests) <= 11 and sum(listing.requests) < 1500
