"""Trainers and URLs: checkpoints reach the cluster, or the user learns that they would not."""

import json
import os
import shutil
import time
from functools import partial
from pathlib import Path

import fsspec
import lightning
import pytest
import safetensors.torch
import torch
from programs import run_ranks
from transformers import Trainer, TrainerCallback, TrainingArguments
from urls import new_directory, run_python

import torchfs.lightning
from torchfs.transformers import AnnounceCallback, CheckpointCallback

SAMPLES = [{"x": torch.tensor([number / 16]), "labels": torch.tensor([1.0])} for number in range(16)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.steps = 0

    def forward(self, x, labels):
        self.steps += self.training
        return {"loss": ((self.weight * x - labels) ** 2).mean()}


def trainer_for(output_dir, callbacks, **options):
    options = {"max_steps": 6, "save_steps": 2, "per_device_train_batch_size": 2, "learning_rate": 0.1, **options}
    arguments = TrainingArguments(output_dir, use_cpu=True, disable_tqdm=True, lr_scheduler_type="constant", **options)
    return Trainer(Model(), arguments, train_dataset=SAMPLES, eval_dataset=SAMPLES, callbacks=callbacks)


def train(url, output_dir, **options):
    """Returns the steps that it trained, and the weight."""
    checkpoints = CheckpointCallback(url)
    trainer = trainer_for(str(output_dir), [checkpoints], **options)
    trainer.train(resume_from_checkpoint=checkpoints.download(trainer.args))
    return trainer.model.steps, trainer.model.weight.item()


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


def names(fs, path):
    return [os.path.basename(name) for name in fs.ls(path, detail=False)]


def test_two_ranks_resume_from_the_url_on_an_empty_disk(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"
    whole = run_ranks(partial(train, f"{url}/whole", tmp_path / "whole"), 2)
    run_ranks(partial(train, f"{url}/parts", tmp_path / "first", max_steps=4), 2)
    fs.pipe(f"{url}/parts/.checkpoint-{0:032}/trainer_state.json", b"")
    rest = run_ranks(partial(train, f"{url}/parts", tmp_path / "second", save_total_limit=2), 2)
    assert rest == [(2, weight) for _, weight in whole]
    assert names(fs, f"{url}/parts") == ["checkpoint-4", "checkpoint-6"]
    assert {"model.safetensors", "rng_state_0.pth", "rng_state_1.pth"} <= set(names(fs, f"{url}/parts/checkpoint-6"))


def test_the_best_checkpoint_stays_and_is_loaded_after_resuming(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"
    # The loss falls, so the first checkpoint counts as the best.
    best = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True, "greater_is_better": True}
    [(_, weight)] = run_ranks(partial(train, url, tmp_path / "first", save_total_limit=2, **best))
    assert names(fs, url) == ["checkpoint-2", "checkpoint-6"]
    assert run_ranks(partial(train, url, tmp_path / "second", max_steps=8, **best)) == [(2, weight)]


def test_the_newest_save_is_kept_and_resumed_after_a_rollback_and_a_copy(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"

    def latest(url):
        return Path(CheckpointCallback(url).download(trainer_for(str(tmp_path / "latest"), []).args)).name

    def program():
        train(f"{url}/run", tmp_path / "first", max_steps=12)
        # As an earlier release has stored them.
        fs.rm([f"{url}/run/checkpoint-{step}/.sequence" for step in (8, 10, 12)])
        assert latest(f"{url}/run") == "checkpoint-6"
        fs.rm(f"{url}/run/*/.sequence")
        assert latest(f"{url}/run") == "checkpoint-12"
        for start, end, limit, kept in [(2, 8, 4, {4, 6, 8, 12}), (4, 6, 2, {8, 6})]:
            checkpoints = CheckpointCallback(f"{url}/run")
            trainer = trainer_for(str(tmp_path / f"from-{start}"), [checkpoints], max_steps=end, save_total_limit=limit)
            trainer.train(resume_from_checkpoint=checkpoints.download(trainer.args, start))
            assert set(names(fs, f"{url}/run")) == {f"checkpoint-{step}" for step in kept}
            assert json.loads(fs.cat(f"{url}/run/checkpoint-{end}/trainer_state.json"))["max_steps"] == end
        fs.copy(f"{url}/run", f"{url}/copy", recursive=True)
        fs.get(f"{url}/run", str(tmp_path / "moved"), recursive=True)
        fs.put(str(tmp_path / "moved"), f"{url}/moved", recursive=True)
        assert [latest(f"{url}/{name}") for name in ("run", "copy", "moved")] == ["checkpoint-6"] * 3
        fs.pipe(f"{url}/run/checkpoint-8/.sequence", b"x")
        with pytest.raises(ValueError, match="checkpoint-8/.sequence must have a whole number"):
            latest(f"{url}/run")

    run_ranks(program)


@pytest.mark.parametrize("age_seconds", [0, 100])
def test_local_checkpoints_of_a_killed_job_do_not_displace_a_new_one(fs, tmp_path, age_seconds):
    url = f"torchfs://{new_directory(fs)}"

    def program():
        # This writes in place, as older versions of safetensors do, so a directory keeps its time.
        safetensors.torch.save_file = lambda tensors, path, **_: Path(path).write_bytes(safetensors.torch.save(tensors))
        train(url, tmp_path)
        fs.rm([f"{url}/checkpoint-{step}" for step in (4, 6)], recursive=True)
        for path in tmp_path.iterdir():
            os.utime(path, (time.time() - age_seconds,) * 2)
        train(url, tmp_path, max_steps=4, save_total_limit=1)

    run_ranks(program)
    assert names(fs, url) == os.listdir(tmp_path) == ["checkpoint-4"]


def test_the_rest_of_a_removed_checkpoint_is_not_stored(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"

    class Removing(TrainerCallback):
        def on_save(self, args, state, control, **_):
            if args.process_index == 0:
                shutil.rmtree(Path(args.output_dir, "checkpoint-2"))

    def program():
        trainer = trainer_for(str(tmp_path / os.environ["RANK"]), [Removing(), CheckpointCallback(url)])
        with pytest.raises(FileNotFoundError, match="checkpoint is incomplete.*0/checkpoint-2/trainer_state.json"):
            trainer.train()

    run_ranks(program, 2)
    assert names(fs, url) == []


@pytest.mark.parametrize("output_dir", ["torchfs:///run/a", "torchfs:/run/a", os.path.join("{cwd}", "torchfs:/run/a")])
def test_a_url_as_output_dir_is_refused_and_leaves_nothing(output_dir, tmp_path):
    def program():
        os.chdir(tmp_path)
        given = output_dir.format(cwd=tmp_path)
        with pytest.raises(ValueError, match=r"CheckpointCallback\('torchfs:///run/a'\)"):
            trainer_for(given, [AnnounceCallback()])
        late = trainer_for(given, [])
        late.add_callback(AnnounceCallback())
        with pytest.raises(ValueError, match="output_dir"):
            late.train()

    run_ranks(program)
    assert os.listdir(tmp_path) == []


def test_other_settings_that_would_be_local_paths_are_refused(tmp_path):
    def program():
        os.chdir(tmp_path)
        with pytest.raises(ValueError, match="resume_from_checkpoint"):
            trainer_for(".", [AnnounceCallback()], resume_from_checkpoint="torchfs:///run/checkpoint-2")
        os.environ["TENSORBOARD_LOGGING_DIR"] = "torchfs:///logs"
        trainer_for(".", [AnnounceCallback()])
        os.environ["TENSORBOARD_LOGGING_DIR"] = str(Path("torchfs:///logs"))
        with pytest.raises(ValueError, match="Pass 'torchfs:///logs' as a str"):
            trainer_for(".", [AnnounceCallback()])
        callbacks = [torchfs.lightning.AnnounceCallback(), lightning.pytorch.callbacks.ModelCheckpoint(Path("torchfs:///run"))]
        module = lightning.LightningModule()
        module.training_step = module.configure_optimizers = lambda *_: None
        with pytest.raises(ValueError, match="dirpath .* Pass 'torchfs:///run' as a str"):
            lightning.Trainer(accelerator="cpu", logger=False, callbacks=callbacks).fit(module, [0])

    run_ranks(program)
    assert os.listdir(tmp_path) == []


def test_files_below_a_local_directory_named_like_a_url_fail_the_program(tmp_path):
    start = "import os, sys, torchfs; os.chdir(sys.argv[1]); os.makedirs('torchfs:///final', exist_ok=True)"
    assert run_python(start, tmp_path).stderr == ""
    saved = run_python(f"{start}; open('torchfs:///final/model.pt', 'w').close()", tmp_path)
    assert saved.returncode == 1 and "'torchfs:/final/model.pt' is on the local disk" in saved.stderr
    assert run_python(start, tmp_path).returncode == 0
