"""Kills a trainer of two ranks at random moments of its background uploads, and resumes it from the URL each time.

TORCHFS_TRAINER_KILLS=N sets the number of kills. Each seed has up to five. It fixes their delays, but not what they interrupt.
"""

import json
import os
import random
import signal
import threading
import time
import warnings
import zlib
from functools import partial

import fsspec
import pytest
import safetensors.torch
import torch
from programs import run_ranks
from test_trainer_urls import names
from transformers import Trainer, TrainerCallback, TrainingArguments
from urls import new_directory

from torchfs.transformers import CheckpointCallback

KILLS, KILLS_OF_A_SEED = int(os.environ.get("TORCHFS_TRAINER_KILLS", "2")), 5
SAVE_STEPS, DELAY_SECONDS_MAX = 3, 0.6
SAMPLES = [{"number": torch.tensor(number)} for number in range(28)]
FILES = {".sequence", "model.safetensors", "optimizer.pt", "scheduler.pt", "trainer_state.json", "training_args.bin"}
FILES |= {"rng_state_0.pth", "rng_state_1.pth"}


class Model(torch.nn.Module):
    """Its weights depend on the samples, their order, the optimizer and the random numbers of each rank."""

    def __init__(self):
        super().__init__()
        # The state of the optimizer is too large for a batch of small files.
        self.weight = torch.nn.Parameter(torch.zeros(600_000))

    def forward(self, number):
        self.samples = number.tolist()
        return {"loss": ((self.weight - number.sum() * torch.rand(1)) ** 2).mean()}


class Journal(TrainerCallback):
    """Writes a line for each step. After the first one, rank 0 waits for `delay_seconds` and kills the job."""

    def __init__(self, directory, delay_seconds):
        self.directory, self.delay_seconds, self.pids = directory, delay_seconds, None

    def on_step_end(self, args, state, control, model, **_):
        with open(self.directory / f"rank-{args.process_index}", "a") as file:
            file.write(json.dumps([state.global_step, model.samples, checksum(model.weight)]) + "\n")
        if self.delay_seconds is not None and self.pids is None:
            self.pids = [None, None]
            torch.distributed.all_gather_object(self.pids, os.getpid())
            if args.process_index == 0:
                threading.Thread(target=self.kill).start()

    def kill(self):
        time.sleep(self.delay_seconds)
        (self.directory / "killed").touch()
        for pid in reversed(self.pids):
            os.kill(pid, signal.SIGKILL)


def checksum(weight):
    return zlib.crc32(weight.detach().numpy())


def train(journal, output_dir, url, **options):
    """`{}` in `output_dir` stands for the rank, which then acts as a machine with its own disk."""
    warnings.filterwarnings("ignore", "torchfs: training waits")
    if "{}" in output_dir:
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    options.update(use_cpu=True, disable_tqdm=True, per_device_train_batch_size=2, lr_scheduler_type="constant")
    arguments = TrainingArguments(output_dir.format(os.environ["RANK"]), save_steps=SAVE_STEPS, **options)
    torch.manual_seed(0)
    checkpoints = url and CheckpointCallback(url, background=True)
    trainer = Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[journal, *([checkpoints] if url else [])])
    torch.manual_seed(arguments.process_index)
    trainer.train(resume_from_checkpoint=checkpoints and checkpoints.download(arguments))


def run_job(directory, delay_seconds, *arguments, **options):
    """Returns for each rank the samples and the checksum of the weights, by step."""
    directory.mkdir()
    try:
        run_ranks(partial(train, Journal(directory, delay_seconds), *arguments, **options), 2)
    except (EOFError, AssertionError):
        if not (directory / "killed").exists():
            raise
    journals = [(directory / f"rank-{rank}").read_text().splitlines() for rank in range(2)]
    return [{step: rest for step, *rest in map(json.loads, lines)} for lines in journals]


def stored_steps(fs, url):
    return sorted(int(name.removeprefix("checkpoint-")) for name in names(fs, url) if not name.startswith("."))


def last_saves(newest, count):
    return list(range(SAVE_STEPS, newest + 1, SAVE_STEPS))[-count:]


@pytest.mark.parametrize("seed", range(-(-KILLS // KILLS_OF_A_SEED)))
def test_a_killed_trainer_leaves_whole_checkpoints_and_resumes_exactly(agent, tmp_path, seed):
    fs, choices = fsspec.filesystem("torchfs"), random.Random(seed)
    url, limit = f"torchfs://{new_directory(fs)}", choices.choice([1, 2, 3])
    disks = "-{}" if seed % 2 else ""
    jobs, weights, newest = [], {}, 0
    for kill in range(min(KILLS_OF_A_SEED, KILLS - seed * KILLS_OF_A_SEED)):
        # A job begins on an empty disk, or on what the previous one has left.
        output_dir = f"{tmp_path}/disk-{kill // 2}{disks}"
        delay_seconds = choices.uniform(0, DELAY_SECONDS_MAX)
        jobs.append(run_job(tmp_path / f"job-{kill}", delay_seconds, output_dir, url, max_steps=10**6, save_total_limit=limit))
        # The agent may have finished a request of the killed job after the listing below.
        assert min(jobs[-1][0]) - 1 in (newest, newest + SAVE_STEPS)
        steps = stored_steps(fs, url)
        newest = max(steps, default=0)
        assert newest >= max(jobs[-1][0]) - 2 * SAVE_STEPS
        # An old checkpoint goes only after the new one has appeared. A later save removes what a kill has left then.
        assert steps in (last_saves(newest, limit), last_saves(newest, limit + 1))
        if steps:
            path = f"{url}/checkpoint-{newest}"
            # A kill during a local save can leave a temporary file, which the next save of that step stores too.
            assert set(names(fs, path)) >= FILES
            assert json.loads(fs.cat(f"{path}/trainer_state.json"))["global_step"] == newest
            weights[newest] = checksum(safetensors.torch.load(fs.cat(f"{path}/model.safetensors"))["weight"])
        print(f"kill {kill} at step {max(jobs[-1][0])}, limit {limit}: {names(fs, url)}")

    end = max(max(rank) for job in jobs for rank in job) // SAVE_STEPS * SAVE_STEPS + SAVE_STEPS
    jobs.append(run_job(tmp_path / "rest", None, output_dir, url, max_steps=end, save_total_limit=limit))
    assert set(names(fs, url)) == {f"checkpoint-{step}" for step in last_saves(end, limit)}
    assert not list(tmp_path.glob(f"disk-{kill // 2}*/_*"))

    expected = run_job(tmp_path / "whole", None, f"{tmp_path}/unused", None, max_steps=end, save_strategy="no")
    assert weights == {step: expected[0][step][1] for step in weights}
    for job in jobs:
        assert job == [{step: expected[rank][step] for step in job[rank]} for rank in range(2)]
