"""Datasets and loaders of other programs, which tell no files or have no end."""

import os
import warnings
from itertools import islice
from pathlib import Path

import pandas
import pytest
import torch
from test_announce import told  # noqa: F401
from test_sample_paths import announced
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, DistributedSampler, StackDataset, Subset

from torchfs import announce
from torchfs._orders import announcer

pytestmark = pytest.mark.usefixtures("told")
COUNT = 20
NAMES = [f"{7 * number % COUNT:03}" for number in range(COUNT)]


@pytest.fixture
def root(mount):
    for name in NAMES:
        for path in (f"images/{name}.jpg", f"masks/{name}_mask.png", f"rows/{int(name)}.pt"):
            Path(mount.point, "data", path).parent.mkdir(parents=True, exist_ok=True)
            Path(mount.point, "data", path).write_text(path)
    return f"{mount.point}/data"


class Counted(Dataset):
    """A sample is the list of the files that it would open."""

    def __len__(self):
        return COUNT


class Private(Counted):
    def __init__(self, root):
        self._files = [Path(root, f"images/{name}.jpg") for name in NAMES]
        self.unused = [f"{root}/masks/{name}_mask.png" for name in NAMES]

    def __getitem__(self, index):
        return [str(self._files[index])]


class Stems(Counted):
    def __init__(self, root):
        self.root, self.ids = root, NAMES

    def __getitem__(self, index):
        return [os.path.join(self.root, "images", self.ids[index] + ".jpg"), f"{self.root}/masks/{self.ids[index]}_mask.png"]


class Frame(Counted):
    def __init__(self, root):
        self.folder, self.table = f"{root}/images", pandas.DataFrame({"label": 1, "file": [f"{name}.jpg" for name in NAMES]})

    def __getitem__(self, index):
        return [os.path.join(self.folder, self.table.iloc[index, 1])]


class Annotated(Counted):
    def __init__(self, root):
        self.root, self.ids = Path(root, "images"), list(range(100, 100 + COUNT))
        self.images = {number: {"file_name": f"{name}.jpg"} for number, name in zip(self.ids, NAMES)}

    def path_of(self, number):
        return str(self.root / self.images[number]["file_name"])

    def __getitem__(self, index):
        return [self.path_of(self.ids[index])]


class Numbered(Counted):
    def __init__(self, root):
        self.folder, self.labels = f"{root}/rows", [number % 2 for number in range(COUNT)]

    def __getitem__(self, index):
        return [f"{self.folder}/{index}.pt", self.labels[index]][:1]


class Wrapper(Dataset):
    def __init__(self, inner):
        self.inner = inner

    def __len__(self):
        return len(self.inner)

    def __getitem__(self, index):
        return self.inner[index]


class Fold(Dataset):
    def __init__(self, root):
        self.whole, self.chosen = Private(root), torch.tensor([9, 3, 17, 4])

    def __len__(self):
        return len(self.chosen)

    def __getitem__(self, index):
        return self.whole[self.chosen[index]]


class Reordered(Fold):
    def __init__(self, root):
        self.whole, self.chosen = Private(root), list(map(int, NAMES))


class Repeated(Private):
    def __len__(self):
        return 3 * COUNT

    def __getitem__(self, index):
        return super().__getitem__(index % len(self._files))


class Replacing(Private):
    def __getitem__(self, index):
        image = str(self._files[index])
        return [image, image.replace("/images/", "/masks/").replace(".jpg", "_mask.png")]


class Labelled(Counted):
    def __init__(self, root):
        self.folder, self.table = f"{root}/images", pandas.DataFrame({"id": map(int, NAMES)}).sample(frac=1, random_state=1)

    def __getitem__(self, index):
        return [f"{self.folder}/{self.table.loc[index, 'id']:03d}.jpg"]


def flat(nested):
    return [nested] if isinstance(nested, str) else [path for part in nested for path in flat(part)]


def wrapped_split(root):
    return Wrapper(Subset(Stems(root), range(3, 17)))


def concatenated(root):
    return ConcatDataset([Frame(root), Wrapper(Numbered(root))])


def stacked(root):
    return StackDataset(Private(root), Numbered(root))


CLASSES = [Private, Stems, Frame, Annotated, Numbered, Fold, Reordered, Repeated, Replacing, Labelled]


@pytest.mark.parametrize("make", [*CLASSES, wrapped_split, concatenated, stacked])
def test_the_order_has_the_files_that_the_samples_open(make, root, mount):
    opened = flat(announce(DataLoader(make(root), 4, shuffle=True, collate_fn=list)))
    assert opened and announced(mount) == opened


class Repeater:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from iter(self.sampler)


class EagerLoader(DataLoader):
    """It starts its only iterator at once."""

    def __init__(self, dataset, sampler):
        super().__init__(dataset, batch_sampler=Repeater(BatchSampler(sampler, 4, False)), collate_fn=list)
        self.iterator = super().__iter__()

    def __iter__(self):
        return islice(self.iterator, COUNT // 4)


def entries_of(mount):
    return [[f"{mount.point}/{line}" for line in text.splitlines()[1:]] for text in mount.texts]


@pytest.mark.parametrize("is_early", [True, False])
def test_each_pass_below_a_repeating_sampler_is_announced_and_unchanged(is_early, root, mount):
    def epochs(before, after):
        dataset = before(Private(root))
        sampler = DistributedSampler(dataset, 1, 0)
        loader = after(EagerLoader(dataset, sampler))
        return [sampler.set_epoch(3 * epoch) or flat(loader) for epoch in range(3)]

    def same(value):
        return value

    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        opened = epochs(announce, same) if is_early else epochs(same, announce)
    assert opened == epochs(same, same) and all(each in entries_of(mount) for each in opened)
    assert ["announce(dataset)" in str(each.message) for each in warned] == ([] if is_early else [True])


class Endless:
    def draw(self):
        generator = torch.Generator().manual_seed(1)
        while True:
            yield from torch.randperm(COUNT, generator=generator).tolist()

    def __iter__(self):
        return self.draw()


class Holding(Endless):
    def __init__(self):
        self.indices = self.draw()

    def __iter__(self):
        yield from self.indices


@pytest.mark.parametrize("kind", [Endless, Holding])
def test_a_sampler_without_an_end_is_announced_in_parts(kind, root, mount, monkeypatch):
    monkeypatch.setattr(announcer, "_ENDLESS_PART_SAMPLES", 40)
    plain, loader = (DataLoader(Private(root), 4, sampler=kind(), collate_fn=list) for _ in range(2))
    assert flat(islice(announce(loader), 50)) == flat(islice(plain, 50)) == flat(entries_of(mount))[:200]
    assert max(map(len, entries_of(mount))) == 40
