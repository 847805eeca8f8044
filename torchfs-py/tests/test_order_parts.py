"""Long orders are drawn and announced in parts. The samples stay the same, and the parts add up to them."""

import errno
import gc
import itertools
import random
import sys
import threading

import pytest
import test_same_samples as kinds
import torch
from agents import kill
from conftest import make_files
from test_announce import Positions, read, told  # noqa: F401
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from urls import orders_named, sent_requests

import torchfs
from torchfs import ScheduledSampler, announce
from torchfs._client.handles import put
from torchfs._orders.named_plan import NamedPlan

pytestmark = pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")

PART = 16


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    for name in ("_PART_INDICES", "_PART_LINES", "_PART_RECORDS"):
        monkeypatch.setattr(f"torchfs._orders.samples.{name}", PART)
    monkeypatch.setattr("torchfs._samplers.rehearsal._OWN_SAMPLES_AT_ONCE", PART)
    monkeypatch.setattr("torchfs._samplers.rehearsal._LISTED_MAX", 1)


@pytest.fixture
def growing(monkeypatch):
    """All orders grow as those on an index do: here from 4 samples to `PART`."""
    monkeypatch.setattr("torchfs._datasets.tree.Leaf.is_indexed", lambda _: True)
    monkeypatch.setattr("torchfs._orders.samples._FIRST_PART_INDEXED", 4)
    monkeypatch.setattr("torchfs._orders.samples._PART_INDEXED", PART)


@pytest.fixture(params=["equal", "growing"])
def first_part(request):
    """Returns a function for the samples in the first part, without workers. One that grows has two batches."""
    if request.param == "equal":
        return lambda _: PART
    request.getfixturevalue("growing")
    return lambda batch_size: max(4, 2 * (batch_size or 1))


@pytest.fixture
def data(train):
    return Positions(train)


@pytest.fixture
def epochs(told, mount):  # noqa: F811
    """Returns a function for the order of each epoch, as the mount has put it together."""

    def joined():
        found = {}
        for header, entries in mount.orders:
            assert len(entries) <= PART
            if header.get("continues"):
                assert header["epoch"] == max(found) and "begins" not in header
                found[header["epoch"]] += entries
            elif entries:
                found[header["epoch"]] = entries
        return list(found.values())

    return joined


def seeded():
    return torch.Generator().manual_seed(1)


@pytest.mark.parametrize("batch_size", [None, 4])
@pytest.mark.parametrize("make, is_predictable", [
    (RandomSampler, False),
    (lambda data: RandomSampler(data, generator=seeded()), True),
    (lambda data: RandomSampler(data, True, 4 * PART, seeded()), True),
    (lambda data: SubsetRandomSampler(range(50), seeded()), True),
    (lambda data: WeightedRandomSampler([1.0, 5.0] * 30, 70), False),
    (lambda data: DistributedSampler(range(59), 2, 1), True),
    (torchfs.ResumableSampler, True),
])
def test_the_parts_add_up_to_the_same_samples(make, is_predictable, batch_size, data, epochs, first_part):
    def training(wrap):
        torch.manual_seed(2)
        loader, seen = wrap(DataLoader(data, batch_size, sampler=make(data))), []
        for epoch in range(3):
            getattr(loader.sampler, "set_epoch", int)(epoch)
            seen.append([(torch.as_tensor(batch).view(-1).tolist(), torch.rand(1).item()) for batch in loader])
        return seen

    plain = training(lambda loader: loader)
    assert training(announce) == plain
    assert epochs()[:3] == [[index for batch, _ in epoch for index in batch] for epoch in plain]
    assert [len(order) for order in epochs()[3:]] == [first_part(batch_size)] * is_predictable


@pytest.mark.parametrize("name", kinds.SAMPLERS)
def test_samplers_of_all_kinds_yield_the_same_in_parts(name, data, epochs, first_part):
    plain = kinds.training(kinds.SAMPLERS[name])
    assert kinds.training(lambda: ScheduledSampler(kinds.SAMPLERS[name](), data)) == plain
    assert epochs() == [[step[0] for step in epoch] for epoch in plain]


def test_a_sampler_that_empties_a_list_which_it_has_replaced_yields_the_same(data, epochs):
    def order(own):
        left, own.helper = own.helper, random.sample(range(60), 60)
        while left:
            yield left.pop()

    def make():
        return kinds.with_helper(list(range(60)), order)

    plain = kinds.training(make)
    assert kinds.training(lambda: ScheduledSampler(make(), data)) == plain
    assert epochs() == [[step[0] for step in epoch] for epoch in plain]


def test_the_end_of_an_unfinished_trial_run_is_undone(data, epochs):
    def order(own):
        try:
            yield from range(60)
        finally:
            own.helper += 1

    sampler = kinds.with_helper(0, order)
    next(iter(ScheduledSampler(sampler, data)))
    gc.collect()
    assert sampler.helper == 1 and epochs() == [list(range(PART))]


def test_an_endless_order_stays_half_a_part_ahead(data, epochs):
    samples = iter(ScheduledSampler(RandomSampler(data, True, sys.maxsize), data))
    seen = []
    for sample in itertools.islice(samples, 100):
        seen.append(sample)
        assert PART // 2 - 1 <= len(epochs()[0]) - len(seen) < PART * 3 // 2
    assert epochs()[0][:100] == seen


def test_the_parts_end_when_the_sampler_chooses_otherwise(data, epochs):
    sampler = ScheduledSampler(kinds.with_helper(0, lambda own: (own.helper for _ in range(60))), data)
    with pytest.warns(RuntimeWarning, match="during the epoch"):
        for step, index in enumerate(sampler):
            assert index == (step > PART)
            sampler.helper = int(step >= PART)
    assert epochs() == [[0] * 2 * PART]


