"""Inspecting a dataset has no side effects, and a hint that cannot help ends no job."""

import sys
import tracemalloc
from functools import cached_property, lru_cache

import pytest
import torch
from torch.utils.data import ChainDataset, ConcatDataset, DataLoader, Subset

# isort: split
import datasets
import pandas
import pyarrow
import webdataset
from test_announce import told  # noqa: F401
from test_guessed_paths import COUNT, Private, Wrapper, entries_of, flat, root  # noqa: F401
from test_sample_paths import Numbers, announced

import torchfs
from torchfs import ResumableSampler, ScheduledSampler, announce, announce_order

# ruff: noqa: F811
pytestmark = pytest.mark.usefixtures("told")
WINDOW = {"window": 64, "sample_bytes": 1}


def forbidden(*_):
    pytest.fail("code of the dataset ran")


@pytest.mark.parametrize("kind", [property, cached_property, "__getattr__"])
@pytest.mark.parametrize("wrap", [lambda it: it, Wrapper, lambda it: ConcatDataset([Subset(it, range(COUNT))])])
def test_no_lazy_attribute_runs(kind, wrap, root, mount):
    names = ("dataset", "datasets", "indices", "cumulative_sizes", "paths", "samples", "imgs", "root", "records")
    members = {name: kind(forbidden) for name in names} if callable(kind) else {kind: forbidden, "__getitems__": None}
    dataset = wrap(type("Lazy", (Private,), members)(root))
    sampler = ResumableSampler(dataset, window="1MiB")
    sampler.load_state_dict(sampler.state_dict())
    assert flat(announce(DataLoader(dataset, 4, sampler=sampler, collate_fn=list))) == announced(mount)


def retried(function):
    return lambda *arguments: function(*arguments)


@pytest.mark.parametrize("decorate", [retried, lru_cache])
def test_a_wrapper_with_a_decorated_getitem_refuses_other_samples(decorate, root):
    kind = type("Decorated", (), {**vars(Wrapper), "__getitem__": decorate(Wrapper.__getitem__)})
    first, same, other = (ResumableSampler(kind(Subset(Private(root), [0, last]))) for last in (1, 1, 2))
    same.load_state_dict(first.state_dict())
    with pytest.raises(ValueError, match="other samples"):
        other.load_state_dict(first.state_dict())


def test_a_helper_that_opens_its_file_for_its_length_is_not_measured(root):
    class Labels(Numbers):
        def __len__(self):
            self.handle = forbidden()
            return COUNT

    class Labelled(Private):
        labels = Wrapper(Labels())

        def __getitem__(self, index):
            return self._files[index], self.labels[index]

    announce(DataLoader(Labelled(root)), strict=True)


TABLES = {
    "datasets": lambda texts: datasets.Dataset.from_dict({"text": texts}).shuffle(seed=1),
    "arrow": lambda texts: Wrapper(pyarrow.table({"text": texts})),
    "pandas": lambda texts: Wrapper(pandas.DataFrame({"text": texts}).sample(frac=1, random_state=1)),
    "tensor": lambda texts: Wrapper(torch.arange(1_000_000)),
    "bytes": lambda texts: Numbers(samples=[f"{text}/".encode() for text in texts]),
}


@pytest.mark.parametrize("kind", TABLES)
def test_no_content_is_copied(kind):
    loader = DataLoader(TABLES[kind]([f"{number:8000}" for number in range(1000)]))
    tracemalloc.start()
    try:
        with pytest.warns(RuntimeWarning, match="remove `announce`"):
            announce(loader)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_a_column_of_paths_follows_the_selection_of_its_arrow_dataset(root, mount):
    dataset = datasets.Dataset.from_dict({"file": flat(Private(root))}).shuffle(seed=1).select(range(9))
    assert [row["file"] for row in announce(DataLoader(dataset, None))] == announced(mount)


def test_a_sampler_lists_nothing_of_a_virtual_length(root):
    class Endless(Wrapper):
        def __len__(self):
            return 10**12

        def __getitem__(self, index):
            return self.inner[index % len(self.inner)]

    images, masks = (ResumableSampler(Endless(torchfs.file_dataset(f"{root}/{name}"))) for name in ("images", "masks"))
    with pytest.raises(ValueError, match="other samples"):
        masks.load_state_dict(images.state_dict())


