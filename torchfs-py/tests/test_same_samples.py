"""TorchFS changes speed, never samples: samplers of all kinds yield the same, and frameworks cannot tell the wrapper."""

import copy
import itertools
import pickle
import random
import types

import numpy
import pandas
import pytest
import torch
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, DistributedSampler, RandomSampler, Sampler, Subset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader import sampler as stateful
from torchdata.stateful_dataloader.stateful import Stateful

import torchfs
from torchfs import ScheduledSampler

pytestmark = pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")

COUNT = 60
module_generator = None
module_epoch = 0


class Own(Sampler):
    """A sampler whose order is `self.order(self)`."""

    passes = 0

    def __init__(self, order):
        self.order = order
        self.generator = numpy.random.default_rng(3)
        self.array, self.tensor, self.buckets = numpy.arange(COUNT), torch.arange(COUNT), {"all": list(range(COUNT))}

    def __iter__(self):
        yield from self.order(self)

    def __len__(self):
        return COUNT


class OwnIterator:
    def __iter__(self):
        self.left = random.sample(range(COUNT), COUNT)
        return self

    def __next__(self):
        if not self.left:
            raise StopIteration
        return self.left.pop()

    def __len__(self):
        return COUNT


def shuffled_in_place(sampler):
    sampler.generator.shuffle(sampler.array)
    random.shuffle(sampler.buckets["all"])
    sampler.tensor.copy_(sampler.tensor[torch.randperm(COUNT)])
    return [sampler.buckets["all"][sampler.tensor[index]] for index in sampler.array]


def counted_in_module(_):
    global module_epoch
    module_epoch += 1
    return numpy.roll(module_generator.permutation(COUNT), module_epoch)


def counted_in_class(_):
    Own.passes += 1
    return numpy.roll(range(COUNT), Own.passes)


def counted_in_closure():
    passes = 0

    def order(_):
        nonlocal passes
        passes += 1
        return numpy.roll(range(COUNT), passes)

    return Own(order)


class Shuffling(Dataset):
    def __init__(self):
        self.indices = list(range(COUNT))

    def reshuffle(self):
        module_generator.shuffle(self.indices)
        return self.indices


def shuffled_by_class(sampler):
    for indices in sampler.helper.by_class.values():
        random.shuffle(indices)
    return itertools.chain(*sampler.helper.by_class.values())


def shuffled_column(sampler):
    sampler.helper["sample"] = numpy.random.permutation(sampler.helper["sample"])
    return sampler.helper["sample"]


def with_helper(helper, order):
    sampler = Own(order)
    sampler.helper = helper
    return sampler


SAMPLERS = {
    "numpy's global generator": lambda: Own(lambda _: numpy.random.permutation(COUNT)),
    "Python's global generator": lambda: Own(lambda _: random.sample(range(COUNT), COUNT)),
    "shuffled in place": lambda: Own(shuffled_in_place),
    "state in the module": lambda: Own(counted_in_module),
    "state in the class": lambda: Own(counted_in_class),
    "state in a closure": counted_in_closure,
    "state in the dataset": lambda: with_helper(
        types.SimpleNamespace(random=random.Random(1)), lambda sampler: sampler.helper.random.sample(range(COUNT), COUNT)
    ),
    "a method of the dataset": lambda: with_helper(
        ConcatDataset([Subset(Shuffling(), [0])]), lambda sampler: sampler.helper.datasets[0].dataset.reshuffle()
    ),
    "lists in a dictionary of the dataset": lambda: with_helper(
        types.SimpleNamespace(by_class={label: list(range(label, COUNT, 3)) for label in range(3)}), shuffled_by_class
    ),
    "state in a helper of a helper": lambda: with_helper(
        types.SimpleNamespace(deep=types.SimpleNamespace(random=random.Random(1))),
        lambda sampler: sampler.helper.deep.random.sample(range(COUNT), COUNT),
    ),
    "a table of pandas": lambda: with_helper(pandas.DataFrame({"sample": range(COUNT)}), shuffled_column),
    "its own iterator": OwnIterator,
}


