"""Datasets keep their names in arrays, their public lists work as lists, and their orders by URL consist of indices."""

import copy
import json
import os
import pickle
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import torchvision
from agents import kill
from conftest import make_files
from programs import run_ranks
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, Subset
from urls import orders_named, sent_requests

import torchfs
from torchfs._client.handles import put
from torchfs._datasets.fingerprints import fingerprint
from torchfs._datasets.inspection import inspect_dataset
from torchfs._orders.samples import SampleFiles
from torchfs.files import name_files

NOT_UTF8 = os.fsdecode(b"\xff")
# Bytes, strings, and directories before names: each sorts these in another way.
NAMES = [
    "a/2.png", "a/10.PNG", "a/x/1.png", "a/x.y/1.png", "a/x/z/1.png", "a/z.png", "a.b/1.png", "a0/1.png", "a/notes.txt",
    f"c/{NOT_UTF8}.png", "c/\U0001f600.png", "c/line\nbreak.png", '{d/"1".png', "loose.png",
    "a/._2.png", "__MACOSX/a/1.png", "c/.DS_Store",
]
LISTS = {"paths", "samples", "imgs", "targets"}


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    return write(tmp_path_factory.mktemp("listed"))


@pytest.fixture(scope="module")
def url(agent):
    return upload(agent, "/listed", NAMES)


@pytest.fixture(params=["url", "local"])
def root(request):
    return request.getfixturevalue(request.param)


def write(folder):
    for name in NAMES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(os.fsencode(name))
    return str(folder)


def upload(agent, directory, names):
    assert not any(put(agent, [(f"{directory}/{name}", os.fsencode(name)) for name in names]))
    return f"torchfs://{directory}"


def content(path):
    return Path(path).read_bytes()


def images(root, **options):
    return torchfs.ImageFolder(root, loader=content, **options)


def samples_of(loader):
    return [sample for batch in loader for sample in batch]


@pytest.mark.parametrize("make", [torchfs.file_dataset, images])
def test_no_object_is_made_for_a_file(make, mount):
    for number in range(3000):
        Path(mount.point, f"many/{number % 3}").mkdir(parents=True, exist_ok=True)
        Path(mount.point, f"many/{number % 3}/{number}.png").touch()

    def use(folder):
        dataset = make(folder)
        part = Subset(dataset, range(0, len(dataset), 2))
        loader = torchfs.announce(DataLoader(part, 4, sampler=torchfs.ResumableSampler(part), collate_fn=list), mount=mount)
        next(iter(loader))
        return dataset, pickle.loads(pickle.dumps(dataset)), loader

    use(f"{mount.point}/many")
    before = sys.getallocatedblocks()
    dataset, spawned, _loader = use(f"{mount.point}/many")
    assert sys.getallocatedblocks() - before < 1500
    assert len(spawned) == 3000 and repr(dataset) and LISTS.isdisjoint(vars(dataset))


def test_paths_are_a_list_that_counts_from_its_first_use(root):
    dataset = torchfs.file_dataset(root, suffixes=".PNG")
    wanted = sorted((name for name in NAMES[:14] if name != "a/notes.txt"), key=os.fsencode)
    assert list(dataset) == list(map(os.fsencode, wanted)) and dataset[-1] == dataset[torch.tensor(12)]
    identity, other = fingerprint(inspect_dataset(dataset)), copy.copy(dataset)
    assert "paths" not in vars(dataset)

    assert type(dataset.paths) is list and json.loads(json.dumps(dataset.paths)) == [f"{root}/{name}" for name in wanted]
    assert fingerprint(inspect_dataset(dataset)) == identity
    dataset.paths.reverse()
    del dataset.paths[2:]
    assert list(pickle.loads(pickle.dumps(dataset))) == dataset.__getitems__([0, 1]) == [other[-1], other[-2]]
    other.paths = dataset.paths + dataset.paths[:1]
    assert len(other) == 3 and other[2] == dataset[0]


def test_a_subclass_may_keep_its_paths_elsewhere(local):
    class Halved(torchfs.FileDataset):
        paths = property(lambda self: self.kept, lambda self, paths: setattr(self, "kept", paths[::2]))

    assert list(Halved(local, None, "")) == list(torchfs.file_dataset(local))[::2]


@pytest.mark.parametrize("is_valid_file", [None, lambda path: path.endswith("png")])
def test_the_samples_of_an_image_folder_are_those_of_torchvision(is_valid_file, root, local):
    class Real(torchvision.datasets.ImageFolder):
        def find_classes(self, _):
            return ours.classes, ours.class_to_idx

    ours = images(root, is_valid_file=is_valid_file)
    is_valid_file = is_valid_file or (lambda path: path.lower().endswith("png") and "/._" not in path)
    real = Real(local, loader=content, is_valid_file=is_valid_file)
    assert list(ours) == ours.__getitems__(range(len(ours))) == list(real) and ours[-1] == real[-1]
    assert LISTS.isdisjoint(vars(ours))
    assert ours.targets == real.targets and "samples" not in vars(ours)
    assert ours.imgs is ours.samples and ours.samples == [(path.replace(local, root), target) for path, target in real.samples]


