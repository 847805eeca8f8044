"""`ResumableSampler`: each sample of an epoch is seen once, whatever the number of ranks before and after a resume."""

import copy
import json
import pickle
import random
import shutil
from collections import Counter
from itertools import chain, islice

import numpy
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, DistributedSampler, Subset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import torchfs
from torchfs.resumable import ResumableSampler

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")


@pytest.fixture
def computed(monkeypatch):
    """Every full shuffle is computed, as that of a large dataset is."""
    monkeypatch.setattr("torchfs.resumable._STORED_SAMPLES_MAX", 0)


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
@pytest.mark.parametrize("shuffle", [1, 4], ids=["stored", "computed"])
def test_jobs_of_any_size_complete_an_epoch(shuffle, options):
    choose = random.Random(2)
    for _ in range(200):
        size = choose.randrange(1, 60)
        state, seen = {"seed": 4, "epoch": 2, "consumed": 0, "shuffle": shuffle}, []
        for _ in range(choose.randrange(4)):
            job = samplers(size, choose.randint(1, 6), state, **options)
            steps = choose.randint(0, (size - len(seen)) // len(job))
            seen += chain.from_iterable(islice(sampler, steps) for sampler in job)
            state = json.loads(json.dumps(job[-1].state_dict()))
            assert all(sampler.state_dict() == {**state, "seed": 4, "epoch": 2, "consumed": len(seen)} for sampler in job)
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


@pytest.mark.parametrize("consumed, workers", [(50, 0), (50, 1), (48, 1)])
def test_a_tracked_pass_without_a_batch_keeps_its_position(consumed, workers):
    (sampler,) = samplers(50, 1, {"seed": 0, "epoch": 1, "consumed": consumed})
    assert not list(sampler.track(DataLoader(range(50), 4, sampler=sampler, num_workers=workers, drop_last=True)))
    assert sampler.state_dict().items() >= {"epoch": 1, "consumed": consumed}.items()


def test_a_position_that_workers_have_drawn_ahead_of_is_refused():
    sampler = ResumableSampler(range(50))
    next(iter(DataLoader(range(50), 4, sampler=sampler, num_workers=1)))
    with pytest.raises(RuntimeError, match="track"):
        sampler.state_dict()
    sampler.set_epoch(1)
    assert sampler.state_dict().items() >= {"seed": 0, "epoch": 1, "consumed": 0}.items()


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


@pytest.mark.parametrize(("steps", "epoch", "batches"), [(None, 0, 0), (3, 0, 10), (3, 1, 13)])
def test_a_save_directly_after_a_load_changes_no_sample(steps, epoch, batches):
    _, loader = stateful(1, 0)
    list(islice(loader, steps))
    first = stateful(1, 0, loader.state_dict())
    for sampler, resumed in first, stateful(1, 0, first[1].state_dict()):
        sampler.set_epoch(epoch)
        assert len(list(resumed)) == batches


@pytest.mark.parametrize("options", [{}, {"use_stateful_dataloader": True}], ids=str)
def test_the_batch_that_accelerate_fetches_ahead_is_not_counted(options):
    from accelerate.data_loader import DataLoaderShard

    sampler = ResumableSampler(range(10))
    loader = DataLoaderShard(range(10), batch_sampler=BatchSampler(sampler, 4, False), **options)
    for _ in range(2):
        assert [sampler.state_dict()["consumed"] for _ in loader] == [4, 8, 10]
        assert sampler.state_dict()["consumed"] == 10


def test_a_loop_that_begins_before_the_loaded_epoch_is_reported():
    sampler, loader = stateful(1, 0)
    sampler.set_epoch(2)
    next(iter(loader))
    resumed, loader = stateful(1, 0, loader.state_dict())
    assert resumed.epoch == 2
    resumed.set_epoch(0)
    with pytest.raises(ValueError, match="begin the loop at `sampler.epoch`"):
        iter(loader)
    resumed.load_state_dict(sampler.state_dict())
    with pytest.raises(ValueError, match="begin the loop at `sampler.epoch`"):
        resumed.set_epoch(0)


@pytest.mark.parametrize("consumed", [0, 4, 10])
def test_a_loaded_position_stays_until_its_epoch_is_read(consumed):
    sampler = ResumableSampler(range(10))
    sampler.set_epoch(2)
    whole = list(sampler)
    sampler.load_state_dict({**sampler.state_dict(), "consumed": consumed})
    # A look at the first sample, as for its shape.
    assert list(islice(sampler, consumed < 10)) == whole[consumed:][:1]
    with pytest.raises(ValueError, match="in epoch 2, so set_epoch.1. would repeat"):
        sampler.set_epoch(1)
    sampler.set_epoch(2)
    assert list(sampler) == whole[consumed:]
    assert list(sampler) == whole
    sampler.set_epoch(0)


@pytest.mark.filterwarnings("ignore:torchfs.*not announced, but")
def test_an_order_that_is_drawn_ahead_gives_an_exact_state_or_an_error(train):
    dataset = torchfs.file_dataset(train)
    sampler = ResumableSampler(dataset)
    whole = list(sampler)
    state = {**sampler.state_dict(), "consumed": 7}
    sampler.load_state_dict(state)
    order = torchfs.announce_order(torchfs.ScheduledSampler(sampler, dataset), dataset)
    assert list(islice(order, 3)) == whole[7:10] and sampler.state_dict()["consumed"] == 10

    order = torchfs.announce_order(sampler, dataset)
    sampler.load_state_dict(state)
    with pytest.raises(RuntimeError, match="after the load"):
        next(order)

    next(iter(DataLoader(dataset, sampler=torchfs.announce_order(sampler, dataset), num_workers=1)))
    with pytest.raises(RuntimeError, match="track"):
        sampler.state_dict()

    foreign = StatefulDistributedSampler(dataset, 1, 0)
    with pytest.warns(RuntimeWarning, match="would advance the state of StatefulDistributedSampler"):
        next(torchfs.announce_order(foreign, dataset))
    assert foreign.state_dict() == {"yielded": 1}


@pytest.mark.parametrize("options", [{}, {"weights": [1]}], ids=str)
def test_seed_and_epoch_may_be_integers_of_numpy(options):
    sampler = ResumableSampler(range(9), seed=numpy.int64(3), **options)
    sampler.set_epoch(numpy.int32(2))
    order = iter(sampler)
    next(order)
    state = json.loads(json.dumps(sampler.state_dict()))
    (resumed,) = samplers(9, 1, {**state, "epoch": numpy.int64(2)}, **options)
    assert list(resumed) == list(order)


def folder_of(root, names, content=b"ab"):
    root.mkdir()
    for name in names:
        (root / name).write_bytes(content * 8)
    return root


DATASETS = {
    "files": torchfs.file_dataset,
    "tokens": lambda root: torchfs.record_dataset(torchfs.token_records(root, 4, "uint8")),
    "ranges": lambda root: torchfs.record_dataset((path, 1, 4) for path in sorted(root.iterdir())),
    "wrapped": lambda root: ConcatDataset([range(3), Subset(torchfs.file_dataset(root), [2, 0])]),
}


@pytest.mark.parametrize("kind", DATASETS)
def test_a_state_fits_a_copy_of_its_dataset_and_no_other_of_that_length(kind, tmp_path):
    make, root = DATASETS[kind], folder_of(tmp_path / "first", ["a.bin", "b.bin", "c.bin"])
    sampler = ResumableSampler(make(root))
    first, *rest = list(sampler)
    assert next(iter(sampler)) == first
    state = json.loads(json.dumps(sampler.state_dict()))
    copied = ResumableSampler(make(shutil.copytree(root, tmp_path / "copy")))
    copied.load_state_dict(state)
    assert list(copied) == rest
    other = ResumableSampler(make(folder_of(tmp_path / "other", ["a.bin", "b.bin", "d.bin"])), seed=7)
    with pytest.raises(ValueError, match="other samples"):
        other.load_state_dict(state)
    assert other.seed == 7 and len(list(other)) == len(sampler)
    # The state of an earlier release.
    other.load_state_dict({key: state[key] for key in ("seed", "epoch", "consumed")})
    assert list(other) == rest


def test_a_state_of_other_content_indices_length_or_order_is_refused(tmp_path):
    tokens = [DATASETS["tokens"](folder_of(tmp_path / name, ["a.bin"], name.encode())) for name in ("ab", "ba")]
    for saved, loading, reason in [
        (ResumableSampler(tokens[0]), ResumableSampler(tokens[1]), "other samples"),
        (ResumableSampler(Subset(range(9), [1, 2])), ResumableSampler(Subset(range(9), [2, 1])), "another order"),
        (ResumableSampler(range(9)), ResumableSampler(range(1, 10)), "other samples"),
        (ResumableSampler([1, 2]), ResumableSampler([1, 3]), "other samples"),
        (ResumableSampler(range(9)), ResumableSampler(range(10)), "of 9 samples, and the dataset has 10"),
        (ResumableSampler(range(9)), ResumableSampler(range(9), shuffle=False), "shuffle=True"),
    ]:
        with pytest.raises(ValueError, match=reason):
            loading.load_state_dict(saved.state_dict())
    _, loader = stateful(1, 0)
    next(iter(loader))
    longer = StatefulDataLoader(range(51), 4, sampler=ResumableSampler(range(51)))
    longer.load_state_dict(loader.state_dict())
    with pytest.raises(ValueError, match="of 50 samples"):
        next(iter(longer))


def as_earlier_release(state):
    if not isinstance(state, dict):
        return state
    return {key: as_earlier_release(value) for key, value in state.items() if key not in ("samples", "shuffle", "fingerprint")}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("form", ["sampler", "template", "loader", "template of a loader", "loader with workers"])
def test_a_distributed_checkpoint_of_an_earlier_release_loads_and_a_new_one_is_checked(form, tmp_path):
    def made(data):
        sampler, workers = ResumableSampler(data), int("workers" in form)
        return StatefulDataLoader(data, None, sampler=sampler, num_workers=workers) if "loader" in form else sampler

    def rest(data, checkpoint):
        resumed = made(data)
        state = {"data": resumed.state_dict() if "template" in form else resumed}
        dcp.load(state, checkpoint_id=tmp_path / checkpoint)
        if "template" in form:
            resumed.load_state_dict(state["data"])
        return list(resumed)

    saved = made(range(9))
    samples = iter(saved)
    next(samples)
    dcp.save({"data": saved}, checkpoint_id=tmp_path / "new")
    dcp.save({"data": as_earlier_release(saved.state_dict())}, checkpoint_id=tmp_path / "old")
    assert rest(range(9), "old") == rest(range(9), "new") == list(ResumableSampler(range(9)))[1:]
    with pytest.raises(ValueError, match="other samples"):
        rest(range(1, 10), "new")


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("form", ["sampler", "template", "loader", "template of a loader", "loader with workers"])
@pytest.mark.parametrize("release", ["0.2", "0.3", "this"])
def test_a_distributed_checkpoint_keeps_its_order_where_a_new_one_is_computed(release, form, tmp_path, request):
    def made():
        sampler, workers = ResumableSampler(range(40)), int("workers" in form)
        return StatefulDataLoader(range(40), None, sampler=sampler, num_workers=workers) if "loader" in form else sampler

    if release == "this":
        request.getfixturevalue("computed")
    saved = made()
    samples = iter(saved)
    next(samples)
    state = saved.state_dict()
    dcp.save({"data": as_earlier_release(state) if release == "0.2" else state}, checkpoint_id=tmp_path)
    rest = list(samples)
    assert (rest == list(DistributedSampler(range(40), 1, 0))[1:]) == (release != "this")
    request.getfixturevalue("computed")
    resumed = made()
    state = {"data": resumed.state_dict() if "template" in form else resumed}
    dcp.load(state, checkpoint_id=tmp_path)
    if "template" in form:
        resumed.load_state_dict(state["data"])
    assert list(resumed) == rest


@pytest.mark.parametrize("form", ["state of 0.2", "state of 0.3", "pickle"])
def test_a_training_of_an_earlier_release_keeps_the_order_of_a_distributed_sampler(form, computed):
    sampler, theirs = ResumableSampler(range(50), 3, 1, seed=2), DistributedSampler(range(50), 3, 1, seed=2)
    state = {**sampler.state_dict(), "consumed": 9, "shuffle": 1}
    sampler.load_state_dict(as_earlier_release(state) if form == "state of 0.2" else state)
    if form == "pickle":
        del sampler._loaded_shuffle
        sampler = pickle.loads(pickle.dumps(sampler))
    assert list(sampler) == list(theirs)[3:]
    sampler.set_epoch(1)
    theirs.set_epoch(1)
    assert list(sampler) == list(theirs) and sampler.state_dict()["shuffle"] == 1


def test_a_first_state_is_saved_whole(tmp_path):
    state = ResumableSampler(range(9)).state_dict()
    torch.save(state, tmp_path / "state.pt")
    assert torch.load(tmp_path / "state.pt", weights_only=True) == json.loads(json.dumps(state)) == state
    assert "fingerprint" in state


def test_batches_out_of_order_are_refused():
    sampler = ResumableSampler(range(50))
    with pytest.raises(ValueError, match="in_order=False"):
        sampler.track(DataLoader(range(50), 4, sampler=sampler, num_workers=1, in_order=False))
    with pytest.raises(ValueError, match="in_order=False"):
        next(iter(stateful(1, 0, num_workers=1, in_order=False)[1]))


def test_bad_input_is_explained(monkeypatch):
    sampler = ResumableSampler(range(10))
    with pytest.raises(ValueError, match="'seed'"):
        sampler.load_state_dict({"yielded": 3})
    with pytest.raises(ValueError, match="consumed 11 samples, and the dataset has 10"):
        sampler.load_state_dict({"seed": 0, "epoch": 0, "consumed": 11})
    with pytest.raises(ValueError, match="unknown order 99, which may need a later release"):
        sampler.load_state_dict({**sampler.state_dict(), "shuffle": 99})
    with pytest.raises(ValueError, match="saved with shuffle=True"):
        ResumableSampler(range(10), shuffle=False).load_state_dict({**sampler.state_dict(), "shuffle": 4})
    with pytest.raises(ValueError, match="from this sampler"):
        next(sampler.track(DataLoader(range(10))))
    # A batch script of Slurm has this variable, also if it runs one process.
    monkeypatch.setenv("SLURM_NTASKS", "2")
    assert len(list(ResumableSampler(range(10)))) == 10
    monkeypatch.setenv("WORLD_SIZE", "2")
    for use in (len, lambda sampler: next(iter(sampler))):
        with pytest.raises(ValueError, match="no process group"):
            use(ResumableSampler(range(10)))


class SamplerStream(torch.utils.data.IterableDataset):
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        return iter(self.sampler)


def mix_of_parts():
    return ResumableSampler(torchfs.concat_dataset([range(50), range(50, 100)]), weights=[1, 1], epoch_samples=10)


def test_a_mix_without_set_epoch_continues_or_raises():
    loader = DataLoader(range(100), 4, sampler=mix_of_parts(), drop_last=True, collate_fn=list)
    seen = [sample for _ in range(5) for batch in islice(loader, len(loader)) for sample in batch]
    assert len(set(seen)) == len(seen) == 40

    with pytest.raises(ValueError, match="call set_epoch"):
        for _ in range(5):
            next(iter(loader))

    sampler = mix_of_parts()
    stream = DataLoader(SamplerStream(sampler), None, num_workers=1, multiprocessing_context="fork")
    first = list(stream)
    with pytest.raises(ValueError, match="call set_epoch"):
        list(stream)
    sampler.set_epoch(0)
    assert list(stream) == first


@pytest.mark.parametrize("sets_epoch", [False, True])
@pytest.mark.parametrize("framework", ["accelerate", "fabric"])
def test_a_loader_that_counts_its_passes_keeps_the_loaded_position(framework, sets_epoch):
    from accelerate.data_loader import DataLoaderShard
    from lightning.fabric.wrappers import _FabricDataLoader

    plain = mix_of_parts()
    whole = [sample for _ in range(5) for sample in plain]
    sampler = mix_of_parts()
    sampler.load_state_dict({**plain.state_dict(), "epoch": 2, "consumed": 4})
    options = {"batch_size": 2, "sampler": sampler, "collate_fn": list}
    is_fabric = framework == "fabric"
    loader = _FabricDataLoader(DataLoader(range(100), **options)) if is_fabric else DataLoaderShard(range(100), **options)
    seen = []
    for epoch in range(sampler.epoch, 5):
        if sets_epoch:
            sampler.set_epoch(epoch)
        seen += (sample for batch in loader for sample in batch)
    assert seen == whole[24:]


@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_a_sampler_whose_copy_a_worker_reads_has_no_state(start):
    sampler = ResumableSampler(range(10))
    next(iter(DataLoader(SamplerStream(sampler), num_workers=1, multiprocessing_context=start)))
    with pytest.raises(RuntimeError, match="copies of this sampler"):
        sampler.state_dict()

    sampler.set_epoch(1)
    assert (sampler.state_dict()["epoch"], sampler.state_dict()["consumed"]) == (1, 0)