def training(make):
    """The samples of three epochs, and the random numbers that the model draws between them."""
    global module_generator, module_epoch
    module_generator, module_epoch, Own.passes = numpy.random.RandomState(2), 0, 0
    for seed in (torch.manual_seed, numpy.random.seed, random.seed):
        seed(5)
    sampler = make()
    return [[(int(index), torch.rand(1).item(), numpy.random.rand(), random.random()) for index in sampler] for _ in range(3)]


@pytest.fixture
def data(train):
    return torchfs.file_dataset(train)


@pytest.mark.parametrize("name", SAMPLERS)
def test_samplers_of_all_kinds_yield_the_same_and_are_announced(name, mount, data):
    plain = training(SAMPLERS[name])
    assert training(lambda: ScheduledSampler(SAMPLERS[name](), data, mount=mount)) == plain
    assert list(mount.final().values()) == [[step[0] for step in epoch] for epoch in plain]


@pytest.mark.parametrize("make, warning", [
    (lambda: Own(lambda _: (random.randrange(COUNT) for _ in range(COUNT))), "chooses its samples during the epoch"),
    (lambda: with_helper(itertools.cycle(range(7)), lambda sampler: itertools.islice(sampler.helper, COUNT)), "uses a cycle"),
])
def test_samplers_that_cannot_be_known_ahead_yield_the_same(make, warning, mount, data):
    with pytest.warns(RuntimeWarning, match=warning):
        assert training(lambda: ScheduledSampler(make(), data, mount=mount)) == training(make)


def test_keys_that_are_no_indices_are_shown(data):
    batches = [[(0, 224)], [(1, 256)]]
    with pytest.warns(RuntimeWarning, match=r"yields \[\(0, 224\)\], which is no index"):
        assert list(ScheduledSampler(batches, data)) == batches


def test_a_sampler_that_talks_to_other_ranks_runs_once(data):
    calls = []

    class Ranks:
        broadcast = staticmethod(calls.append)

    def order(_):
        Ranks.broadcast(1)
        return range(COUNT)

    with pytest.warns(RuntimeWarning, match="calls broadcast"):
        assert list(ScheduledSampler(Own(order), data)) == list(range(COUNT))
    assert calls == [1]


def test_a_sampler_sees_what_the_training_tells_it_during_the_epoch(mount, data):
    sampler = ScheduledSampler(Own(lambda own: (own.hardest for _ in range(COUNT))), data, mount=mount)
    sampler.hardest = 0
    with pytest.warns(RuntimeWarning, match="during the epoch"):
        for step, index in enumerate(sampler):
            assert index == step
            sampler.hardest += 1


def test_state_that_cannot_be_restored_is_an_error(mount, data):
    hidden = types.SimpleNamespace(deep=types.SimpleNamespace(passes=itertools.count()))
    sampler = with_helper(hidden, lambda own: numpy.roll(range(COUNT), next(vars(own.helper)["deep"].passes)))
    with pytest.raises(RuntimeError, match=r"Own keeps state .* would change its samples"):
        next(iter(ScheduledSampler(sampler, data, mount=mount)))
    with pytest.raises(RuntimeError, match="Own keeps state"):
        next(iter(torchfs.announce(DataLoader(data, 4, sampler=sampler))))


def test_samplers_without_a_seed_are_announced_if_they_return_a_list(mount, data):
    class Listed(Own):
        def __iter__(self):
            return iter(self.order(self))

    def order(_):
        return numpy.random.default_rng().permutation(10**6)[:COUNT].argsort().tolist()

    sampler = ScheduledSampler(Listed(order), data, mount=mount)
    assert [list(sampler) for _ in range(2)] == list(mount.final().values())
    # Two orders of batches never begin alike.
    batches = ScheduledSampler(BatchSampler(Own(order), 30, False), data, mount=mount)
    with pytest.warns(RuntimeWarning, match="give its generator a seed"):
        assert sorted(itertools.chain(*batches)) == list(range(COUNT))


