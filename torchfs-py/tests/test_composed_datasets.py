"""Random datasets in random training loops, with stops, workers and other numbers of ranks.

The oracle is one uninterrupted, unannounced pass over a local copy. Jobs of real processes also draw their launcher and their
mistakes: they read each sample equally often, or raise on all ranks. TORCHFS_COMPOSED_SEEDS=500 tries more seeds.
"""

import os
import pickle
import random
import shutil
import warnings
from collections import Counter
from functools import partial
from itertools import chain, islice, product

import pytest
import torch.distributed as dist
from programs import run_ranks
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, DistributedSampler, IterableDataset, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

# isort: split
import pyarrow
import pyarrow.parquet

import torchfs
from torchfs import ResumableSampler

SEEDS = range(int(os.environ.get("TORCHFS_COMPOSED_SEEDS", "30")))
# Their datasets have rows of Parquet, whose order depends on the number of ranks.
ROW_SEEDS = range(600_000, 600_000 + len(SEEDS) * 3 // 5)
EPOCHS = 3
# The samples of all ranks in one step. Every dataset has a multiple of it, so no epoch is padded.
STEP = 6
COUNT = 3 * STEP
URL = "torchfs:///composed"

pytestmark = pytest.mark.filterwarnings(
    "ignore:'set_vital' is deprecated",
    "ignore:torchfs.*(Unknown|prefetched|TorchFS mount|only from files|samples and .* paths|were not found)",
)


@pytest.fixture(scope="module")
def local(agent, nodes, tmp_path_factory):
    """The local copy of the snapshots v1 and v2. In v3, each source has other samples, and equally many."""
    root = tmp_path_factory.mktemp("local") / "composed"
    for first, labels in ((1, ["v3"]), (0, ["v1", "v2"])):
        shutil.rmtree(root, ignore_errors=True)
        for source in "abc":
            (root / source).mkdir(parents=True)
            names = [f"{source}{number:02}" for number in range(first, first + COUNT)]
            (root / f"{source}.txt").write_text("\n".join(f"line {name}" for name in names))
            table = pyarrow.table({"row": names})
            pyarrow.parquet.write_table(table, root / f"{source}.parquet", row_group_size={"a": 1, "b": 4, "c": 7}[source])
            for name in names:
                (root / source / f"{name}.bin").write_text(name)
        nodes.run("sync", "--delete", "--checksum", root, "//composed")
        for label in labels:
            nodes.run("snapshot", "/composed", label, tries=60, reason="counting")
    return str(root)


class Transformed:
    def __init__(self, base):
        self.base = base

    def __len__(self):
        return len(self.base)

    def __getitem__(self, index):
        return self.base[index], "transformed"


class Fold:
    def __init__(self, base, chosen):
        self.base = base
        self.chosen = chosen

    def __len__(self):
        return len(self.chosen)

    def __getitem__(self, index):
        return self.base[self.chosen[index]]


class Twice(Transformed):
    def __len__(self):
        return 2 * len(self.base)

    def __getitem__(self, index):
        return self.base[index % len(self.base)]


class Limited:
    """It lists more files than it has samples."""

    def __init__(self, directory):
        self.samples = [f"{directory}/{name}" for name in torchfs.listing(directory)]

    def __len__(self):
        return len(self.samples) - STEP

    def __getitem__(self, index):
        return torchfs.read_many([self.samples[range(len(self))[index]]])[0]


class Crops(Limited):
    """It lists fewer."""

    def __len__(self):
        return len(self.samples) + STEP

    def __getitem__(self, index):
        return torchfs.read_many([self.samples[index * len(self.samples) // len(self)]])[0], index


class ShortSubset(Subset):
    def __len__(self):
        return len(self.indices) - 1


class Unknown:
    def __len__(self):
        return STEP

    def __getitem__(self, index):
        return int(index)


class LazyHandle:
    """It lists its files under a name of its own. A sample tells whether its handle was inherited through a fork."""

    def __init__(self, directory):
        self.files = [f"{directory}/{name}" for name in torchfs.listing(directory)]
        self.opened_by = None

    @property
    def dataset(self):
        self.opened_by = self.opened_by or os.getpid()
        return self.opened_by

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        return torchfs.read_many([self.files[index]])[0], "own" if self.dataset == os.getpid() else "inherited"


def composed(choose, root, depth, has_rows=False):
    if depth == 0:
        source = f"{root}/{choose.choice('abc')}"
        if has_rows:
            rows = torchfs.parquet_records(f"{source}.parquet", rows=True, window_groups=choose.choice([1, 2, 3, None]))
            return torchfs.record_dataset(rows)
        kind = choose.choice([torchfs.file_dataset, LazyHandle, Limited, Crops, None])
        return kind(source) if kind else torchfs.record_dataset(torchfs.line_records(f"{source}.txt"))
    base = composed(choose, root, depth - 1, has_rows)
    kind = choose.choice([Transformed, Transformed, Twice, Subset, ShortSubset, Fold, ConcatDataset, torchfs.concat_dataset])
    if kind in (Transformed, Twice):
        return kind(base)
    if kind is ShortSubset:
        return kind(base, [*choose.sample(range(len(base)), len(base)), 0])
    if kind in (Subset, Fold):
        return kind(base, choose.sample(range(len(base)), STEP * choose.randint(2, len(base) // STEP)))
    return kind([base, Unknown() if choose.random() < 0.2 else composed(choose, root, choose.randrange(depth))])


def sampler_of(seed, root, ranks=1, rank=0):
    """A new dataset and its sampler, as a new process makes them."""
    dataset, options = dataset_of(seed, root)
    return ResumableSampler(dataset, ranks, rank, seed=seed, **options)


def dataset_of(seed, root):
    """With the options for its sampler."""
    choose = random.Random(f"dataset {seed}")
    dataset = composed(choose, root, choose.randint(0, 3), has_rows=seed in ROW_SEEDS)
    options = {"shuffle": choose.random() < 0.9}
    if choose.random() < 0.35:
        dataset = torchfs.concat_dataset([dataset, composed(choose, root, choose.randint(0, 2))])
        options.update(weights=[choose.randint(1, 5), 2], epoch_samples=choose.choice([None, 4 * STEP]))
    return dataset, options


# A loop yields each batch with a function for the state, and None with that function after each epoch.


def epochs_of(sampler, batches, saved):
    for epoch in range(sampler.epoch, EPOCHS):
        sampler.set_epoch(epoch)
        yield from ((batch, saved.state_dict) for batch in batches())
        yield None, saved.state_dict


def loaded(target, state):
    if state:
        target.load_state_dict(state)
    return target


def tracked_loop(sampler, size, workers, state):
    loader = torchfs.announce(DataLoader(sampler.dataset, size, sampler=sampler, num_workers=workers, collate_fn=list))
    return epochs_of(sampler, partial(sampler.track, loader), loaded(sampler, state))


def stateful_loop(sampler, size, workers, state, saves_sampler=False):
    loader = torchfs.announce(StatefulDataLoader(sampler.dataset, size, sampler=sampler, num_workers=workers, collate_fn=list))
    return epochs_of(sampler, lambda: loader, loaded(sampler if saves_sampler else loader, state))


def plain_loop(sampler, size, workers, state, ignores_result=False):
    def batches():
        order = BatchSampler(sampler, size, False)
        announced = torchfs.announce_order(order, sampler.dataset)
        return ([sampler.dataset[index] for index in batch] for batch in (order if ignores_result else announced))

    return epochs_of(sampler, batches, loaded(sampler, state))


class Stream(IterableDataset):
    """One order for all epochs, as a packer of documents has it."""

    def __init__(self, sampler):
        self.sampler = sampler
        self.state_dict = sampler.state_dict
        self.load_state_dict = sampler.load_state_dict

    def order(self):
        while self.sampler.epoch < EPOCHS:
            yield from self.sampler
            self.sampler.set_epoch(self.sampler.epoch + 1)

    def __iter__(self):
        for index in torchfs.announce_order(self.order(), self.sampler.dataset):
            yield self.sampler.dataset[index]


def stream_loop(sampler, size, workers, state):
    loader = loaded(StatefulDataLoader(Stream(sampler), size, num_workers=min(workers, 1), collate_fn=list), state)
    return ((batch, loader.state_dict) for batch in loader)


LOOPS = [
    tracked_loop,
    stateful_loop,
    partial(stateful_loop, saves_sampler=True),
    plain_loop,
    partial(plain_loop, ignores_result=True),
    stream_loop,
]


def without_snapshot(state):
    if not isinstance(state, dict):
        return state
    return {key: without_snapshot(value) for key, value in state.items() if key != "snapshot"}


@pytest.mark.parametrize("seed", SEEDS)
def test_an_interrupted_job_gets_the_samples_of_a_plain_one(seed, local):
    plain = sampler_of(seed, local)
    expected = []
    for epoch in range(EPOCHS):
        plain.set_epoch(epoch)
        expected += [plain.dataset[index] for index in plain]

    choose = random.Random(seed)
    loop = LOOPS[seed % len(LOOPS)]
    workers = choose.choice([0, 0, 1, 2])
    steps = len(plain) // STEP
    root = f"{URL}@v1"
    state = None
    seen = []
    # One more than the steps of an epoch stops after its loop.
    for stop in (choose.choice([steps, steps + 1, choose.randint(1, steps)]), choose.randint(1, steps), None):
        ranks = choose.randint(1, 3)
        shares = []
        for rank in range(ranks):
            running = loop(sampler_of(seed, root, ranks, rank), STEP // ranks, workers, pickle.loads(pickle.dumps(state)))
            batches, savers = zip(*islice(running, stop))
            shares.append(list(chain.from_iterable(filter(None, batches))))
        state = savers[-1]()
        assert len(set(map(len, shares))) == 1
        seen += chain.from_iterable(zip(*shares))
        assert seen == expected[: len(seen)]
        if choose.random() < 0.4:
            root = choose.choice([f"{URL}@v2", URL, local])
            state = without_snapshot(state)
    assert seen == expected


# The variables with the rank and the number of ranks.
LAUNCHERS = {
    "torchrun": ("RANK", "WORLD_SIZE"),
    "srun": ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    "mpirun": ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    "fork": (),
}


@pytest.mark.parametrize("seed", [*SEEDS, *ROW_SEEDS[::2]])
def test_a_launched_job_reads_each_sample_equally_often_or_raises(seed, local):
    choose = random.Random(f"job {seed}")
    ranks = choose.randint(2, 3)
    launcher = choose.choice(list(LAUNCHERS))
    # Forked processes without a group are no job.
    group = choose.choice(["first", "first", "last", "last", "first" if launcher == "fork" else "never"])
    sets_epoch = choose.random() < 0.5
    # This rank lists the files after they have changed.
    late_rank = choose.choice([None, None, choose.randrange(ranks)])
    plain, options = dataset_of(seed, local)
    is_mix = "weights" in options
    is_ours = is_mix or group != "first" or choose.random() < 0.5
    # An unshuffled mix has the same samples in each pass, as a validation needs it.
    options["shuffle"] |= is_mix

    def program():
        warnings.simplefilter("ignore")
        rank = int(os.environ.pop("RANK"))
        del os.environ["WORLD_SIZE"], os.environ["LOCAL_RANK"], os.environ["LOCAL_WORLD_SIZE"]
        os.environ.update(zip(LAUNCHERS[launcher], (str(rank), str(ranks))))
        join = partial(dist.init_process_group, "gloo", rank=rank, world_size=ranks)
        if group == "first":
            join()
        seen = []
        try:
            dataset, _ = dataset_of(seed, f"{URL}@v3" if rank == late_rank else f"{URL}@v1")
            sampler = (ResumableSampler if is_ours else DistributedSampler)(dataset, seed=seed, **options)
            loader = torchfs.announce(DataLoader(dataset, 2, sampler=sampler, collate_fn=list))
            if group == "last":
                join()
            for epoch in range(EPOCHS):
                if sets_epoch:
                    sampler.set_epoch(epoch)
                seen += map(repr, chain.from_iterable(loader))
        except ValueError as error:
            return seen, str(error)
        return seen, None

    shares, errors = zip(*run_ranks(program, ranks))
    if group == "never" or late_rank is not None:
        cause = "no process group" if group == "never" else "divide one dataset, but have other samples"
        assert all(cause in (error or "") for error in errors), errors
        assert not any(shares)
        return

    assert not any(errors), errors
    seen = Counter(chain.from_iterable(shares))
    assert seen.total() == EPOCHS * (options.get("epoch_samples") or len(plain))
    sources = [Counter(repr(source[index]) for index in range(len(source))) for source in (plain.datasets if is_mix else [plain])]
    # Sources may share samples. Some number of whole passes over each source must leave at most one pass of each.
    assert any(
        times(sources, passes) <= seen <= times(sources, [each + is_mix for each in passes])
        for passes in product(range(seen.total() // STEP + 1), repeat=len(sources))
    )


def times(sources, passes):
    return Counter(chain.from_iterable([*source.elements()] * count for source, count in zip(sources, passes)))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_state_is_refused_in_another_snapshot_and_for_other_samples(seed, local):
    state = sampler_of(seed, f"{URL}@v1").state_dict()
    with pytest.raises(ValueError, match="snapshot"):
        sampler_of(seed, f"{URL}@v2").load_state_dict(state)
    with pytest.raises(ValueError, match="other samples|may have changed"):
        sampler_of(seed, f"{URL}@v3").load_state_dict(without_snapshot(state))


@pytest.mark.parametrize("seed", ROW_SEEDS)
def test_an_interrupted_job_neither_skips_nor_repeats_a_row(seed, local):
    choose = random.Random(seed)
    loop = LOOPS[seed % len(LOOPS)]
    workers = choose.choice([0, 0, 2])
    all_ranks = [choose.randint(1, 3) for _ in range(3)] if choose.random() < 0.7 else [2, 2, 2]
    plain = sampler_of(seed, local)
    steps = len(plain) // STEP
    state = None
    seen = []
    for ranks, stop in zip(all_ranks, (choose.randint(1, steps + 1), choose.randint(1, steps), None)):
        shares = []
        for rank in range(ranks):
            sampler = sampler_of(seed, f"{URL}@v1", ranks, rank)
            running = loop(sampler, STEP // ranks, workers, pickle.loads(pickle.dumps(state)))
            batches, savers = zip(*islice(running, stop))
            shares.append(list(chain.from_iterable(filter(None, batches))))
        state = savers[-1]()
        assert len(set(map(len, shares))) == 1
        seen += map(repr, chain.from_iterable(zip(*shares)))

    assert len(seen) == EPOCHS * len(plain)
    if len(set(all_ranks)) == 1:
        shares = [islice(plain_samples(sampler_of(seed, local, ranks, rank)), len(seen) // ranks) for rank in range(ranks)]
        assert seen == list(map(repr, chain.from_iterable(zip(*shares))))
    if plain._mix is None or len(plain._mix.sources) == 1:
        expected = Counter(repr(plain.dataset[index]) for index in range(len(plain)))
        assert all(Counter(seen[start : start + len(plain)]) == expected for start in range(0, len(seen), len(plain)))


@pytest.mark.parametrize("seed", ROW_SEEDS)
def test_each_loop_has_each_index_once(seed, local):
    choose = random.Random(seed)
    for _ in range(5):
        parts = [composed(choose, local, choose.randint(0, 2), has_rows) for has_rows in (True, False, False)]
        dataset = ConcatDataset(choose.sample(parts, len(parts)))
        ranks = choose.randint(1, 3)
        samplers = [ResumableSampler(dataset, ranks, rank, seed=seed) for rank in range(ranks)]
        for _ in range(2):
            assert sorted(chain.from_iterable(samplers)) == list(range(len(dataset)))


@pytest.mark.parametrize("seed", ROW_SEEDS)
def test_batches_of_sorted_rows_are_mixed_as_by_a_full_shuffle(seed, tmp_path):
    choose = random.Random(seed)
    classes = choose.choice([10, 30])
    labels = sorted(choose.choices(range(classes), k=3000))
    cuts = [0, *sorted(choose.sample(range(1, len(labels)), choose.randint(0, 2))), len(labels)]
    parts = []
    for start, end in zip(cuts, cuts[1:]):
        path = tmp_path / f"{start}.parquet"
        pyarrow.parquet.write_table(pyarrow.table({"label": labels[start:end]}), path, row_group_size=choose.choice([20, 100]))
        parts.append(torchfs.record_dataset(torchfs.parquet_records(path, rows=True)))
    dataset = choose.choice([Transformed, lambda whole: whole])(torchfs.concat_dataset(parts))

    def classes_in_a_batch(indices):
        batches = list(BatchSampler(indices, 50, drop_last=True))
        return sum(len({labels[index] for index in batch}) for batch in batches) / len(batches)

    ranks = choose.randint(1, 3)
    ours = classes_in_a_batch(ResumableSampler(dataset, ranks, choose.randrange(ranks), seed=seed))
    assert ours > 0.95 * classes_in_a_batch(choose.sample(range(len(labels)), len(labels)))


def plain_samples(sampler):
    while True:
        yield from (sampler.dataset[index] for index in sampler)
        sampler.set_epoch(sampler.epoch + 1)


def tokenize(sample):
    """Only the first token is 0. Some documents are empty, and some are longer than a batch."""
    choose = random.Random(repr(sample))
    return [0, *choose.choices(range(1, 1 << 40), k=50)][: choose.choice([0, 1, 2, 3, 8, 50])]


@pytest.mark.parametrize("seed", [*SEEDS[::3], *ROW_SEEDS[::2]])
def test_an_interrupted_packer_gets_the_tokens_of_the_plain_documents(seed, local):
    choose = random.Random(seed)
    ranks = choose.randint(1, 3)
    rank = choose.randrange(ranks)
    shape = {"length": choose.choice([1, 4, 16]), "batch_size": choose.randint(1, 3), "steps": 20}
    state = None
    batches = []
    for stop in (choose.randint(0, 8), choose.randint(0, 8), None):
        sampler = sampler_of(seed, f"{URL}@v1", ranks, rank)
        loader = loaded(torchfs.PackedLoader(sampler, tokenize, **shape, num_workers=choose.choice([0, 0, 0, 2])), state)
        batches += [*islice(loader, 1), *islice(loader, stop)]
        state = loader.state_dict()

    assert len(batches) == loader.step == 20
    expected = chain.from_iterable(map(tokenize, plain_samples(sampler_of(seed, local, ranks, rank))))
    for batch in batches:
        assert len(batch["input_ids"]) == shape["batch_size"]
        for tokens, positions, labels in zip(*(batch[name].tolist() for name in ("input_ids", "position_ids", "labels"))):
            assert tokens == list(islice(expected, shape["length"]))
            assert positions == [before + 1 if token else 0 for token, before in zip(tokens, [-1, *positions])]
            assert labels == [-100, *(token or -100 for token in tokens[1:])]
    assert not list(loader)


@pytest.mark.parametrize("seed", [*SEEDS[::3], *ROW_SEEDS[::2]])
def test_each_validation_has_each_document_once_in_equally_many_steps(seed, local):
    choose = random.Random(seed)
    ranks = choose.randint(1, 3)
    length = choose.choice([4, 16])
    options = {"length": length, "batch_size": choose.randint(1, 3), "num_workers": choose.choice([0, 0, 0, 2])}
    depth = choose.randint(0, 2)
    dataset, plain = (composed(random.Random(seed), root, depth, seed in ROW_SEEDS) for root in (f"{URL}@v1", local))

    documents = []
    steps = set()
    for rank in range(ranks):
        sampler = ResumableSampler(dataset, ranks, rank, shuffle=seed % 4 == 0, drop_last=True)
        loader = torchfs.PackedLoader(sampler, lambda sample: [-1, *tokenize(sample)[1:]], validation=True, **options)
        # As in a sanity check.
        list(islice(loader, 1))
        first, second = ([[batch[name].flatten().tolist() for name in ("input_ids", "labels")] for batch in loader] for _ in "12")
        assert first == second
        steps |= {len(first), len(loader)}
        for tokens, labels in first:
            assert labels == [token if token > 0 and at % length else -100 for at, token in enumerate(tokens)]
            for token in filter(None, tokens):
                documents += [[]] if token == -1 else []
                documents[-1].append(token)
    assert len(steps) == 1
    assert sorted(documents) == sorted([-1, *tokenize(plain[index])[1:]] for index in range(len(plain)))
