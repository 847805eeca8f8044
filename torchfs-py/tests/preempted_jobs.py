"""Training programs of two ranks that resume by themselves, as the guide writes them, and a scheduler that preempts them."""

import json
import multiprocessing
import os
import signal
import time
import warnings
import zlib
from contextlib import suppress

import fsspec
import lightning
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
from cluster import free_ports
from programs import become_rank
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import torchfs
from torchfs.checkpoint import CheckpointReader, CheckpointWriter
from torchfs.transformers import AnnounceCallback, CheckpointCallback

SAVE_STEPS, DEADLINE_SECONDS = 3, 120
SAMPLES = [{"number": torch.tensor(number)} for number in range(28)]


class Model(torch.nn.Module):
    """Its weights depend on the samples, their order, the optimizer and the random numbers of each rank."""

    def __init__(self):
        super().__init__()
        # The state of the optimizer is too large for a batch of small files.
        self.weight = torch.nn.Parameter(torch.zeros(600_000))

    def forward(self, number):
        self.samples = number.tolist()
        return {"loss": ((self.weight - number.sum() * torch.rand(1)) ** 2).mean()}


class Journal:
    """What the ranks of one start have done. A kill loses no line."""

    def __init__(self, directory):
        directory.mkdir()
        self.directory = directory

    def trained(self, step, model):
        self._write("steps", [step, model.samples, zlib.crc32(model.weight.detach().numpy())])

    def saved(self, step):
        self._write("saves", step)

    def steps(self, rank=0):
        """The samples and the checksum of the weights, by step."""
        return {step: rest for step, *rest in self._read("steps", rank)}

    def saves(self):
        return self._read("saves", 0)

    def _write(self, kind, value):
        with open(self.directory / f"{kind}-{os.environ['RANK']}", "a") as file:
            file.write(json.dumps(value) + "\n")

    def _read(self, kind, rank):
        path = self.directory / f"{kind}-{rank}"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def run_job(program, journal, preempt=None):
    """Calls `program(journal)` on two ranks, and `preempt(pids)` after their first step. Returns their exit codes."""

    def run(rank):
        become_rank(rank, 2, port)
        program(journal)
        dist.barrier()

    port = free_ports(1)
    ranks = [multiprocessing.get_context("fork").Process(target=run, args=(rank,)) for rank in range(2)]
    try:
        for rank in ranks:
            rank.start()
        if preempt:
            wait_until(lambda: (journal.steps(0) and journal.steps(1)) or not all(rank.is_alive() for rank in ranks))
            assert all(rank.is_alive() for rank in ranks), "the job does not start"
            preempt([rank.pid for rank in ranks])
        wait_until(lambda: not any(rank.is_alive() for rank in ranks))
        return [rank.exitcode for rank in ranks]
    finally:
        for rank in ranks:
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
            rank.join()


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the job hangs"
        time.sleep(0.005)


def with_trainer(journal, *, place, end, disk, background=False, **options):
    """`disk` is the `output_dir` for a URL. A `{}` in it stands for the rank, which then acts as a machine of its own."""

    class Reports(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            journal.trained(state.global_step, model)

        def on_save(self, args, state, control, **_):
            journal.saved(state.global_step)

    warnings.filterwarnings("ignore", "torchfs: (training waits|the train loader|the program ends)")
    is_url = place.startswith("torchfs:")
    if is_url and "{}" in disk:
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    output_dir = disk.format(os.environ["RANK"]) if is_url else place
    options.update(use_cpu=True, disable_tqdm=True, per_device_train_batch_size=2, lr_scheduler_type="constant")
    arguments = TrainingArguments(output_dir, save_steps=SAVE_STEPS, max_steps=end, logging_strategy="no", **options)
    callback = CheckpointCallback(place, background=background) if is_url else AnnounceCallback()
    trainer = Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[callback, Reports()])
    if arguments.enable_jit_checkpoint:
        # Instead of three seconds. The ranks get the request in different steps, as their timers can.
        signal.getsignal(signal.SIGTERM).__self__.kill_wait = 0.1 * arguments.process_index
    torch.manual_seed(arguments.process_index)
    last = callback.download(arguments) if is_url else transformers.trainer_utils.get_last_checkpoint(place)
    trainer.train(resume_from_checkpoint=last)


def with_lightning(journal, *, place, end, **_):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            # Lightning saves no random numbers.
            torch.manual_seed(2 * self.global_step + self.global_rank)
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def train_dataloader(self):
            return DataLoader(SAMPLES, batch_size=2, sampler=torchfs.ResumableSampler(SAMPLES, seed=1))

    class Checkpoints(lightning.pytorch.callbacks.ModelCheckpoint):
        def on_train_batch_end(self, trainer, module, *arguments):
            journal.trained(trainer.global_step, module.model)
            super().on_train_batch_end(trainer, module, *arguments)
            if trainer.global_step % SAVE_STEPS == 0:
                journal.saved(trainer.global_step)

    warnings.filterwarnings("ignore", "torchfs: .*not announced")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=end,
        callbacks=[Checkpoints(place, save_last=True, every_n_train_steps=SAVE_STEPS)],
        use_distributed_sampler=False,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), ckpt_path="last")


def with_dcp(journal, *, place, end, **_):
    dist.init_process_group("gloo")
    rank, model = dist.get_rank(), Model()
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(rank)
    # Each rank has parts of its own, so a mix of two saves shows.
    state = {"step": 0, "model": model.state_dict(), f"random-{rank}": torch.get_rng_state()}
    fs, path = fsspec.url_to_fs(place)
    if fs.exists(f"{path}/.metadata"):
        dcp.load(state, storage_reader=CheckpointReader(place))
        torch.set_rng_state(state[f"random-{rank}"])
    optimizer = torch.optim.SGD(model.parameters(), lr=100)
    for step in range(state["step"] + 1, end + 1):
        optimizer.zero_grad()
        parallel(torch.tensor([step, rank]))["loss"].backward()
        optimizer.step()
        journal.trained(step, model)
        if step % SAVE_STEPS == 0:
            state.update({"step": step, f"random-{rank}": torch.get_rng_state()})
            dcp.save(state, storage_writer=CheckpointWriter(place))
            journal.saved(step)
