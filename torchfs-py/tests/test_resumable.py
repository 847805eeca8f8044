"""`ResumableSampler`: each sample of an epoch is seen once, whatever the number of ranks before and after a resume."""

import copy
import json
import random
from collections import Counter
from itertools import chain, islice

import pytest
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from torchfs.resumable import ResumableSampler

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")


def samplers(size, ranks, state=None, **options):
    made = [ResumableSampler(range(size), ranks, rank, **options) for rank in range(ranks)]
    for sampler in made if state else ():
        sampler.load_state_dict(state)
    return made


def flat(batches):
    return [int(sample) for batch in batches for sample in batch]


def test_without_a_resume_it_equals_a_distributed_sampler():
    choose = random.Random(1)
    for _ in range(300):
        data, ranks = range(choose.randrange(25)), choose.randint(1, 8)
        arguments = (data, ranks, choose.randrange(ranks), choose.random() < 0.8, choose.randrange(9), choose.random() < 0.5)
        ours, theirs = ResumableSampler(*arguments), DistributedSampler(*arguments)
        for epoch in (0, 0, 3):
            ours.set_epoch(epoch)
            theirs.set_epoch(epoch)
            assert (list(ours), len(ours)) == (list(theirs), len(theirs)), arguments


@pytest.mark.parametrize("options", [{}, {"pad": False}, {"drop_last": True}], ids=str)
def test_jobs_of_any_size_complete_an_epoch(options):
    choose = random.Random(2)
    for _ in range(200):
        size = choose.randrange(1, 60)
        state, seen = {"seed": 4, "epoch": 2, "consumed": 0}, []
        for _ in range(choose.randrange(4)):
            job = samplers(size, choose.randint(1, 6), state, **options)
            steps = choose.randint(0, (size - len(seen)) // len(job))
            seen += chain.from_iterable(islice(sampler, steps) for sampler in job)
            state = json.loads(json.dumps(job[-1].state_dict()))
            assert all(sampler.state_dict() == {"seed": 4, "epoch": 2, "consumed": len(seen)} for sampler in job)
        job = samplers(size, choose.randint(1, 6), state, **options)
        surplus = (size - len(seen)) % len(job)
        rests = [list(sampler) for sampler in job]
        counts = Counter(chain(seen, *rests))
        if options == {"pad": False}:
            assert counts == Counter(range(size))
        else:
            assert len(set(map(len, rests))) == 1
            expected = (size - surplus,) * 2 if options else (size, size + -surplus % len(job))
            assert (len(counts), sum(counts.values())) == expected


def test_a_position_holds_for_one_pass_of_its_epoch():
    (sampler,) = samplers(10, 1, {"seed": 0, "epoch": 1, "consumed": 4})
    sampler.set_epoch(1)
    later = copy.copy(sampler)
    later.set_epoch(2)
    assert [len(list(each)) for each in (later, copy.deepcopy(sampler), sampler, sampler)] == [10, 6, 6, 10]
    assert len(sampler) == 10


@pytest.mark.parametrize("workers", [0, 2])
def test_track_counts_what_the_program_has_received(workers):
    seen, state = [], None
    for ranks, steps in ((2, 3), (3, 2), (1, None)):
        job = samplers(50, ranks, state, pad=False)
        for sampler in job:
            seen += flat(islice(sampler.track(DataLoader(range(50), 4, sampler=sampler, num_workers=workers)), steps))
        state = job[0].state_dict()
    assert sorted(seen) == list(range(50))
    assert state["consumed"] == 50


def test_a_position_that_workers_have_drawn_ahead_of_is_refused():
    sampler = ResumableSampler(range(50))
    next(iter(DataLoader(range(50), 4, sampler=sampler, num_workers=1)))
    with pytest.raises(RuntimeError, match="track"):
        sampler.state_dict()
    sampler.set_epoch(1)
    assert sampler.state_dict() == {"seed": 0, "epoch": 1, "consumed": 0}


def stateful(ranks, rank, state=None, **options):
    sampler = ResumableSampler(range(50), ranks, rank, pad=False)
    loader = StatefulDataLoader(range(50), 4, sampler=sampler, **options)
    loader.load_state_dict(state or {})
    return sampler, loader


@pytest.mark.parametrize("options", [{}, {"num_workers": 2}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_the_state_of_a_stateful_loader_fits_other_ranks(options):
    seen, state = [], None
    for ranks, steps in ((2, 2), (3, 1), (2, None)):
        for rank in range(ranks):
            sampler, loader = stateful(ranks, rank, state, **options)
            sampler.set_epoch(1)
            seen += flat(islice(loader, steps))
            saved = loader.state_dict()
        state = saved
    assert sorted(seen) == list(range(50))
    sampler.set_epoch(2)
    assert len(flat(loader)) == 25


@pytest.mark.parametrize("steps", [13, None], ids=["at the last batch", "after the loop"])
@pytest.mark.parametrize("workers", [0, 1])
def test_a_stateful_loader_goes_on_after_a_complete_epoch(workers, steps):
    sampler, loader = stateful(1, 0, num_workers=workers)
    list(islice(loader, steps))
    resumed, loader = stateful(1, 0, loader.state_dict(), num_workers=workers)
    resumed.set_epoch(1)
    sampler.set_epoch(1)
    assert flat(loader) == list(sampler)


def test_bad_input_is_explained(monkeypatch):
    sampler = ResumableSampler(range(10))
    with pytest.raises(ValueError, match="'seed'"):
        sampler.load_state_dict({"yielded": 3})
    with pytest.raises(ValueError, match="consumed 11 samples, and the dataset has 10"):
        sampler.load_state_dict({"seed": 0, "epoch": 0, "consumed": 11})
    with pytest.raises(ValueError, match="from this sampler"):
        next(sampler.track(DataLoader(range(10))))
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ValueError, match="no process group"):
        ResumableSampler(range(10))