def test_changed_samples_of_an_image_folder_count(root):
    first, second = images(root), images(root)
    plain = list(first)
    del first.imgs[1:]
    assert list(first) == plain[:1] and len(first.targets) == len(plain)
    second.samples = [(path, 7) for path, _ in first.samples]
    assert second.__getitems__([0]) == [(plain[0][0], 7)] and len(second) == 1 and len(second.imgs) == len(plain)


def test_a_subclass_of_an_image_folder_makes_its_samples(root):
    class Reversed(torchfs.ImageFolder):
        def make_dataset(self, *arguments, **options):
            return super().make_dataset(*arguments, **options)[::-1]

    assert list(Reversed(root, loader=content)) == list(images(root))[::-1]


def test_sizes_are_known_by_url(url, local):
    files, pictures = torchfs.file_dataset(url), images(url)
    assert list(files._sizes) == list(map(len, files)) and list(pictures._sizes) == [len(image) for image, _ in pictures]
    files.paths.reverse()
    assert files._sizes is None and torchfs.file_dataset(local)._sizes is None


def test_lines_for_a_mount_are_those_of_the_paths(mount, tmp_path):
    files = torchfs.file_dataset(write(Path(mount.point, "set")))
    (tmp_path / "link").symlink_to(files.root)
    Path(mount.point, "linked").mkdir()
    Path(mount.point, "linked/class").symlink_to("../set/a")
    more, outside = (torchfs.file_dataset(make_files(folder, 2)) for folder in (Path(mount.point, "more"), tmp_path / "outside"))
    for dataset, label in [
        (files, "set"),
        (images(tmp_path / "link"), "set"),
        (images(Path(mount.point, "linked")), "set/a"),
        (Subset(files, torch.tensor([2, 3])), "set/a"),
        (ConcatDataset([Subset(files, [-1, 0]), files]), "set"),
        (ConcatDataset([more, files]), "loader"),
        (ConcatDataset([more, outside]), "more"),
    ]:
        found = SampleFiles(dataset, mount=mount)
        assert list(found.lines) == name_files(dataset, mount) and found.label == label


@pytest.mark.parametrize("context", ["fork", "spawn"])
def test_an_order_consists_of_indices_and_names_every_file(context, url, monkeypatch):
    def loader_of(dataset, **options):
        return DataLoader(dataset, 4, shuffle=True, generator=torch.Generator().manual_seed(1), collate_fn=list, **options)

    whole = ConcatDataset([Subset(torchfs.file_dataset(url), range(1, 14)), torchfs.file_dataset(url, suffixes=".txt")])
    expected, sent = samples_of(loader_of(whole)), sent_requests(monkeypatch)
    loader = loader_of(whole, num_workers=1, multiprocessing_context=context)
    assert sorted(samples_of(torchfs.announce(loader, name=context))) == sorted(expected) and b"c/\xff.png" in expected
    assert [each["op"] for each in sent if each["op"].startswith("announce")] == ["announce_indices"] * 2
    now = orders_named(context)[0]
    assert (now["entries"], now["read"], now["bytes"], now["unknown"]) == (14, 14, sum(map(len, expected)), 0)


def read_as_rank(url):
    dataset = images(url)
    sampler = DistributedSampler(dataset, 2, int(os.environ["RANK"]))
    batches = iter(torchfs.announce(DataLoader(dataset, 2, sampler=sampler, collate_fn=list), name="ranks"))
    first, (order,) = next(batches), orders_named(f"ranks rank {os.environ['RANK']}")
    return first + samples_of(batches), order


def test_two_ranks_announce_their_own_indices(url):
    ranks = run_ranks(partial(read_as_rank, url), 2)
    assert sorted(ranks[0][0] + ranks[1][0]) == sorted(images(url))
    for samples, order in ranks:
        assert (order["entries"], order["bytes"]) == (6, sum(len(image) for image, _ in samples))


def test_after_a_change_of_the_directory_the_paths_are_announced(agent):
    names = [f"{number}.bin" for number in range(1, 9)]
    dataset = torchfs.file_dataset(upload(agent, "/changing", names))
    loader = torchfs.announce(DataLoader(dataset, 4, collate_fn=list), name="changing")
    upload(agent, "/changing", ["0 is new and longer.bin"])
    assert samples_of(loader) == list(map(str.encode, names))
    assert [(each["entries"], each["bytes"]) for each in orders_named("changing")] == [(8, 40)] * 2

    dataset = torchfs.file_dataset("torchfs:///changing")
    agent.remove(["/changing/8.bin"])
    batches = iter(torchfs.announce(DataLoader(dataset, 8, collate_fn=list)))
    with pytest.warns(RuntimeWarning, match="1 of the announced samples match no file"):
        assert len(next(batches)) == 8
    with pytest.raises(FileNotFoundError) as raised:
        next(batches)
    assert raised.value.filename == "torchfs:///changing/8.bin"


def test_a_new_agent_takes_the_indices_of_the_old_listing(agent, url, monkeypatch):
    dataset = torchfs.file_dataset(url)
    batches = iter(torchfs.announce(DataLoader(dataset, 2, collate_fn=list), name="restarted"))
    found = next(batches)
    kill(agent)
    sent = sent_requests(monkeypatch)
    found += next(batches)
    assert orders_named("restarted")[0]["entries"] == len(dataset) - 2
    assert found + samples_of(batches) == list(dataset)
    assert {each["op"] for each in sent if each["op"].startswith("announce")} == {"announce_indices"}
