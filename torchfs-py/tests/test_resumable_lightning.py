"""`ResumableSampler` under Lightning, which resumes from its own checkpoint with another number of ranks."""

import random
import warnings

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
            return loader()

        def val_dataloader(self):
            return DataLoader(range(2))

        def on_train_start(self):
            if "call" in by:
                resume_lightning(self.trainer)

        def training_step(self, batch):
            samples = torch.cat(batch) if isinstance(batch, list) else batch
            seen.extend((self.current_epoch, sample) for sample in samples.tolist())
            return self.layer(torch.ones(1)).sum()

        def validation_step(self, batch):
            validated.add(self.current_epoch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def saver(moment):
        return lambda trainer, *_: trainer.save_checkpoint(folder / f"{moment}-{trainer.global_step}.ckpt")

    warnings.filterwarnings("ignore", "torchfs: the .* loader is not announced")
    seen, validated = [], set()
    hooks = {"batch": "train_batch_end", "validation": "validation_end", "epoch": "train_epoch_end", "start": "train_epoch_start"}
    callbacks = [package.callbacks.LambdaCallback(**{f"on_{hook}": saver(moment) for moment, hook in hooks.items()})]
    callbacks += [AnnounceCallback()] if "callback" in by else []
    options = {"devices": 1, "max_epochs": EPOCHS, **QUIET, **options}
    trainer = package.Trainer(accelerator="cpu", callbacks=callbacks, enable_checkpointing=False, **options)
    trainer.fit(Model(), ckpt_path=checkpoint)
    saver("end")(trainer)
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
        with pytest.raises(ValueError, match="lacks the position"):
            train(tmp_path / "inside", plain, tmp_path / "batch-5.ckpt")

    run_ranks(program)


def test_the_next_epoch_may_have_other_data(tmp_path):
    def program():
        train(tmp_path, lambda: DataLoader(range(30), 2, sampler=ResumableSampler(range(30))), max_steps=4)
        assert train(tmp_path / "next", plain, tmp_path / "end-4.ckpt")[0] == whole_run()[24:]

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
        for moment, step in ("batch", 17), ("batch", 24), ("epoch", 24):
            seen, _ = train(tmp_path / "same", loader, tmp_path / f"{moment}-{step}.ckpt")
            assert seen == whole[len(whole) * step // 36 :]
        with pytest.raises(ValueError, match=refusal):
            train(tmp_path / "more", lambda: loader(2, 0), tmp_path / "batch-17.ckpt")

    run_ranks(program)
