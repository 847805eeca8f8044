"""The order of a large dataset is computed, and is announced in growing parts. Nothing is held or asked for each sample."""

import json
import re
from itertools import islice
from pathlib import Path

import pytest
import torch
from programs import run_ranks
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, Sampler, Subset

import torchfs
from torchfs._client.handles import put
from torchfs._datasets.listed_files import ListedFiles, ListsFiles
from torchfs._orders.loaders import _announcers
from torchfs._orders.samples import SampleFiles
from torchfs._samplers.permutation import KeyedPermutation
from torchfs.agent_mount import AgentMount
from torchfs.resumable import ResumableSampler

LARGE = 100_000_000


class Length:
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length


def test_the_permutation_is_a_bijection_for_all_small_sizes():
    assert list(KeyedPermutation(0, 0, 0).samples(range(0))) == []
    # The network has a near-square number of cells.
    for length in [*range(1, 2000), *(side * side + more for side in range(45, 101) for more in (-1, 0, 1, side, side + 1))]:
        counts = KeyedPermutation(length, length % 7, 0).at(torch.arange(length)).bincount()
        assert len(counts) == length and counts.all(), length


def test_the_permutation_is_that_of_saved_states():
    for length, expected in [
        (10, [9, 0, 6]),
        (LARGE, [90864560, 9373520, 79793318]),
        (2**62 + 5, [1710375358636007368, 864817430898341112, 3305764550926945037]),
    ]:
        permutation = KeyedPermutation(length, 5, 2)
        assert list(permutation.samples(range(length - 2, length + 1))) == expected
        # Python's numbers do not overflow.
        assert permutation._permuted(length - 1) == int(permutation._permuted(torch.tensor(length - 1)))


def test_the_permutation_is_that_of_the_rust_library():
    vectors = json.loads((Path(__file__).parents[2] / "torchfs-core/src/data/permutation_vectors.json").read_text())
    assert len(vectors) > 20
    for length, seed, epoch, place, sample in vectors:
        assert list(KeyedPermutation(length, seed, epoch).samples(range(place, place + 1))) == [sample]