def test_a_state_covers_an_inner_dataset_whose_indices_are_unknown(root):
    class Pairs(Wrapper):
        def __len__(self):
            return len(self.inner) // 2

        def __getitem__(self, index):
            return self.inner[2 * index], self.inner[2 * index + 1]

    images, masks = (ResumableSampler(Pairs(torchfs.file_dataset(f"{root}/{name}"))) for name in ("images", "masks"))
    with pytest.raises(ValueError, match="other samples"):
        masks.load_state_dict(images.state_dict())


class Forwarding(Wrapper):
    def __getattr__(self, name):
        return getattr(self.inner, name)


@pytest.mark.parametrize("options", [{}, WINDOW, {"weights": [1]}], ids=str)
@pytest.mark.parametrize("kind", ["wrapper", "forwarding", "property"])
def test_a_state_from_before_wrappers_were_inspected_keeps_its_order(kind, options, root):
    split = Subset(torchfs.file_dataset(root), range(59, -1, -1))
    paths = torchfs.file_dataset(root).paths
    # The second dataset is what release 0.5 took the first for.
    dataset, equivalent = {
        "wrapper": (Wrapper(split), Numbers()),
        "forwarding": (Forwarding(split), split),
        "property": (type("Computed", (Numbers,), {"paths": property(lambda _: paths)})(), paths),
    }[kind]
    saved = ResumableSampler(equivalent, **options)
    order = iter(saved)
    next(order)
    state = saved.state_dict()
    if "mix" in state:
        state["mix"] = state["mix"].partition(', "absent"')[0] + "}"
    for _ in range(3):
        sampler = ResumableSampler(dataset, **options)
        sampler.load_state_dict(state)
        assert next(iter(sampler)) == next(order)
        state = sampler.state_dict()


def test_a_window_sees_through_a_wrapper(root):
    split = Subset(torchfs.file_dataset(root), range(59, -1, -1))
    assert list(ResumableSampler(Wrapper(split), window="1MiB")) == list(ResumableSampler(split, window="1MiB"))


@pytest.mark.parametrize("calls_again", [False, True])
def test_each_epoch_has_the_present_files(calls_again, root, mount):
    dataset = Private(root)
    loader = announce(DataLoader(dataset, 4, shuffle=True, collate_fn=list))
    for files in (dataset._files, dataset.unused, dataset._files[::-1]):
        dataset._files = files
        assert flat(announce(loader) if calls_again else loader) == entries_of(mount)[-1]


def test_unknown_files_give_one_warning_or_with_strict_an_error():
    loader = DataLoader(Numbers(), None)
    with pytest.warns(RuntimeWarning, match="files of Numbers were not found") as warned:
        assert list(announce(loader)) == list(announce(loader)) == list(range(60))
    assert len(warned) == 1
    for hint in (announce_order, ScheduledSampler):
        with pytest.warns(RuntimeWarning, match="were not found"):
            assert list(hint([2, 1], Numbers())) == [2, 1]
    with pytest.raises(TypeError, match="were not found"):
        announce(loader, strict=True)
    with pytest.raises(TypeError, match="were not found"):
        announce_order([2, 1], Numbers(), strict=True)


def test_strict_raises_for_local_files_streams_and_samplers(root):
    class Running:
        def __init__(self):
            self.indices = iter(range(COUNT))

        def __iter__(self):
            yield from self.indices

    with pytest.raises(ValueError, match="not on a TorchFS mount"):
        announce(DataLoader([__file__]), strict=True)
    with pytest.raises(ValueError, match="is iterable"):
        announce(DataLoader(ChainDataset([])), strict=True)
    with pytest.raises(RuntimeError, match="cannot be announced"):
        list(announce(DataLoader(Private(root), sampler=Running()), strict=True))


def test_other_versions_of_webdataset_are_announced_or_give_a_warning(root, mount, monkeypatch):
    def shards_without(module, name):
        monkeypatch.delattr(module, name)
        monkeypatch.setitem(sys.modules, "torchfs._orders.webdataset_shards", None)
        del sys.modules["torchfs._orders.webdataset_shards"]
        pipeline = webdataset.DataPipeline(webdataset.SimpleShardList(flat(Private(root))))
        return [shard["url"] for shard in announce(DataLoader(pipeline, None))]

    monkeypatch.setattr(torchfs._orders, "webdataset_shards", None, raising=False)
    assert shards_without(webdataset.cache, "StreamingOpen") == announced(mount)
    with pytest.warns(RuntimeWarning, match="this version of webdataset"):
        assert len(shards_without(webdataset.filters, "_shuffle")) == COUNT
