"""`ResumableSampler` under Lightning, which resumes from its own checkpoint with another number of ranks."""

import os
import random
import warnings
from functools import partial

import pytest
import torch
from programs import run_ranks

# isort: split
import lightning
import pytorch_lightning
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import torchfs
from torchfs.lightning import AnnounceCallback
from torchfs.resumable import ResumableSampler, resume_lightning

DATA = range(24)
EPOCHS = 3
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}


def stateful(workers=0):
    return StatefulDataLoader(DATA, 2, sampler=ResumableSampler(DATA), num_workers=workers)


def plain(workers=0):
    return DataLoader(DATA, 2, sampler=ResumableSampler(DATA), num_workers=workers)


def in_epoch(epoch, loader):
    loader.sampler.set_epoch(epoch)
    return loader


def packed(steps, *ranks, seed=0):
    sampler = ResumableSampler([[sample] for sample in DATA], *ranks, seed=seed)
    return torchfs.PackedLoader(sampler, length=2, batch_size=1, steps=steps)


def whole_run():
    sampler = DistributedSampler(DATA, 1, 0)
    seen = []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        seen += [(epoch, sample) for sample in sampler]
    return seen


def train(folder, loader, checkpoint=None, *, package=lightning.pytorch, by=(), **options):
    """Returns the samples with their epochs, and the validated epochs. It saves at each moment that Lightning offers."""

    class Model(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def train_dataloader(self):
            return loader(self.current_epoch) if "reload_dataloaders_every_n_epochs" in options else loader()

        def val_dataloader(self):
            return DataLoader(range(2))

        def on_train_start(self):
            if "call" in by:
                resume_lightning(self.trainer)

        def training_step(self, batch):
            samples = batch["input_ids"][0] if isinstance(batch, dict) else torch.cat(batch) if isinstance(batch, list) else batch
            seen.extend((self.current_epoch, sample) for sample in samples.tolist())
            return self.layer(torch.ones(1)).sum()

        def on_train_epoch_end(self):
            if "reload" in by:
                self.trainer.fit_loop._combined_loader = None

        def validation_step(self, batch):
            validated.add(self.current_epoch)

        def configure_optimizers(self):
            if "estimate" in by:
                assert self.trainer.estimated_stepping_batches
            return torch.optim.SGD(self.parameters(), 0.1)

    def saver(moment):
        return lambda trainer, *_: trainer.save_checkpoint(folder / f"{moment}-{trainer.global_step}.ckpt")

    warnings.filterwarnings("ignore", "torchfs: the .* loader is not announced")
    seen, validated = [], set()
    hooks = {"batch": "train_batch_end", "validation": "validation_end", "epoch": "train_epoch_end", "start": "train_epoch_start"}
    hooks |= {"step": "before_optimizer_step"}
    callbacks = [package.callbacks.LambdaCallback(**{f"on_{hook}": saver(moment) for moment, hook in hooks.items()})]
    callbacks += [AnnounceCallback()] if "callback" in by else []
    options = {"devices": 1, "max_epochs": EPOCHS, **QUIET, **options}
    trainer = package.Trainer(accelerator="cpu", callbacks=callbacks, enable_checkpointing=False, **options)
    trainer.fit(Model(), ckpt_path=checkpoint)
    saver("end")(trainer)
    if getattr(trainer.train_dataloader, "num_workers", 0):
        # The save has started workers. The garbage collector would wait 5 seconds for each.
        trainer.fit_loop._combined_loader.reset()
    if "second fit" in by:
        trainer.fit_loop.epoch_loop.max_steps = -1
        trainer.fit(Model())
    return seen, validated


def fit(folder, ranks, loader, checkpoint=None, **options):
    results = run_ranks(lambda: train(folder, loader, checkpoint, devices=ranks, **options), ranks)
    return [sample for samples in zip(*(seen for seen, _ in results)) for sample in samples], results[0][1]


@pytest.mark.parametrize(("before", "after", "loader", "options"), [
    (1, 2, lambda: stateful(1), {"package": pytorch_lightning}),
    (1, 2, lambda: plain(1), {"by": ["callback"]}),
    (2, 1, stateful, {"by": ["call", "callback"]}),
])
def test_each_sample_is_seen_once_on_other_ranks(tmp_path, before, after, loader, options):
    whole = whole_run()
    assert fit(tmp_path, before, loader, **options) == (whole, {0, 1, 2})
    for moment, consumed in ("batch", 40), ("batch", 48), ("epoch", 48), ("validation", 48):
        checkpoint = tmp_path / f"{moment}-{consumed // 2 // before}.ckpt"
        seen, validated = fit(tmp_path / "resumed", after, loader, checkpoint, **options)
        assert seen == whole[consumed:], checkpoint
        assert validated >= set(range(consumed // 24, EPOCHS)), checkpoint


@pytest.mark.parametrize("seed", range(8))
def test_a_run_that_stops_and_resumes_often_has_the_samples_of_a_whole_one(tmp_path, seed):
    choose = random.Random(seed)
    workers = int(seed < 2)
    mix = choose.choice([{}, {"weights": [1, 2], "epoch_samples": 12}])
    data = torchfs.concat_dataset([range(10), range(10, 50)]) if mix else range(12)

    def loader():
        kind = StatefulDataLoader if seed % 2 else DataLoader
        return kind(data, 2, sampler=ResumableSampler(data, **mix), num_workers=workers)

    def program():
        whole = []
        sampler = ResumableSampler(data, **mix)
        for epoch in range(EPOCHS):
            sampler.set_epoch(epoch)
            whole += [(epoch, sample) for sample in sampler]

        step, checkpoint = 0, None
        while step < 6 * EPOCHS:
            folder = tmp_path / str(step)
            stop = choose.choice([-1, step + choose.randint(1, 8)])
            seen, _ = train(folder, loader, checkpoint, max_steps=stop, val_check_interval=choose.choice([1.0, 3]))
            assert seen == whole[2 * step : 2 * stop if stop > 0 else None], (checkpoint, stop)
            saved = {(path.stem.split("-")[0], int(path.stem.split("-")[1])) for path in folder.iterdir()}
            later = sorted((moment, at) for moment, at in saved if step < at <= step + 8)
            moment = choose.choice(sorted({moment for moment, _ in later}))
            moment, step = choose.choice([each for each in later if each[0] == moment and each[1] % 6 == 0] or later)
            checkpoint = folder / f"{moment}-{step}.ckpt"

    run_ranks(program)


def test_a_resumed_epoch_ends_at_its_limit(tmp_path):
    def limited(name, ranks, checkpoint=None):
        return fit(tmp_path / name, ranks, stateful, checkpoint and tmp_path / checkpoint, limit_train_batches=4)[0]

    one, two = limited("one", 1), limited("two", 2)
    assert limited("same", 1, "one/batch-2.ckpt") == one[4:]
    assert limited("at-limit", 1, "one/batch-4.ckpt") == limited("validated", 1, "one/validation-4.ckpt") == one[8:]
    # Two steps of two ranks have reached the limit of one rank. It takes one more batch.
    assert limited("fewer", 1, "two/batch-2.ckpt") == two[8:10] + one[8:]


def test_a_checkpoint_without_a_position_resumes_only_between_epochs(tmp_path):
    def program():
        train(tmp_path, lambda: DataLoader(DATA, 2), max_epochs=1)
        assert train(tmp_path / "next", lambda: plain(1), tmp_path / "epoch-12.ckpt")[0] == whole_run()[24:]
        train(tmp_path, lambda: DataLoader(DATA, 2), max_steps=5)
        for name in "batch-5.ckpt", "end-5.ckpt":
            with pytest.raises(ValueError, match=r"lacks the position.*set_epoch\(1\)"):
                train(tmp_path / "inside", plain, tmp_path / name)
            assert train(tmp_path / "next", lambda: in_epoch(1, plain()), tmp_path / name, max_epochs=2)[0] == whole_run()[24:48]

    run_ranks(program)


def test_the_next_epoch_may_have_other_data(tmp_path):
    def program():
        train(tmp_path, lambda: DataLoader(range(30), 2, sampler=ResumableSampler(range(30))), max_steps=4)
        assert train(tmp_path / "next", plain, tmp_path / "end-4.ckpt")[0] == whole_run()[24:]
        train(tmp_path, lambda: DataLoader(range(6), 2, sampler=ResumableSampler(range(6))), max_epochs=1)
        assert train(tmp_path / "next", plain, tmp_path / "validation-3.ckpt")[0] == whole_run()[24:]

    run_ranks(program)


def replayed(*ranks):
    sampler = ResumableSampler(DATA, *ranks)
    return StatefulDataLoader(DATA, batch_sampler=BatchSampler(sampler, 2, False))


def several(*ranks):
    return [StatefulDataLoader(data, 2, sampler=ResumableSampler(data, *ranks)) for data in (DATA, range(8))]


@pytest.mark.parametrize(("loader", "refusal"), [(replayed, "not batch_sampler="), (several, "several training loaders")])
def test_loaders_that_count_batches_resume_only_on_the_same_ranks(tmp_path, loader, refusal):
    def program():
        whole, _ = train(tmp_path, loader)
        train(tmp_path, loader, max_steps=17)
        for moment, step in ("batch", 17), ("step", 23), ("end", 17), ("batch", 24), ("epoch", 24):
            seen, _ = train(tmp_path / "same", loader, tmp_path / f"{moment}-{step}.ckpt")
            assert seen == whole[len(whole) * step // 36 :]
        with pytest.raises(ValueError, match=refusal):
            train(tmp_path / "more", lambda: loader(2, 0), tmp_path / "batch-17.ckpt")

    run_ranks(program)


def test_a_stopped_epoch_of_several_plain_loaders_is_not_skipped(tmp_path):
    def loaders(epoch=0):
        return [in_epoch(epoch, plain()), plain()]

    def program():
        train(tmp_path, loaders, max_steps=2)
        with pytest.raises(ValueError, match=r"lacks the position.*set_epoch\(1\)"):
            train(tmp_path / "next", loaders, tmp_path / "end-2.ckpt")
        assert train(tmp_path / "next", lambda: loaders(1), tmp_path / "end-2.ckpt", max_steps=3)[0][:2] == whole_run()[24:26]

    run_ranks(program)


@pytest.mark.parametrize("interval", [1, 2])
def test_each_epoch_has_its_own_data_after_a_resume(tmp_path, interval):
    def loader(epoch):
        data = range(10 * epoch, 10 * epoch + 4)
        return DataLoader(data, 2, sampler=ResumableSampler(data))

    def program():
        options = {"reload_dataloaders_every_n_epochs": interval, "max_epochs": 4}
        whole, _ = train(tmp_path, loader, **options)
        train(tmp_path, loader, max_steps=3, **options)
        for moment, step in ("epoch", 4), ("end", 3), ("batch", 4), ("start", 4):
            assert train(tmp_path / "next", loader, tmp_path / f"{moment}-{step}.ckpt", **options)[0] == whole[2 * step :]

    run_ranks(program)


def test_ranks_with_their_own_samplers_have_their_own_positions(tmp_path):
    def own(rank):
        data = range(100 * rank, 100 * rank + 6)
        return DataLoader(data, 2, sampler=ResumableSampler(data, 1, 0))

    def program():
        for make in own, lambda rank: packed(3, 1, 0, seed=rank):
            folder = tmp_path / make.__name__
            loader = partial(make, int(os.environ["RANK"]))
            whole, _ = train(folder, loader, devices=2, max_epochs=1)
            assert train(tmp_path, loader, folder / "batch-1.ckpt", devices=2, max_epochs=1)[0] == whole[2:]

    run_ranks(program, 2)
    with pytest.raises(AssertionError, match="the same number of ranks"):
        run_ranks(lambda: train(tmp_path, lambda: own(0), tmp_path / "own" / "batch-1.ckpt"))


def test_each_epoch_may_have_a_packed_loader(tmp_path):
    def program():
        options = {"reload_dataloaders_every_n_epochs": 1}
        whole, _ = train(tmp_path, lambda epoch: packed(2, seed=epoch), **options)
        assert [epoch for epoch, _ in whole[::4]] == [0, 1, 2]
        for moment, step in ("epoch", 2), ("step", 3):
            seen, _ = train(tmp_path / "next", lambda epoch: packed(2, seed=epoch), tmp_path / f"{moment}-{step}.ckpt", **options)
            assert seen == whole[2 * step :]

    run_ranks(program)


def test_a_program_may_drop_its_loader_after_an_epoch(tmp_path):
    seen = run_ranks(lambda: train(tmp_path, lambda: DataLoader(range(1)), by=["reload"])[0])
    assert seen == [[(0, 0), (1, 0), (2, 0)]]


def test_a_loader_resumes_again_at_an_earlier_checkpoint(tmp_path):
    def program():
        loader = stateful()
        train(tmp_path, lambda: loader)
        for step, by in (26, ()), (13, ()), (12, ()), (14, ["estimate"]):
            seen, _ = train(tmp_path / "next", lambda: loader, tmp_path / f"batch-{step}.ckpt", by=by, max_steps=step + 1)
            assert seen == whole_run()[2 * step : 2 * step + 2]

    run_ranks(program)


@pytest.mark.parametrize("loader", [plain, replayed])
def test_a_second_fit_continues_a_stopped_epoch(tmp_path, loader):
    assert run_ranks(lambda: train(tmp_path, loader, by=["second fit"], max_steps=15)[0]) == [whole_run()]


def test_a_mix_with_a_changed_source_is_refused(tmp_path):
    def loader(end):
        data = torchfs.concat_dataset([range(10), range(10, end)])
        return DataLoader(data, 2, sampler=ResumableSampler(data, weights=[1, 1], epoch_samples=4))

    def program():
        train(tmp_path, lambda: loader(20), max_epochs=1)
        with pytest.raises(ValueError, match=r"may have changed.*set_epoch\(1\)"):
            train(tmp_path / "next", lambda: loader(21), tmp_path / "epoch-2.ckpt")
        assert len(train(tmp_path / "next", lambda: in_epoch(1, loader(21)), tmp_path / "epoch-2.ckpt")[0]) == 8

    run_ranks(program)


def test_a_dataset_with_a_state_keeps_it(tmp_path):
    class Counter:
        reads = 0

        def __len__(self):
            return 4

        def __getitem__(self, _):
            self.reads += 1
            return self.reads

        def state_dict(self):
            return {"reads": self.reads}

        def load_state_dict(self, state):
            self.reads = state["reads"]

    def loader():
        data = Counter()
        return StatefulDataLoader(data, 2, sampler=ResumableSampler(data))

    def program():
        whole, _ = train(tmp_path, loader, max_epochs=1)
        assert train(tmp_path / "next", loader, tmp_path / "step-1.ckpt", max_epochs=1)[0] == whole[2:]

    run_ranks(program)