def independence(first, second, length):
    """Chi-squared of two sequences of samples in 32 x 32 classes. Chance gives 1,023, with a deviation of 45."""
    counts = (first * 32 // length * 32 + second * 32 // length).bincount(minlength=1024).double()
    return float(((counts - counts.mean()) ** 2).sum() / counts.mean())


@pytest.mark.parametrize("length", [2**21 + 1, LARGE, 10 * LARGE])
def test_a_sample_tells_nothing_about_others(length):
    places = torch.arange(50_000)
    permutation = KeyedPermutation(length, 0, 0)
    samples = permutation.at(places)
    for other in [
        # The next place, that of the next batch of a rank, and the same column of the next row.
        *(permutation.at(places + distance) for distance in (1, 256, permutation._columns)),
        KeyedPermutation(length, 0, 1).at(places),
        KeyedPermutation(length, 1, 0).at(places),
        places * length // len(places),
        samples % 32 * length // 32 + 1,
    ]:
        assert 800 < independence(samples, other, length) < 1250


def test_the_order_is_that_of_a_distributed_sampler_up_to_the_stated_size():
    for length, shuffle in ((2_097_152, 1), (2_097_153, 4)):
        ours, theirs = (kind(Length(length), 1000, 999) for kind in (ResumableSampler, DistributedSampler))
        assert (list(ours) == list(theirs), ours.state_dict()["shuffle"]) == (shuffle == 1, shuffle)


def test_other_ranks_continue_a_computed_order():
    whole = list(islice(ResumableSampler(Length(LARGE), seed=3), 30_000))
    stopped = ResumableSampler(Length(LARGE), 2, 1, seed=3)
    assert list(islice(stopped, 4500)) == whole[1:9000:2]
    resumed = ResumableSampler(Length(LARGE), 3, 2)
    resumed.load_state_dict(stopped.state_dict())
    assert list(islice(resumed, 7000)) == whole[9002::3]
    resumed.load_state_dict({**stopped.state_dict(), "consumed": LARGE - 1})
    assert list(resumed) == [whole[1]]


def peak_mib():
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def growth_mib(work):
    """How much more memory `work` takes for a large dataset than for a small one."""

    def measure():
        work(10_000)
        small = peak_mib()
        work(LARGE)
        return peak_mib() - small

    return run_ranks(measure)[0]


WINDOW = {"window": "256MiB", "sample_bytes": "12KB"}


@pytest.mark.parametrize("make, options", [
    (Length, {}),
    (Length, {"shuffle": False}),
    (Length, WINDOW),
    (range, {}),
    (lambda length: ConcatDataset([Subset(Length(length), range(5, length)), range(5)]), WINDOW),
], ids=["full", "unshuffled", "window", "range", "window of a subset"])
def test_a_rank_holds_nothing_for_each_sample(make, options):
    def work(length):
        first, second = (ResumableSampler(make(length), ranks, 1, **options) for ranks in (2, 8))
        list(islice(first, 10_000))
        second.load_state_dict({**first.state_dict(), "consumed": length // 2})
        assert next(iter(second)) < length
        second.set_epoch(1)
        assert next(iter(second)) < length

    assert growth_mib(work) < 20


class AgentListing(Length):
    """The listing of an index. It refuses to tell all names or sizes."""

    is_indexed, digest, bound, snapshot_id, state_ids = True, "0", None, None, ()

    def __init__(self, length, pattern="{:09}"):
        super().__init__(length)
        self.pattern, self.names_left = pattern, 30_000

    @property
    def sizes(self):
        raise AssertionError("the sizes were listed")

    def names(self, numbers):
        found = list(map(self.pattern.format, numbers))
        self.names_left -= len(found)
        assert self.names_left >= 0, "the names were listed"
        return found


class Indexed(ListsFiles):
    def __init__(self, agent, length, **options):
        self._agent, self._listed = agent, ListedFiles("torchfs:///large/", AgentListing(length, **options), range(length))

    def __len__(self):
        return len(self._listed)

    def __getitem__(self, index):
        return index

    def __getitems__(self, indices):
        return indices


@pytest.fixture
def parts(agent, monkeypatch):
    """A list that gets the epoch and the numbers of each part, in place of the agent."""
    sent = []
    monkeypatch.setattr(AgentMount, "announce_indices", lambda _, header, numbers: sent.append((header["epoch"], [*numbers])))
    return sent


class Backwards(Sampler):
    def __init__(self, dataset):
        self.length = len(dataset)

    def __len__(self):
        return self.length

    def __iter__(self):
        yield from reversed(range(self.length))


@pytest.mark.parametrize("kind", [ResumableSampler, Backwards])
def test_an_announced_loader_holds_nothing_for_each_sample(kind, agent, parts):
    def work(length):
        dataset = Indexed(agent, length)
        loader = torchfs.announce(DataLoader(dataset, 256, sampler=kind(dataset), collate_fn=len))
        assert sum(islice(loader, 200)) == min(length, 51_200)

    assert growth_mib(work) < 20


@pytest.mark.parametrize("workers, batch_size, sizes", [
    (0, 256, [2048, 8192, 32768, 65536, 65536, 25920]),
    (2, 1024, [6144, 24576, 65536, 65536, 38208]),
])
def test_parts_grow_and_stay_one_or_two_ahead(workers, batch_size, sizes, agent, parts):
    dataset = Indexed(agent, 200_000)
    sampler = ResumableSampler(dataset)
    loader, seen = torchfs.announce(DataLoader(dataset, batch_size, sampler=sampler, num_workers=workers, collate_fn=list)), []
    for batch in loader:
        assert seen or len(parts) == 1
        seen += batch
        known = sum(len(numbers) for epoch, numbers in parts if epoch == 0)
        assert len(seen) <= sampler._drawn <= known <= sampler._drawn + 2 * 65536
        if len(seen) > batch_size and workers == 0:
            # The part after the one that is read is on its way.
            _announcers.get(sampler).await_part()
            assert sum(len(numbers) for _, numbers in parts[:-1]) >= len(seen) or len(parts) >= len(sizes)
    assert [len(numbers) for _, numbers in parts] == [*sizes, sizes[0]]
    assert [number for _, numbers in parts[:-1] for number in numbers] == seen
    sampler.set_epoch(1)
    assert parts[-1] == (1, list(islice(sampler, sizes[0])))


def test_an_announced_epoch_makes_its_stored_order_once(agent, parts, monkeypatch):
    made, randperm = [], torch.randperm
    monkeypatch.setattr(torch, "randperm", lambda length, **options: made.append(length) or randperm(length, **options))
    dataset = Indexed(agent, 1_000_000)
    next(iter(torchfs.announce(DataLoader(dataset, 256, sampler=ResumableSampler(dataset)))))
    assert made == [1_000_000] and [len(numbers) for _, numbers in parts] == [2048]


@pytest.fixture(scope="module")
def tokens(agent):
    assert not any(put(agent, [("/large-tokens/a", bytes(range(100)))]))
    return "torchfs:///large-tokens/a"


def test_only_datasets_on_an_index_begin_with_a_short_part(agent, tokens):
    def sizes(dataset):
        files = SampleFiles(dataset)
        return files.first_part_samples, files.part_samples

    files = Indexed(agent, 9)
    records = torchfs.record_dataset(torchfs.token_records(tokens, 2, "uint8"))
    assert sizes(files) == sizes(ConcatDataset([Subset(files, [1, 2]), files])) == (2048, 65536)
    assert sizes(records) == (65536, 65536)
    records.records._is_indexed = True
    assert sizes(Subset(records, [0])) == (2048, 65536)
    files._listed.listing.is_indexed = False
    assert sizes(files) == (4194304, 4194304)


def test_a_state_fits_the_same_samples_with_and_without_an_index(agent, tokens):
    def records(is_indexed):
        found = torchfs.token_records(tokens, 2, "uint8")
        found._is_indexed = is_indexed
        return torchfs.record_dataset(found)

    def local(pattern):
        return [f"/copy/{pattern.format(number)}" for number in range(100)]

    for same, other in [
        ([Indexed(agent, 100), local("{:09}")], [Indexed(agent, 100, pattern="{:08}"), local("{:08}")]),
        ([records(True), records(False)], [Subset(records(True), range(49, -1, -1))]),
        ([Subset(each, [5, 7]) for each in (Indexed(agent, 100), local("{:09}"))], [Subset(Indexed(agent, 100), [7, 5])]),
    ]:
        states = [ResumableSampler(dataset).state_dict() for dataset in same]
        assert states[0]["fingerprint"] >= 2**48 > states[1]["fingerprint"]
        for state in states:
            for dataset in same:
                ResumableSampler(dataset).load_state_dict(state)
            for dataset in other:
                with pytest.raises(ValueError, match="other samples"):
                    ResumableSampler(dataset).load_state_dict(state)
