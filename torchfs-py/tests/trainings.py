"""One small training in each framework, with or without TorchFS. Each runs in a process of `programs.run_ranks`."""

import os
from dataclasses import dataclass
from pathlib import Path

import accelerate
import lightning.pytorch
import pytorch_lightning
import torch
import torch.distributed as dist
from cluster import wait_for_fetches
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import Trainer, TrainingArguments

import torchfs
import torchfs.lightning
import torchfs.pytorch_lightning
import torchfs.transformers

EPOCHS = 3


@dataclass(frozen=True)
class Setting:
    framework: str
    ranks: int
    workers: int
    # "random", "seeded", "distributed" or "weighted"; with "batches" after it, the loader gets a batch sampler.
    sampler: str
    # "line" for the one line of the framework, "wrapper" for ScheduledSampler, or "plain".
    how: str = "line"
    # Words that the function of the framework looks for.
    options: str = ""
    batch: int = 4
    # Validation runs after this many steps. 0 means never.
    validate_every: int = 0

    def __str__(self):
        return f"{self.framework}, {self.ranks} ranks, {self.workers} workers, {self.sampler}, {self.how}, {self.options}"


class Numbers:
    """A sample is the number at the start of its file, and a random number, as an augmentation would draw it."""

    def __init__(self, folder):
        self.paths = sorted(map(str, Path(folder).iterdir()))

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        with open(self.paths[index], "rb", buffering=0) as file:
            return {"labels": torch.tensor([int(file.read().split()[0]), torch.randint(1000, ())])}


class PacedNumbers(Numbers):
    """Reads each batch only after the mount has what it began to fetch, also in workers that read ahead."""

    def __getitems__(self, indices):
        wait_for_fetches(torchfs.find_mount(self.paths[0]))
        return [self[index] for index in indices]


def make_numbers(folder, counts, size=10):
    for name, count in counts.items():
        Path(folder, name).mkdir(parents=True)
        for number in range(count):
            Path(folder, name, f"{number:04}").write_text(f"{number:<{size}}")


class Run:
    """Trains on `folder`. A checkpoint in `work` is saved in the second epoch, or loaded if `resume`."""

    def __init__(self, setting, folder, work, resume=False, dataset=Numbers):
        self.folder = folder
        self.setting, self.work, self.resume = setting, Path(work), resume
        self.data, self.valid = dataset(Path(folder, "train")), dataset(Path(folder, "valid"))
        self.rank = int(os.environ.get("RANK", 0))
        self.line = setting.how == "line"
        # The samples and a random number of each step, and the orders of this process at the first one.
        self.steps, self.validated, self.orders = [], [], None
        torch.manual_seed(7 + self.rank)
        FRAMEWORKS[setting.framework](self)
        self.last_random = torch.rand(1).item()

    def step(self, labels, training=True):
        if training and self.orders is None and self.setting.how != "plain":
            orders = torchfs.find_mount(self.folder).announced()["epochs"]
            self.orders = [each for each in orders if f"(pid {os.getpid()}" in (each.get("name") or "")]
        (self.steps if training else self.validated).append((labels.tolist(), torch.rand(1).item()))

    def sampler(self):
        kind, count = self.setting.sampler.split()[0], len(self.data)
        if kind == "distributed" and self.setting.framework == "accelerate":
            # `prepare` divides it among the ranks.
            return DistributedSampler(self.data, 1, 0, seed=3)
        if kind == "distributed":
            return DistributedSampler(self.data, self.setting.ranks, self.rank, seed=3)
        if kind == "weighted":
            return WeightedRandomSampler([1.0 + index % 2 for index in range(count)], count)
        return RandomSampler(self.data, generator=torch.Generator().manual_seed(self.rank) if kind == "seeded" else None)

    def wrapped(self, sampler):
        return torchfs.ScheduledSampler(sampler, self.data) if self.setting.how == "wrapper" else sampler

    def loader(self, kind=DataLoader):
        common = {"num_workers": self.setting.workers, "persistent_workers": "persistent" in self.setting.options}
        if "batches" in self.setting.sampler:
            batches = (OwnBatches if "own" in self.setting.options else BatchSampler)(self.sampler(), self.setting.batch, False)
            return kind(self.data, batch_sampler=self.wrapped(batches), **common)
        return kind(self.data, batch_size=self.setting.batch, sampler=self.wrapped(self.sampler()), **common)

    def validation_loader(self):
        return DataLoader(self.valid, self.setting.batch, num_workers=self.setting.workers)

    def announced(self, loader):
        return torchfs.announce(loader) if self.line else loader

    def validate(self, loader):
        if self.setting.validate_every and len(self.steps) % self.setting.validate_every == 0:
            for batch in loader:
                self.step(batch["labels"], training=False)


class OwnBatches(BatchSampler):
    def __init__(self, sampler, batch_size, drop_last):
        super().__init__(sampler, batch_size, drop_last)

    def __iter__(self):
        return (batch[::-1] for batch in super().__iter__())