def test_a_resumed_loader_announces_the_parts_that_remain(data, epochs, first_part):
    first, second = (StatefulDataLoader(data, 4, sampler=DistributedSampler(data, 1, 0)) for _ in range(2))
    list(itertools.islice(first, 9))
    announce(second).load_state_dict(first.state_dict())
    assert read(second) == epochs()[0] == list(first.sampler)[36:]


def test_a_growing_order_begins_where_a_resumed_loader_reads(data, epochs, mount, growing):
    first, second = (StatefulDataLoader(data, None, sampler=DistributedSampler(data, 1, 0)) for _ in range(2))
    list(itertools.islice(first, 23))
    announce(second).load_state_dict(first.state_dict())
    assert list(second) == epochs()[0] == list(first.sampler)[23:]
    assert [len(entries) for _, entries in mount.orders] == [4, 16, 16, 1, 4]


def test_the_loader_goes_on_while_a_growing_part_is_sent(data, epochs, growing, monkeypatch):
    extend, may_send = NamedPlan.extend, threading.Event()
    monkeypatch.setattr(NamedPlan, "extend", lambda *arguments: may_send.wait(30) and extend(*arguments))
    samples = iter(ScheduledSampler(range(60), data))
    assert list(itertools.islice(samples, 4)) == epochs()[0] == [0, 1, 2, 3]
    may_send.set()
    assert list(samples) == epochs()[0][4:] == list(range(4, 60))


def test_a_growing_part_that_is_refused_ends_the_order_with_a_warning(data, epochs, growing, monkeypatch):
    def refuse(*_):
        raise OSError(errno.E2BIG, "too many entries")

    monkeypatch.setattr(NamedPlan, "extend", refuse)
    with pytest.warns(RuntimeWarning, match="too many entries") as warned:
        assert list(ScheduledSampler(range(60), data)) == list(range(60))
    assert len(warned) == 1 and epochs() == [[0, 1, 2, 3]]


@pytest.fixture(scope="module")
def url(agent):
    assert not any(put(agent, [(f"/parts/{number:02}", bytes([number]) * 2) for number in range(60)]))
    return "torchfs:///parts"


def with_list(dataset):
    assert dataset.paths
    return dataset


DATASETS = {
    "indices": torchfs.file_dataset,
    "paths": lambda url: with_list(torchfs.file_dataset(url)),
    "records": lambda url: torchfs.record_dataset([(f"{url}/{number:02}", 0, 2) for number in range(60)]),
}


def numbers(batch):
    return [content[0] for content in batch]


@pytest.mark.parametrize("trouble", ["none", "killed"])
@pytest.mark.parametrize("kind", DATASETS)
def test_an_agent_always_knows_the_next_batch(kind, trouble, agent, url, monkeypatch):
    sent, name = sent_requests(monkeypatch), f"parts {kind} {trouble}"
    dataset = DATASETS[kind](url)
    loader = announce(DataLoader(dataset, 4, sampler=DistributedSampler(dataset, 1, 0), collate_fn=numbers), name=name)
    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        seen = []
        for batch in loader:
            seen += batch
            if len(seen) < 60:
                assert sum(each["entries"] - each["read"] for each in orders_named(name) if each["epoch"] == epoch) >= 4
            if trouble == "killed" and (epoch, len(seen)) == (0, 28):
                kill(agent)
        assert seen == list(loader.sampler)
        assert [each["entries"] for each in orders_named(name) if each["epoch"] == epoch + 1] == [PART]
    assert sum(each.get("continues", False) for each in sent) == 6
    if trouble == "none":
        assert sum(row["opens"] for row in torchfs.stats(url)["epochs"] if name in str(row["name"])) == 120


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("kind", ["indices", "records"])
def test_an_agent_takes_growing_parts(kind, is_killed, agent, url, growing):
    dataset, name = DATASETS[kind](url), f"growing {kind} {is_killed}"
    loader = announce(DataLoader(dataset, 4, sampler=DistributedSampler(dataset, 1, 0), collate_fn=numbers), name=name)
    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        seen = []
        for batch in loader:
            seen += batch
            if is_killed and (epoch, len(seen)) == (0, 20):
                kill(agent)
        assert seen == list(loader.sampler)
        assert [each["entries"] for each in orders_named(name) if each["epoch"] == epoch + 1] == [8]
    if not is_killed:
        assert sum(row["opens"] for row in torchfs.stats(url)["epochs"] if name in str(row["name"])) == 120


def test_a_mount_takes_the_parts(cluster, tmp_path):
    cluster.put(make_files(tmp_path / "parts-on-mount", 60))
    with cluster.mount() as point:
        dataset = torchfs.file_dataset(f"{point}/parts-on-mount")
        loader = announce(DataLoader(dataset, 4, shuffle=True, collate_fn=len), name="mounted")
        assert sum(loader) == 60
        assert sum(each["entries"] for each in torchfs.find_mount(point).announced()["epochs"]) == 60
        assert [row["opens"] for row in torchfs.stats(point)["epochs"] if "mounted" in str(row["name"])] == [60]
        del loader


class ShuffleCounter(TorchFunctionMode):
    shuffles = 0

    def __torch_function__(self, function, _, arguments=(), keywords=None):
        self.shuffles += function is torch.randperm
        return function(*arguments, **keywords or {})


@pytest.mark.parametrize("batch_size", [None, 4])
@pytest.mark.parametrize("make", [RandomSampler, lambda data: DistributedSampler(data, 2, 1)])
def test_the_first_batch_waits_for_one_shuffle(make, batch_size, data, epochs):
    loader = announce(DataLoader(data, batch_size, sampler=make(data)))
    with ShuffleCounter() as counter:
        next(iter(loader))
    assert (counter.shuffles, len(epochs())) == (1, 1)
