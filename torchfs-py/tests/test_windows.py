"""`ResumableSampler` with a window: each rank reads runs of neighbours, and an epoch resumes with any number of ranks."""

import hashlib
import json
import pickle
import random
import tracemalloc
from array import array
from collections import Counter
from functools import partial
from itertools import chain, islice
from pathlib import Path

import fsspec
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from programs import page_code, run_code, run_ranks
from torch.utils.data import ConcatDataset, DataLoader, Subset, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

import torchfs
from torchfs.resumable import ResumableSampler

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated", "ignore:torch.distributed is")


def job(size, ranks, state=None, window=128, **options):
    """A sample has one byte, so `window` counts samples."""
    made = [ResumableSampler(range(size), ranks, rank, window=window, sample_bytes=1, **options) for rank in range(ranks)]
    for sampler in made if state else ():
        sampler.load_state_dict(state)
    return made


def runs_in(samples):
    found = set(samples)
    return sum(sample - 1 not in found for sample in found)


def flat(batches):
    return [int(sample) for batch in batches for sample in batch]


@pytest.mark.parametrize("options", [{}, {"pad": False}, {"drop_last": True}], ids=str)
def test_jobs_of_any_size_complete_an_epoch(options):
    choose = random.Random(1)
    for _ in range(150):
        size, window = choose.randrange(choose.choice([9, 900])), choose.randrange(64, 400)
        state, seen = job(size, 1, window=window, seed=choose.randrange(99))[0].state_dict(), []
        # Short jobs end in the window in which they began.
        for _ in range(choose.randrange(5)):
            samplers = job(size, choose.randint(1, 7), state, window, **options)
            steps = choose.randint(0, min(choose.choice([5, 200]), (size - len(seen)) // len(samplers)))
            seen += chain.from_iterable(islice(sampler, steps) for sampler in samplers)
            state = json.loads(json.dumps(samplers[0].state_dict()))
            assert state["consumed"] == len(seen) and all(sampler.state_dict() == state for sampler in samplers)
        samplers = job(size, choose.randint(1, 7), state, window, **options)
        surplus = (size - len(seen)) % len(samplers)
        rests = [list(sampler) for sampler in samplers]
        counts = Counter(chain(seen, *rests))
        if options == {"pad": False}:
            assert counts == Counter(range(size))
        else:
            assert len(set(map(len, rests))) == 1 and set(counts) <= set(range(size))
            expected = (size - surplus,) * 2 if options else (size, size + -surplus % len(samplers))
            assert (len(counts), sum(counts.values())) == expected


def test_a_resume_with_the_same_ranks_changes_nothing():
    whole = [list(sampler) for sampler in job(1000, 3)]
    for steps in range(0, 334, 7):
        stopped = job(1000, 3)[0]
        list(islice(stopped, steps))
        assert [list(sampler) for sampler in job(1000, 3, stopped.state_dict())] == [each[steps:] for each in whole]


@pytest.mark.parametrize("ranks", [1, 3, 8])
@pytest.mark.parametrize("resumed", [False, True])
def test_each_rank_reads_its_own_runs_of_all_classes_within_a_window(ranks, resumed):
    # Ten windows of 64 runs of 30 samples, and eight classes.
    size, window, state, classes = 19200, 1920, None, []
    if resumed:
        (stopped,) = job(size, 1, window=window)
        list(islice(stopped, 24))
        state = stopped.state_dict()
    for sampler in job(size, ranks, state, window):
        order, share = list(sampler), window // ranks
        for number in range(1, 10):
            samples = order[-number * share :][:share]
            # Two runs are shared with other ranks, and one may continue at the beginning of the dataset.
            assert runs_in(samples) <= 64 // ranks + 3
            assert runs_in(samples[:32]) > 16
            classes.append(len({sample * 8 // size for sample in samples}))
    # Eight runs from anywhere would have 5.5 on average.
    assert min(classes) >= 4 and sum(classes) / len(classes) > 6.3


def test_a_run_has_at_most_a_mebibyte():
    sampler = ResumableSampler(range(2048 * 100), window="256MiB", sample_bytes="128KiB")
    assert 250 <= runs_in(islice(sampler, 2048)) <= 257


def test_the_order_is_that_of_saved_states():
    (sampler,) = job(1000, 1, window=300, seed=5)
    sampler.set_epoch(2)
    order = list(sampler)
    assert order[:4] + order[-4:] == [938, 467, 820, 936, 967, 127, 754, 107]
    assert list(pickle.loads(pickle.dumps(sampler))) == order
    sampler.set_epoch(3)
    assert len(set(islice(sampler, 250)).intersection(order[:250])) < 125
    assert ResumableSampler(range(9)).state_dict().keys() == {"seed", "epoch", "consumed", "samples", "shuffle", "fingerprint"}


def test_any_two_classes_share_the_windows_of_a_rank():
    # 100 windows of 64 runs, and each class is one section.
    size, met = 6400, torch.zeros(64, 64, dtype=torch.bool)
    for sampler in job(size, 8, window=64):
        for epoch in range(5):
            sampler.set_epoch(epoch)
            shares = torch.tensor(list(sampler)).view(-1, 8) // 100
            met[shares[:, :, None], shares[:, None, :]] = True
    assert met.float().mean() > 0.99


# Release 0.3 has saved this state. It read the rest of that epoch with these digests, by the number of ranks.
OLD_STATE = {
    "seed": 5, "epoch": 2, "consumed": 120, "samples": 1000, "shuffle": 2, "fingerprint": 127455635075346,
    "window": 300, "sample_bytes": 1, "window_ranks": 3,
}
OLD_DIGESTS = {3: "28d4d5d57922b956", 2: "956f2da9ad9b08c9"}


def digest(orders):
    return hashlib.sha256(json.dumps(orders).encode()).hexdigest()[:16]


def job_of_old_state(ranks, state=None):
    return job(1000, ranks, state, window=300, seed=5, pad=False)


def new_order(ranks, epoch):
    return [list(sampler) for sampler in job_of_old_state(ranks, {**OLD_STATE, "epoch": epoch, "consumed": 0, "shuffle": 3})]


def test_the_order_of_several_ranks_is_that_of_saved_states():
    assert job_of_old_state(3)[0].state_dict()["shuffle"] == 3
    assert digest(new_order(3, 2)) == "da64df028e9ef41f"


def by_state(sampler, state, _):
    sampler.load_state_dict(state)
    return sampler, sampler


def by_stateful_loader(sampler, state, _):
    saving, _ = by_state(job_of_old_state(3)[0], state, None)
    saving = StatefulDataLoader(range(1000), None, sampler=saving)
    loader = StatefulDataLoader(range(1000), None, sampler=sampler)
    loader.load_state_dict(saving.state_dict())
    return sampler, loader


def by_distributed_checkpoint(sampler, state, folder):
    folder /= f"{sampler.rank}-{state['consumed']}"
    dcp.save({"data": state}, checkpoint_id=folder)
    dcp.load({"data": sampler}, checkpoint_id=folder)
    return sampler, sampler


def by_pickle(sampler, state, _):
    """With the attributes that a sampler of release 0.3 has."""
    sampler.load_state_dict({**state, "shuffle": 3})
    del sampler._fixed_deal_epoch
    sampler._identity["shuffle"] = 2
    return (pickle.loads(pickle.dumps(sampler)),) * 2


@pytest.mark.parametrize("resume", [by_state, by_stateful_loader, by_distributed_checkpoint, by_pickle])
@pytest.mark.parametrize("ranks", OLD_DIGESTS)
def test_an_epoch_of_release_0_3_ends_in_its_order_and_the_next_has_the_new_one(ranks, resume, tmp_path):
    first = [resume(sampler, OLD_STATE, tmp_path) for sampler in job_of_old_state(ranks)]
    begun = [list(islice(loader, 100)) for _, loader in first]
    state = first[0][0].state_dict()
    assert (state["shuffle"], state["consumed"]) == (2, 120 + 100 * ranks)
    second = [resume(sampler, state, tmp_path) for sampler in job_of_old_state(ranks)]
    assert digest([start + list(loader) for start, (_, loader) in zip(begun, second)]) == OLD_DIGESTS[ranks]
    for sampler, _ in second:
        sampler.set_epoch(3)
        assert sampler.state_dict()["shuffle"] == 3
    assert [list(loader) for _, loader in second] == new_order(ranks, 3)


def test_a_new_state_of_the_same_epoch_ends_the_old_order():
    samplers = job_of_old_state(3, OLD_STATE)
    for sampler in samplers:
        sampler.load_state_dict({**OLD_STATE, "consumed": 0, "shuffle": 3})
    assert [list(sampler) for sampler in samplers] == new_order(3, 2)


def test_the_old_order_is_announced_for_its_epoch_only(mount):
    paths = sorted(make_files(Path(mount.point, "train"), [1] * 1000).iterdir())
    orders = []
    for sampler in job_of_old_state(3, OLD_STATE):
        announcing = torchfs.ScheduledSampler(sampler, paths=paths, mount=mount)
        mount.texts.clear()
        orders.append(list(announcing))
        assert [entries for _, entries in mount.epochs] == [orders[-1], new_order(3, 3)[sampler.rank]]
    assert digest(orders) == OLD_DIGESTS[3]


def test_runs_are_neighbours_below_a_random_split():
    part, _ = random_split(range(4000), [3990, 10], generator=torch.Generator().manual_seed(1))
    backwards = Subset(range(4000, 5000), range(999, -1, -1))
    for dataset in (part, Subset(ConcatDataset([part, backwards, range(5000, 6000)]), range(5980, 0, -1))):
        order = list(ResumableSampler(dataset, window=1000, sample_bytes=1))
        assert sorted(order) == list(range(len(dataset)))
        assert runs_in(dataset[each] for each in order[:990]) < 90


class Numbers:
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length


def test_a_large_epoch_holds_no_object_for_each_sample():
    tracemalloc.start()
    try:
        samples = iter(ResumableSampler(Numbers(10_000_000), window="256MiB", sample_bytes=2048))
        next(samples)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_the_order_follows_a_dataset_that_grows():
    dataset = Numbers(200)
    sampler = ResumableSampler(dataset, window=64, sample_bytes=1)
    dataset.length = 300
    assert sorted(sampler) == list(range(300))


def read_with_workers(state, steps):
    sampler = ResumableSampler(range(500), pad=False, window=128, sample_bytes=1)
    if state:
        sampler.load_state_dict(state)
    assert sampler.num_replicas == (dist.get_world_size() if dist.is_initialized() else 1)
    return flat(islice(sampler.track(DataLoader(range(500), 8, sampler=sampler, num_workers=2)), steps)), sampler.state_dict()


def test_one_rank_continues_the_epoch_of_two_with_workers():
    def rank():
        dist.init_process_group("gloo")
        return read_with_workers(None, 9)

    (first, state), (second, other_state) = run_ranks(rank, 2)
    assert state == other_state
    assert sorted(first + second + read_with_workers(state, None)[0]) == list(range(500))


@pytest.mark.parametrize("workers", [0, 2])
def test_the_state_of_a_stateful_loader_fits_other_ranks(workers):
    seen, state = [], {}
    for ranks, steps in ((2, 2), (3, 1), (2, 9), (1, None)):
        for sampler in job(500, ranks, pad=False):
            loader = StatefulDataLoader(range(500), 8, sampler=sampler, num_workers=workers)
            loader.load_state_dict(state)
            sampler.set_epoch(1)
            seen += flat(islice(loader, steps))
        state = loader.state_dict()
    assert sorted(seen) == list(range(500))


def test_a_state_of_another_order_is_refused():
    plain, windowed = ResumableSampler(range(500)), job(500, 1)[0]
    for state, loading, reason in [
        (plain.state_dict(), windowed, "saved with window=None, and the sampler has window=128"),
        ({"seed": 0, "epoch": 0, "consumed": 8}, windowed, "saved with window=None"),
        (windowed.state_dict(), plain, "saved with window=128, and the sampler has window=None"),
        (windowed.state_dict(), job(500, 1, window=256)[0], "saved with window=128, and the sampler has window=256"),
        (windowed.state_dict(), ResumableSampler(range(500), window=128, sample_bytes=2), "pass sample_bytes=1"),
        (windowed.state_dict(), job(501, 1)[0], "of 500 samples"),
        ({**windowed.state_dict(), "window_ranks": 0}, windowed, "window_ranks"),
        ({**windowed.state_dict(), "shuffle": 4}, windowed, "saved with shuffle=True"),
        ({**windowed.state_dict(), "shuffle": 99}, windowed, "the unknown order 99"),
        ({key: value for key, value in windowed.state_dict().items() if key != "shuffle"}, windowed, "names its order"),
    ]:
        with pytest.raises(ValueError, match=reason):
            loading.load_state_dict(state)


def test_a_distributed_checkpoint_loads_only_with_its_window(tmp_path):
    (saved,), (resumed,) = job(500, 1), job(500, 1)
    _, *rest = saved
    next(iter(saved))
    dcp.save({"data": saved}, checkpoint_id=tmp_path / "window")
    dcp.save({"data": {"seed": 0, "epoch": 0, "consumed": 1}}, checkpoint_id=tmp_path / "earlier")
    dcp.load({"data": resumed}, checkpoint_id=tmp_path / "window")
    assert list(resumed) == rest
    with pytest.raises(ValueError, match="saved with a window"):
        dcp.load({"data": ResumableSampler(range(500))}, checkpoint_id=tmp_path / "window")
    with pytest.raises(dcp.CheckpointException, match="Missing key"):
        dcp.load({"data": resumed}, checkpoint_id=tmp_path / "earlier")


def test_sizes_are_read_as_the_program_reads_them():
    for sizes, expected in [
        (["256MiB", "256M", "256mi", " 256 mib\n", "0.25G", "268435456", "268435456B", 1 << 28], 1 << 28),
        (["1.5GB", "1500 MB", ".0015tb"], 1_500_000_000),
    ]:
        assert {job(9, 1, window=size)[0].state_dict()["window"] for size in sizes} == {expected}


@pytest.mark.parametrize("options, error, message", [
    *(({"window": text}, ValueError, "is not a size") for text in ("", "MiB", "-1G", "10%", "1,000M", "2 pieces", "1e9")),
    *(({"window": size}, ValueError, "at least 1 byte") for size in (0, -1, "0G", "9000000P")),
    *(({"window": size}, TypeError, "whole number of bytes") for size in (True, 1e9, b"1G")),
    ({"window": 256, "sample_bytes": "110KB"}, ValueError, "at least 64 samples of 110000 bytes"),
    ({"window": "1G", "sample_bytes": 0}, ValueError, "sample_bytes is at least 1"),
    ({"window": "1G"}, TypeError, "range does not report the sizes of its samples: pass their mean"),
    ({"window": "1G", "shuffle": False}, ValueError, "shuffle=False"),
    ({"sample_bytes": 1}, ValueError, "without window="),
])
def test_bad_input_is_explained(options, error, message):
    with pytest.raises(error, match=message):
        ResumableSampler(range(9), **options)


def test_tokens_with_a_short_stride_are_refused(tmp_path):
    (tmp_path / "tokens.bin").write_bytes(bytes(40_000))
    short, half = (
        torchfs.record_dataset(torchfs.token_records(str(tmp_path / "tokens.bin"), 100, "uint16", stride=stride))
        for stride in (1, 50)
    )
    for dataset in (short, ConcatDataset([half, short]), *random_split(short, [0.9, 0.1]), Subset(short, range(1000))):
        with pytest.raises(ValueError, match="overlap by more than half"):
            ResumableSampler(dataset, window="1MiB")
    for dataset in (half, Subset(short, range(0, len(short), 100))):
        assert sorted(ResumableSampler(dataset, window="1MiB")) == list(range(len(dataset)))


def mean_of(dataset):
    return ResumableSampler(dataset, window="1G").state_dict()["sample_bytes"]


def make_files(folder, sizes):
    """The content of each file begins with its number."""
    folder.mkdir()
    for number, size in enumerate(sizes):
        (folder / f"{number:04}.bin").write_bytes(f"{number:<{size}}".encode())
    return folder


def test_the_mean_size_comes_from_files_and_records(tmp_path):
    files = torchfs.file_dataset(make_files(tmp_path / "files", [100, 200, 600]))
    ranges = torchfs.record_dataset((path, 0, 50) for path in files.paths)
    tokens = torchfs.record_dataset(torchfs.token_records(files.root, 10, "uint16"))
    assert [mean_of(each) for each in (files, files.paths, ranges, tokens)] == [300, 300, 50, 20]
    assert mean_of(Subset(files, [-1, 0, 0, 0])) == 225
    assert mean_of(ConcatDataset([Subset(files, [2]), Subset(files, []), ranges])) == 187
    assert list(ResumableSampler(Subset(files, []), window="1G")) == []


def numbered(content, _):
    return int(content)


def test_an_announced_epoch_resumes_after_a_compaction(nodes, agent, tmp_path):
    choose, url = random.Random(2), "torchfs:///windows"
    sizes = [choose.randrange(10_000, 40_000) for _ in range(300)]
    local = make_files(tmp_path / "windows", sizes)
    nodes.put(local)
    # Files that are written one by one get a stripe each, which a compaction replaces.
    for path in sorted(local.iterdir())[::10]:
        with fsspec.open(f"{url}/{path.name}", "wb") as file:
            file.write(path.read_bytes())
    agent.sync()

    def loader_of(root, ranks=1, rank=0):
        dataset = torchfs.file_dataset(root, numbered)
        return DataLoader(dataset, 10, sampler=ResumableSampler(dataset, ranks, rank, window="3MB"), num_workers=1)

    def read(loader, steps=None):
        return flat(islice(loader.sampler.track(loader), steps))

    seen, expected = [], read(loader_of(local))
    for rank in range(2):
        loader = torchfs.announce(loader_of(url, 2, rank), name=f"windows {rank}")
        seen += read(loader, 6)
        assert seen[-60:] == read(loader_of(local, 2, rank), 6)
    state = loader.sampler.state_dict()

    assert int(nodes.run("compact", "/windows").split()[0]) >= 30
    assert read(loader_of(url)) == expected
    loader = torchfs.announce(loader_of(url), name="windows resumed")
    loader.sampler.load_state_dict(state)
    seen += read(loader)
    assert sorted(seen) == list(range(300))
    orders = [each for each in torchfs.find_mount(url).announced()["epochs"] if "windows resumed" in str(each["name"])]
    assert [(each["epoch"], each["entries"]) for each in orders] == [(0, 180), (1, 300)]

    dataset = loader.dataset
    assert mean_of(dataset) == mean_of(list(dataset.paths)) == state["sample_bytes"]
    dataset._sizes = array("Q", sizes)
    assert mean_of(dataset) == state["sample_bytes"]


def test_the_program_of_the_page_runs(nodes, agent, tmp_path):
    nodes.put(make_files(tmp_path / "windows-page", [100] * 70))
    (code,) = page_code("python/window-shuffle.md", "")
    run_ranks(partial(run_page, code.replace("torchfs:///photos", "torchfs:///windows-page"), tmp_path))


def run_page(code, folder):
    assert run_code(code, folder)["sampler"].state_dict()["consumed"] == 70
