"""Random datasets in random training loops, with stops, workers and other numbers of ranks.

The oracle is one uninterrupted, unannounced pass over a local copy. TORCHFS_COMPOSED_SEEDS=500 tries more seeds.
"""

import os
import pickle
import random
import shutil
from functools import partial
from itertools import chain, islice

import pytest
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, IterableDataset, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

import torchfs
from torchfs import ResumableSampler

SEEDS = range(int(os.environ.get("TORCHFS_COMPOSED_SEEDS", "30")))
EPOCHS = 3
# The samples of all ranks in one step. Every dataset has a multiple of it, so no epoch is padded.
STEP = 6
COUNT = 3 * STEP
URL = "torchfs:///composed"

pytestmark = pytest.mark.filterwarnings(
    "ignore:'set_vital' is deprecated", "ignore:torchfs.*(Unknown|mixes records|prefetched|TorchFS mount|only from files)"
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


def composed(choose, root, depth):
    if depth == 0:
        source = f"{root}/{choose.choice('abc')}"
        kind = choose.choice([torchfs.file_dataset, LazyHandle, None])
        return kind(source) if kind else torchfs.record_dataset(torchfs.line_records(f"{source}.txt"))
    base = composed(choose, root, depth - 1)
    kind = choose.choice([Transformed, Transformed, Twice, Subset, Fold, ConcatDataset, torchfs.concat_dataset])
    if kind in (Transformed, Twice):
        return kind(base)
    if kind in (Subset, Fold):
        return kind(base, choose.sample(range(len(base)), STEP * choose.randint(2, len(base) // STEP)))
    return kind([base, Unknown() if choose.random() < 0.2 else composed(choose, root, choose.randrange(depth))])


def sampler_of(seed, root, ranks=1, rank=0):
    """A new dataset and its sampler, as a new process makes them."""
    choose = random.Random(f"dataset {seed}")
    dataset = composed(choose, root, choose.randint(0, 3))
    options = {"shuffle": choose.random() < 0.9}
    if choose.random() < 0.35:
        dataset = torchfs.concat_dataset([dataset, composed(choose, root, choose.randint(0, 2))])
        options.update(weights=[choose.randint(1, 5), 2], epoch_samples=choose.choice([None, 4 * STEP]))
    return ResumableSampler(dataset, ranks, rank, seed=seed, **options)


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


@pytest.mark.parametrize("seed", SEEDS)
def test_a_state_is_refused_in_another_snapshot_and_for_other_samples(seed, local):
    state = sampler_of(seed, f"{URL}@v1").state_dict()
    with pytest.raises(ValueError, match="snapshot"):
        sampler_of(seed, f"{URL}@v2").load_state_dict(state)
    with pytest.raises(ValueError, match="other samples|may have changed"):
        sampler_of(seed, f"{URL}@v3").load_state_dict(without_snapshot(state))
