"""A StatefulDataLoader with `batch_sampler=`, whose state is a count of batches."""

from itertools import islice

import pytest
from torch.utils.data import BatchSampler, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from torchfs import ResumableSampler, concat_dataset

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")

DATA = range(24)


def replayed(state=None, ranks=1, workers=0):
    sampler = ResumableSampler(DATA, ranks, 0)
    loader = StatefulDataLoader(DATA, batch_sampler=BatchSampler(sampler, 2, False), num_workers=workers)
    if state:
        loader.load_state_dict(state)
    return sampler, loader


def order(epoch, ranks=1):
    sampler = DistributedSampler(DATA, ranks, 0)
    sampler.set_epoch(epoch)
    return list(sampler)


def flat(batches):
    return [sample for batch in batches for sample in batch.tolist()]


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("steps", [5, 12, None])
@pytest.mark.parametrize("is_next_selected", [False, True])
def test_it_resumes_in_its_epoch(workers, steps, is_next_selected):
    sampler, loader = replayed(workers=workers)
    sampler.set_epoch(1)
    consumed = len(flat(islice(loader, steps)))
    if is_next_selected:
        sampler.set_epoch(2)
        consumed = len(DATA)

    sampler, loader = replayed(loader.state_dict(), workers=workers)
    seen = []
    for epoch in range(sampler.epoch, 3):
        sampler.set_epoch(epoch)
        seen += flat(loader)
    assert seen == [*order(1), *order(2)][consumed:]


def test_other_ranks_and_an_earlier_epoch_are_refused():
    sampler, loader = replayed()
    sampler.set_epoch(1)
    next(iter(loader))
    state = loader.state_dict()
    with pytest.raises(ValueError, match="not batch_sampler="):
        list(replayed(state, ranks=2)[1])
    with pytest.raises(ValueError, match="would repeat samples"):
        sampler, loader = replayed(state)
        sampler.set_epoch(0)
        list(loader)

    sampler, loader = replayed(state, ranks=2)
    sampler.set_epoch(2)
    assert flat(loader) == order(2, ranks=2)


def test_a_state_of_an_earlier_release_resumes_in_the_selected_epoch():
    sampler, loader = replayed()
    sampler.set_epoch(1)
    next(iter(loader))
    sampler, loader = replayed({**loader.state_dict(), "_index_sampler_state": None})
    sampler.set_epoch(1)
    assert flat(loader) == order(1)[2:]


def test_a_mix_continues_after_a_saved_loop_without_set_epoch():
    def mix():
        data = concat_dataset([range(50), range(50, 100)])
        sampler = ResumableSampler(data, weights=[1, 1], epoch_samples=8)
        return StatefulDataLoader(data, batch_sampler=BatchSampler(sampler, 2, False))

    first, resumed = mix(), mix()
    flat(first)
    resumed.load_state_dict(first.state_dict())
    assert flat(resumed) == flat(first)
