"""A packed run on two ranks validates and resumes under Lightning, Accelerate and `transformers.Trainer`."""

import math
import random
from itertools import islice

import pytest
import torch
from programs import run_ranks

# isort: split
import lightning
from accelerate import Accelerator
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

import torchfs
from torchfs.lightning import AnnounceCallback

CHOOSE = random.Random(0)
DOCUMENTS = [[CHOOSE.randrange(1, 50) for _ in range(CHOOSE.randint(2, 12))] for _ in range(100)]
# The first rank has far more tokens.
HELD_OUT = [[number + 1] * (3 if number % 2 else 20) for number in range(10)]


def training_loader():
    return torchfs.PackedLoader(torchfs.ResumableSampler(DOCUMENTS), length=8, batch_size=2, steps=8)


def validation_loader():
    return torchfs.PackedLoader(torchfs.ResumableSampler(HELD_OUT, shuffle=False), length=8, batch_size=2, validation=True)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.seen = []
        self.validated = []

    def train_dataloader(self):
        return training_loader()

    def val_dataloader(self):
        return validation_loader()

    def training_step(self, batch):
        self.seen.append(batch["input_ids"].tolist())
        return self.layer(torch.ones(1)).sum()

    def on_validation_start(self):
        self.validated.append([])

    def validation_step(self, batch):
        # It hangs unless all ranks take equally many steps.
        self.validated[-1] += filter(None, self.all_gather(batch["input_ids"]).flatten().tolist())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def test_lightning(tmp_path):
    def fit(callbacks, checkpoint=None, **limits):
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=5)
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        options = {"val_check_interval": 4, "callbacks": [*callbacks, saver], **limits}
        model = Model()
        trainer = lightning.Trainer(accelerator="cpu", devices=2, **quiet, **options)
        trainer.fit(model, ckpt_path=checkpoint)
        trainer.save_checkpoint(tmp_path / "end.ckpt")
        return model

    def program():
        whole = fit([AnnounceCallback()])
        assert len(whole.seen) == 8
        assert list(map(sorted, whole.validated[1:])) == [sum(HELD_OUT, [])] * 2
        assert fit([AnnounceCallback()], tmp_path / "step=5.ckpt").seen == whole.seen[5:]
        # Lightning counts the epoch as ended, and by itself loads no state of a loader then.
        assert fit([], max_steps=3).seen == whole.seen[:3]
        assert fit([], tmp_path / "end.ckpt", max_epochs=1).seen == whole.seen[3:]
        assert fit([], tmp_path / "end.ckpt", max_epochs=3).seen == []

    run_ranks(program, 2)


def test_accelerate(tmp_path):
    def program():
        accelerator = Accelerator(cpu=True)
        first = accelerator.prepare(training_loader())
        list(islice(first, 3))
        path = tmp_path / f"loader-{accelerator.process_index}.pt"
        torch.save(first.state_dict(), path)
        second = training_loader()
        second.load_state_dict(torch.load(path))
        assert [batch["labels"].tolist() for batch in second] == [batch["labels"].tolist() for batch in first]

        accelerator.register_for_checkpointing(first)
        with pytest.raises(RuntimeError, match="saves the PackedLoader of only one rank"):
            accelerator.save_state(tmp_path / "state")

    run_ranks(program, 2)


class PackedTrainer(Trainer):
    def get_train_dataloader(self):
        return training_loader()

    def get_eval_dataloader(self, eval_dataset=None):
        return validation_loader()

    def training_step(self, model, inputs, *arguments):
        self.seen.append(inputs["input_ids"].tolist())
        return super().training_step(model, inputs, *arguments)


def test_trainer(tmp_path):
    def train(checkpoint):
        config = LlamaConfig(vocab_size=50, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
        options = {"max_steps": 4, "gradient_accumulation_steps": 2, "save_steps": 2, "disable_tqdm": True}
        trainer = PackedTrainer(LlamaForCausalLM(config), TrainingArguments(tmp_path, use_cpu=True, **options))
        trainer.seen = []
        trainer.train(checkpoint)
        return trainer

    def program():
        whole = train(None)
        assert len(whole.seen) == 8
        assert whole.evaluate()["eval_loss"] == whole.evaluate()["eval_loss"] < math.inf
        assert train(str(tmp_path / "checkpoint-2")).seen == whole.seen[4:]

    run_ranks(program, 2)


def test_trainer_resumes_a_mix_in_its_epoch(tmp_path):
    data = torchfs.concat_dataset([range(10), range(10, 50)])

    class MixTrainer(PackedTrainer):
        def get_train_dataloader(self):
            sampler = torchfs.ResumableSampler(data, weights=[1, 1], epoch_samples=8)
            sampler.set_epoch(self.first_epoch)
            return DataLoader(data, 2, sampler=sampler, collate_fn=collate)

    def collate(samples):
        return dict.fromkeys(["input_ids", "labels"], torch.tensor([samples]))

    def train(checkpoint, first_epoch):
        config = LlamaConfig(vocab_size=50, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
        trainer = MixTrainer(LlamaForCausalLM(config), TrainingArguments(tmp_path, use_cpu=True, save_steps=6, disable_tqdm=True))
        trainer.seen = []
        trainer.first_epoch = first_epoch
        trainer.train(checkpoint)
        return trainer.seen

    def program():
        from_start, from_second = train(None, 0), train(None, 1)
        assert from_start[:4] != from_start[4:8] and from_start[4:] == from_second[:8]
        assert train(str(tmp_path / "checkpoint-6"), 1) == from_second[6:]

    run_ranks(program)
