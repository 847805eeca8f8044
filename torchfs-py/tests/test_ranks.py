"""Ranks that divide a dataset agree on it, and no other job is refused. test_composed_datasets.py draws whole jobs."""

import os
import time
import warnings
from functools import partial
from itertools import chain, islice

import pytest
import torch
import torch.distributed as dist
from programs import run_ranks

# isort: split
import lightning
import pyarrow
import pyarrow.parquet
from accelerate import Accelerator
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Subset

import torchfs
from torchfs import ResumableSampler

DIFFERENT = "divide one dataset, but"


def outcomes(program, ranks=2, *, joins=True):
    """For each rank, the result of `program(rank)`, or the text of its error."""

    def one_rank():
        warnings.simplefilter("ignore")
        if joins:
            dist.init_process_group("gloo")
        try:
            return program(int(os.environ["RANK"]))
        except (RuntimeError, ValueError) as error:
            return str(error)

    return run_ranks(one_rank, ranks)


def read(dataset, sampler):
    return list(chain.from_iterable(torchfs.announce(DataLoader(dataset, 2, sampler=sampler, collate_fn=list))))


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr("torchfs._samplers.agreement._WAIT_SECONDS", 0.2)


KINDS = pytest.mark.parametrize("kind", [ResumableSampler, DistributedSampler])


@KINDS
def test_a_split_without_a_common_seed_is_refused(kind):
    def program(rank):
        train = Subset(range(100), torch.randperm(100, generator=torch.Generator().manual_seed(rank))[:80].tolist())
        return read(train, kind(train))

    assert all(f"{DIFFERENT} have other samples" in each for each in outcomes(program))


def test_a_seed_for_each_rank_is_refused_if_it_shuffles():
    assert all("with the seeds" in each for each in outcomes(lambda rank: list(ResumableSampler(range(4), seed=rank))))
    assert outcomes(lambda rank: list(ResumableSampler(range(4), shuffle=False, seed=rank))) == [[0, 2], [1, 3]]


