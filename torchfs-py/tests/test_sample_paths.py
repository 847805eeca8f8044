"""The shapes in which programs have the files of their samples."""

import os
from pathlib import Path
from types import SimpleNamespace

import numpy
import pandas
import pyarrow
import pytest
from conftest import make_files
from test_announce import Positions, read, told  # noqa: F401
from torch.utils.data import ConcatDataset, DataLoader, Subset

from torchfs import announce

pytestmark = pytest.mark.usefixtures("told")


class Numbers:
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __len__(self):
        return 60

    def __getitem__(self, index):
        return index


@pytest.fixture
def images(train):
    return Positions(train).paths


@pytest.fixture
def masks(mount):
    return Positions(make_files(Path(mount.point, "masks"), 60)).paths


def announced(mount):
    return [f"{mount.point}/{line}" for line in mount.texts[0].splitlines()[1:]]


def shuffled(dataset, **arguments):
    return read(announce(DataLoader(dataset, 4, shuffle=True), **arguments))


def filtered_column(paths):
    return pandas.Series(paths, index=range(120, 0, -2))


@pytest.mark.parametrize("shape", [numpy.array, filtered_column, pyarrow.array])
@pytest.mark.parametrize("is_attribute", [False, True])
def test_paths_may_be_a_column(shape, is_attribute, images, mount):
    seen = shuffled(Numbers(paths=shape(images))) if is_attribute else shuffled(Numbers(), paths=shape(images))
    assert announced(mount) == [images[index] for index in seen]


@pytest.mark.parametrize("given", ["function", "whole", "between", "own"])
def test_paths_may_be_those_before_a_split(given, images, mount):
    paths = {"function": images.__getitem__, "whole": images, "between": images[20:], "own": images[20::2]}[given]
    seen = shuffled(Subset(Subset(Numbers(), range(20, 60)), range(0, 40, 2)), paths=paths)
    assert len(seen) == 20 and announced(mount) == [images[index] for index in seen]


@pytest.mark.parametrize("is_attribute", [False, True])
def test_names_are_below_the_root_of_their_dataset(is_attribute, images, train, mount):
    names = [os.path.relpath(path, train) for path in images]
    dataset = Subset(Numbers(root=Path(train), paths=names if is_attribute else None), range(30))
    seen = shuffled(dataset, paths=None if is_attribute else names)
    assert announced(mount) == [images[index] for index in seen]


def test_relative_paths_that_include_the_root_stay(images, mount, monkeypatch):
    monkeypatch.chdir(mount.point)
    seen = shuffled(Numbers(root="train", samples=[(os.path.relpath(path), "a cat") for path in images]))
    assert announced(mount) == [images[index] for index in seen]


def test_each_file_of_a_sample_is_announced_and_no_label(images, masks, mount, monkeypatch):
    monkeypatch.chdir(mount.point)
    seen = shuffled(Numbers(samples=[(image, "a cat", Path(mask), 3) for image, mask in zip(images, masks)]))
    assert announced(mount) == [path for index in seen for path in (images[index], masks[index])]
    assert mount.orders[0][0]["batch_size"] == 8


def test_samples_may_differ_in_their_number_of_files(images, mount):
    frames = [images[index : index + index % 3] for index in range(60)]
    seen = shuffled(Numbers(), paths=frames)
    assert announced(mount) == [path for index in seen for path in frames[index]]


def test_pairs_may_be_concatenated_with_single_files(images, masks, train, mount):
    pairs = Numbers(paths=[(images[0], None), *zip(images[1:], masks[1:])])
    read(announce(DataLoader(ConcatDataset([Positions(train), Subset(pairs, [5, 0])]), 4)))
    assert announced(mount) == [*images, images[5], masks[5], images[0]]


def test_a_wrapper_is_announced_by_its_loader(images, mount):
    seen = read(announce(SimpleNamespace(loader=DataLoader(Numbers(paths=images), 4, shuffle=True))).loader)
    assert announced(mount) == [images[index] for index in seen]


@pytest.mark.parametrize("paths", [lambda index: index, [[1, 2]] * 60, numpy.zeros(60)])
def test_what_is_no_path_is_refused(paths):
    with pytest.raises(TypeError, match="not by a path"):
        shuffled(Numbers(), paths=paths)
