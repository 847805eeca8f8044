"""`ResumableSampler` under Lightning, which resumes from its own checkpoint with another number of ranks."""

import warnings

import pytest
import torch
from programs import run_ranks

# isort: split
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from torchfs.lightning import AnnounceCallback
from torchfs.resumable import ResumableSampler, resume_lightning

DATA = range(24)


class Model(lightning.LightningModule):
    def __init__(self, workers, calls):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.workers, self.calls, self.seen, self.validated = workers, calls, [], []

    def train_dataloader(self):
        return StatefulDataLoader(DATA, 2, sampler=ResumableSampler(DATA), num_workers=self.workers)

    def val_dataloader(self):
        return DataLoader(range(2))

    def on_train_start(self):
        if self.calls:
            resume_lightning(self.trainer)

    def training_step(self, batch):
        self.seen += [(self.current_epoch, sample) for sample in batch.tolist()]
        return self.layer(torch.ones(1)).sum()

    def validation_step(self, batch):
        self.validated.append(self.current_epoch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(folder, ranks, workers, by, checkpoint=None, **limits):
    def program():
        warnings.filterwarnings("ignore", "torchfs: the .* loader is not announced")
        moments = {
            "batch-{step}": {"every_n_train_steps": 2},
            "epoch-{epoch}": {"save_on_train_epoch_end": True},
            "validation-{epoch}": {"save_on_train_epoch_end": False, "every_n_epochs": 2},
        }
        options = {"save_top_k": -1, "auto_insert_metric_name": False}
        callbacks = [ModelCheckpoint(folder, name, **moment, **options) for name, moment in moments.items()]
        callbacks += [AnnounceCallback()] if "callback" in by else []
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
        trainer = lightning.Trainer(accelerator="cpu", devices=ranks, max_epochs=3, callbacks=callbacks, **quiet, **limits)
        model = Model(workers, "call" in by)
        trainer.fit(model, ckpt_path=checkpoint)
        return model.seen, model.validated

    results = run_ranks(program, ranks)
    return [sample for samples in zip(*(seen for seen, _ in results)) for sample in samples], set(results[0][1])


@pytest.mark.parametrize(("before", "after", "workers", "by"), [
    (1, 2, 1, ["call"]),
    (1, 2, 0, ["callback"]),
    (2, 1, 0, ["call", "callback"]),
])
def test_each_sample_is_seen_once_from_every_kind_of_checkpoint(tmp_path, before, after, workers, by):
    whole = []
    sampler = DistributedSampler(DATA, 1, 0)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        whole += [(epoch, sample) for sample in sampler]
    assert fit(tmp_path, before, workers, by) == (whole, {0, 1, 2})
    for name, consumed in {f"batch-{20 // before}": 40, f"batch-{24 // before}": 48, "epoch-1": 48, "validation-1": 48}.items():
        seen, validated = fit(tmp_path / name, after, workers, by, tmp_path / f"{name}.ckpt")
        assert seen == whole[consumed:], name
        assert validated >= set(range(consumed // 24, 3)), name


def test_a_resumed_epoch_ends_at_its_limit(tmp_path):
    def limited(name, ranks, checkpoint=None):
        return fit(tmp_path / name, ranks, 0, ["callback"], checkpoint and tmp_path / checkpoint, limit_train_batches=4)[0]

    one, two = limited("one", 1), limited("two", 2)
    assert limited("same", 1, "one/batch-2.ckpt") == one[4:]
    assert limited("at-limit", 1, "one/batch-4.ckpt") == one[8:]
    # Two steps of two ranks have reached the limit of one rank. It takes one more batch.
    assert limited("fewer", 1, "two/batch-2.ckpt") == two[8:10] + one[8:]