@KINDS
def test_ranks_may_have_their_own_files(kind):
    def program(rank):
        own = range(10 * rank, 11 * rank + 4)
        of_machine = range(100 * (rank // 2), 102 * (rank // 2) + 4)
        return sorted(read(own, kind(own, 1, 0))) == list(own), read(of_machine, kind(of_machine, 2, rank % 2, shuffle=False))

    assert outcomes(program, 4) == [(True, [0, 2]), (True, [1, 3]), (True, [100, 102, 104]), (True, [101, 103, 105])]


def test_replicas_on_machines_with_other_files_are_refused():
    """Each machine has two ranks of tensor parallelism, which read the same share."""
    results = outcomes(lambda rank: list(ResumableSampler(range(10 + rank // 2), 2, rank // 2)), 4)
    assert all(DIFFERENT in each for each in results)


def test_replicas_in_which_one_rank_reads_are_compared(monkeypatch):
    monkeypatch.setattr("torchfs._samplers.agreement._WAIT_SECONDS", 0.5)

    def program(rank):
        sampler = None if rank % 2 else ResumableSampler(range(10 + rank), 2, rank // 2)
        dist.barrier()
        return DIFFERENT if sampler is None else list(sampler)

    assert all(DIFFERENT in each for each in outcomes(program, 4))


def test_a_dataset_that_grows_is_compared_again():
    def program(rank):
        dataset = list(range(4))
        for _ in range(2):
            read(dataset, DistributedSampler(dataset))
            dataset += range(2 + rank)

    assert all(f"{DIFFERENT} have" in each for each in outcomes(program))


def test_an_undivided_loader_of_one_rank_is_not_counted():
    def program(rank):
        samples = []
        for length, ranks in [(4, 2), (6, 1), (8, 2), (10, 2)]:
            if ranks == 2 or rank == 0:
                samples.append(len(list(ResumableSampler(range(length), ranks, rank))))
        return samples

    assert outcomes(program) == [[2, 6, 4, 5], [2, 4, 5]]


@KINDS
def test_a_loader_of_one_rank_neither_hangs_nor_is_taken_for_another(kind, short_wait):
    def load(dataset):
        return read(dataset, kind(dataset, shuffle=False))

    def program(rank):
        extra = load(range(100, 104)) if rank == 0 else None
        return extra, load(range(4))

    assert outcomes(program) == [([100, 102], [0, 2]), (None, [1, 3])]


def test_a_late_rank_raises_at_once_and_the_early_one_at_its_next_pass(short_wait):
    def program(rank):
        if rank == 1:
            dist.barrier()
        sampler = ResumableSampler(range(4 + rank))
        if rank == 0:
            assert len(list(sampler)) == 2
            dist.barrier()
        dist.barrier()
        return list(sampler)

    assert all(DIFFERENT in each for each in outcomes(program))


def test_a_rank_goes_on_after_the_store_has_ended():
    def program(rank):
        sampler = ResumableSampler(range(4), shuffle=False)
        store = dist.distributed_c10d._get_default_store()
        dist.barrier()
        if rank == 0:
            del store
            return dist.destroy_process_group()
        with pytest.raises(RuntimeError):
            for _ in range(1000):
                store.add("probe", 1)
                time.sleep(0.01)
        return list(sampler)

    assert outcomes(program) == [None, [1, 3]]


class Stream(IterableDataset):
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        return iter(self.sampler)


def test_a_sampler_in_a_worker_is_compared_too():
    def program(rank):
        loader = DataLoader(Stream(ResumableSampler(range(4 + rank))), num_workers=1, multiprocessing_context="fork")
        dist.barrier()
        return list(loader)

    assert all(DIFFERENT in each for each in outcomes(program))


def test_a_pass_from_before_the_group_does_not_continue_in_it():
    def program(rank):
        del os.environ["WORLD_SIZE"]
        sampler = ResumableSampler(range(100))
        samples = iter(sampler)
        next(samples)
        dist.init_process_group("gloo", rank=rank, world_size=2)
        with pytest.raises(RuntimeError, match="began before the process group"):
            list(samples)
        return len(sampler), list(sampler)

    assert outcomes(program, joins=False) == [(50, list(DistributedSampler(range(100), 2, rank))) for rank in range(2)]


@pytest.mark.parametrize("kind", ["plain", "window", "rows", "mix"])
@pytest.mark.parametrize("saved_ranks", [None, 2, 3])
def test_a_sampler_from_before_the_group_equals_one_from_after_it(kind, saved_ranks, tmp_path):
    pyarrow.parquet.write_table(pyarrow.table({"row": range(600)}), tmp_path / "0.parquet", row_group_size=10)
    rows = torchfs.record_dataset(torchfs.parquet_records(tmp_path / "0.parquet", rows=True, window_groups=4))
    make = {
        "plain": partial(ResumableSampler, range(601), pad=False),
        "window": partial(ResumableSampler, range(600), window=100, sample_bytes=1),
        "rows": partial(ResumableSampler, rows),
        "mix": partial(ResumableSampler, torchfs.concat_dataset([rows, range(50)]), weights=[3, 1]),
    }[kind]
    state = None
    if saved_ranks:
        saver = make(saved_ranks, 0)
        saver.set_epoch(1)
        list(islice(saver, 7))
        state = saver.state_dict()

    def loaded(sampler):
        if state:
            sampler.load_state_dict(state)
        return sampler

    def program(_):
        early = loaded(make())
        dist.init_process_group("gloo")
        return [(len(each), list(each), each.state_dict()) for each in (early, loaded(make()))]

    assert all(early == late for early, late in outcomes(program, joins=False))


def test_lightning_forks_its_ranks_after_the_sampler_is_made(tmp_path):
    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            with open(tmp_path / "seen", "a") as file:
                print(*batch.tolist(), file=file)
            return self.layer(torch.ones(1)).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def program():
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
        trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp_fork", max_epochs=1, **quiet)
        trainer.fit(Model(), DataLoader(range(24), 2, sampler=ResumableSampler(range(24))))

    run_ranks(program)
    assert sorted(map(int, (tmp_path / "seen").read_text().split())) == list(range(24))


def test_accelerate_divides_only_one_dataset_and_only_once():
    def program(rank):
        prepare = Accelerator().prepare
        with pytest.raises(ValueError, match="divided among 2 ranks twice"):
            list(prepare(DataLoader(range(24), 2, sampler=ResumableSampler(range(24)))))

        whole = ResumableSampler(range(24), 1, 0)
        positions = [whole.state_dict()["consumed"] for _ in prepare(DataLoader(range(24), 2, sampler=whole))]
        assert positions == list(range(4, 25, 4))
        return list(prepare(torchfs.announce(DataLoader(range(24 + rank), 2))))

    assert all(DIFFERENT in each for each in outcomes(program, joins=False))