# The steps of the second epoch before the checkpoint.
SAVED_AFTER = 2


def with_pytorch(run):
    loader, valid = run.announced(run.loader(StatefulDataLoader)), run.announced(run.validation_loader())
    checkpoint = run.work / f"loader-{run.rank}"
    if run.resume:
        loader.load_state_dict(torch.load(checkpoint))
    for epoch in range(run.resume, EPOCHS):
        if "distributed" in run.setting.sampler:
            loader.batch_sampler.sampler.set_epoch(epoch)
        for step, batch in enumerate(loader, 1):
            run.step(batch["labels"])
            run.validate(valid)
            if (epoch, step, run.resume) == (1, SAVED_AFTER, False):
                torch.save(loader.state_dict(), checkpoint)


def with_accelerate(run):
    options = run.setting.options
    configuration = accelerate.DataLoaderConfiguration(
        split_batches="split" in options,
        use_seedable_sampler="seedable" in options,
        use_stateful_dataloader="stateful" in options,
    )
    accelerator = accelerate.Accelerator(cpu=True, dataloader_config=configuration)
    assert accelerator.num_processes == run.setting.ranks
    if "stateful" in options:
        loader = accelerator.prepare(run.announced(run.loader()))
    else:
        loader = run.announced(accelerator.prepare(run.loader()))
    valid = run.announced(accelerator.prepare(run.validation_loader())) if run.setting.validate_every else None
    if run.resume:
        accelerator.load_state(run.work / "state")
    for epoch in range(run.resume, EPOCHS):
        loader.set_epoch(epoch)
        skips = run.resume and epoch == 1 and "stateful" not in options
        for step, batch in enumerate(accelerator.skip_first_batches(loader, SAVED_AFTER) if skips else loader, 1):
            run.step(batch["labels"])
            run.validate(valid)
            if (epoch, step, run.resume) == (1, SAVED_AFTER, False):
                accelerator.save_state(run.work / "state")


def with_lightning(run, package=lightning.pytorch, callback=torchfs.lightning.AnnounceCallback):
    setting = run.setting

    class Model(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def train_dataloader(self):
            return run.loader(StatefulDataLoader if "stateful" in setting.options else DataLoader)

        def val_dataloader(self):
            return run.validation_loader()

        def training_step(self, batch, _):
            run.step(batch["labels"])
            return self.weight.sum()

        def validation_step(self, batch, _):
            run.step(batch["labels"], training=False)

        def on_train_batch_end(self, outputs, batch, index):
            if (self.current_epoch, index + 1, run.resume) == (1, SAVED_AFTER, False):
                self.trainer.save_checkpoint(run.work / "state.ckpt")

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = package.Trainer(
        accelerator="cpu",
        devices=setting.ranks,
        strategy="ddp" if setting.ranks > 1 else "auto",
        max_epochs=EPOCHS,
        limit_train_batches=0.5 if "half" in setting.options else 1.0,
        limit_val_batches=1.0 if setting.validate_every else 0,
        val_check_interval=setting.validate_every or None,
        use_distributed_sampler="unsharded" not in setting.options,
        callbacks=[callback()] * run.line,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Model(), ckpt_path=run.work / "state.ckpt" if run.resume else None)


def with_trainer(run):
    setting = run.setting

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def forward(self, labels):
            run.step(labels, self.training)
            return {"loss": self.weight.sum()}

    class OwnTrainer(Trainer):
        def _get_train_sampler(self, *_):
            return run.wrapped(run.sampler())

    own = setting.sampler != "random" or setting.how == "wrapper"
    # Accelerate shards a DistributedSampler again.
    saved = len(run.data) // setting.batch // setting.ranks ** (1 + (setting.sampler == "distributed")) + SAVED_AFTER
    arguments = TrainingArguments(
        run.work,
        use_cpu=True,
        ddp_backend="gloo" if setting.ranks > 1 else None,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=setting.batch,
        per_device_eval_batch_size=setting.batch,
        dataloader_num_workers=setting.workers,
        dataloader_persistent_workers="persistent" in setting.options,
        eval_strategy="steps" if setting.validate_every else "no",
        eval_steps=setting.validate_every or None,
        save_strategy="no" if run.resume else "steps",
        save_steps=saved,
        disable_tqdm=True,
        report_to=[],
    )
    callbacks = [torchfs.transformers.AnnounceCallback()] * run.line
    trainer = (OwnTrainer if own else Trainer)(Model(), arguments, None, run.data, run.valid, callbacks=callbacks)
    assert not dist.is_initialized() or dist.get_world_size() == setting.ranks
    trainer.train(str(run.work / f"checkpoint-{saved}") if run.resume else None)


FRAMEWORKS = {
    "pytorch": with_pytorch,
    "accelerate": with_accelerate,
    "lightning": with_lightning,
    "pytorch_lightning": lambda run: with_lightning(run, pytorch_lightning, torchfs.pytorch_lightning.AnnounceCallback),
    "trainer": with_trainer,
}