def test_the_wrapper_has_the_class_and_the_attributes_of_its_sampler(data):
    plain = RandomSampler(data)
    wrapper = ScheduledSampler(plain, data)
    assert isinstance(wrapper, RandomSampler) and isinstance(wrapper, ScheduledSampler) and wrapper.sampler is plain
    assert not isinstance(wrapper, (DistributedSampler, BatchSampler, Stateful))
    assert isinstance(ScheduledSampler(stateful.StatefulDistributedSampler(data, 1, 0), data), Stateful)
    wrapper.generator = torch.Generator()
    assert plain.generator is wrapper.generator and vars(wrapper) is vars(plain)
    del wrapper.generator
    assert not hasattr(plain, "generator")
    assert list(type(wrapper)(range(1), num_samples=2)) == [0, 0]


def test_the_sampler_inside_of_a_batch_sampler_is_reached_both_ways(data):
    inner = DistributedSampler(data, 1, 0)
    wrapper = ScheduledSampler(BatchSampler(inner, 4, False), data)
    wrapper.sampler.set_epoch(3)
    assert inner.epoch == 3 and isinstance(wrapper.sampler, DistributedSampler)
    assert wrapper.sampler.sampler is inner and wrapper.sampler.batch_size == 4


class Subclass(ScheduledSampler):
    def __init__(self, data):
        self.before = 1
        super().__init__(DistributedSampler(data, 1, 0), data)
        self.after = 2


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda sampler: pickle.loads(pickle.dumps(sampler))])
def test_a_copy_continues_on_its_own(duplicate, mount, data):
    wrapper = Subclass(data)
    first = list(wrapper)
    other = duplicate(wrapper)
    assert isinstance(other, Subclass) and (other.before, other.after) == (1, 2) and list(other) == first
    other.set_epoch(1)
    assert wrapper.epoch == 0 and list(other) != first


STATEFUL = {
    "random": lambda data: stateful.RandomSampler(data, generator=torch.Generator().manual_seed(1)),
    "replacement": lambda data: stateful.RandomSampler(data, True, generator=torch.Generator().manual_seed(1)),
    "distributed": lambda data: stateful.StatefulDistributedSampler(data, 1, 0),
    "without state": lambda data: DistributedSampler(data, 1, 0),
}


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("name", STATEFUL)
def test_a_stateful_loader_resumes_at_the_same_place(name, workers, data):
    def resumed(wrap_before, wrap_after):
        loader = StatefulDataLoader(range(COUNT), 4, sampler=wrap_before(STATEFUL[name](data)), num_workers=workers)
        list(loader)
        list(itertools.islice(loader, 7))
        state = loader.state_dict()
        loader = StatefulDataLoader(range(COUNT), 4, sampler=wrap_after(STATEFUL[name](data)), num_workers=workers)
        loader.load_state_dict(state)
        return [torch.cat(list(loader)).tolist() for _ in range(2)]

    def wrap(sampler):
        return ScheduledSampler(sampler, data)

    def plain(sampler):
        return sampler

    expected = resumed(plain, plain)
    assert [len(epoch) for epoch in expected] == [32, 60]
    assert resumed(wrap, wrap) == resumed(plain, wrap) == resumed(wrap, plain) == expected


def test_a_batch_sampler_that_reuses_its_list_is_announced(mount, data):
    def order(_):
        batch = []
        for index in range(COUNT):
            batch[:] = [index]
            yield batch

    loader = DataLoader(range(COUNT), batch_sampler=ScheduledSampler(Own(order), data, mount=mount))
    assert torch.cat(list(loader)).tolist() == mount.final()[0] == list(range(COUNT))
