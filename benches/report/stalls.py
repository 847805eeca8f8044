"""How long a checkpoint holds up the training of two ranks: by URL on a limited link, against a save to the local disk."""

from __future__ import annotations

import multiprocessing
import os
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.metadata import version
from itertools import count
from pathlib import Path
from typing import Any

import fsspec
import jobs
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from transformers import Trainer, TrainerCallback, TrainingArguments
from work import IS_TINY, MB, print_head, print_row, scaled, start_cluster

sys.path.append(str(Path(__file__).resolve().parents[1] / "links"))
from shaping import Links, prepare_loopback  # type: ignore[import-not-found,unused-ignore]

RANKS, MODEL_BYTES, TENSORS = 2, scaled(400) * MB, 16
# All storage nodes are behind one link of 1 Gbit/s.
LINK = Links(range(7201, 7207), 125 * MB, is_shared=True)
# The steps after the save outlast its upload.
STEP_SECONDS, STEPS_BEFORE, STEPS_AFTER = 0.25, 2, 4 if IS_TINY else 22
JOB_SECONDS_MAX = 300
LOCAL, URL = "local disk", "torchfs:///run"
PORTS = count(29500)


class StepTimer(TrainerCallback):
    """Notes when each step begins and ends. The only save follows step `STEPS_BEFORE`."""

    def __init__(self, is_stored: Callable[[], bool]) -> None:
        self.is_stored = is_stored
        self.begins: list[float] = []
        self.ends: list[float] = []

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.begins.append(time.monotonic())

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.end_step()
        control.should_save = len(self.ends) == STEPS_BEFORE

    def end_step(self) -> None:
        if len(self.ends) == STEPS_BEFORE - 1:
            # A virtual machine is slow to touch pages that have been free for long. That would hide what a URL adds to a save.
            if dist.get_rank() == 0:
                with tempfile.TemporaryFile() as file:
                    file.writelines([bytes(MODEL_BYTES // TENSORS)] * (TENSORS * 3 // 2))
            dist.barrier()
        self.ends.append(time.monotonic())
        if len(self.ends) == STEPS_BEFORE + STEPS_AFTER:
            expect(self.is_stored(), "the steps have ended before the upload")

    def figures(self) -> Figures:
        resumed = self.begins[STEPS_BEFORE]
        return {"stall": resumed - self.ends[STEPS_BEFORE - 1], "later": self.ends[-1] - resumed}


class Model(torch.nn.Module):
    """It sleeps, as a rank does while its accelerator computes."""

    def __init__(self) -> None:
        super().__init__()
        self.trained = torch.nn.Parameter(torch.zeros(1))
        self.frozen = torch.nn.ParameterList(random_tensors(TENSORS)).requires_grad_(False)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(STEP_SECONDS)
        return {"loss": (self.trained * x).sum()}


def random_tensors(number: int) -> list[torch.Tensor]:
    return [torch.rand(MODEL_BYTES // TENSORS // 4) for _ in range(number)]


def run_trainer(callback_options: dict[str, bool] | None, directory: str) -> Figures:
    callbacks, root = [], directory
    if callback_options is not None:
        callbacks, root = [import_module("torchfs.transformers").CheckpointCallback(URL, **callback_options)], URL
    timer = StepTimer(partial(fsspec.url_to_fs(root)[0].exists, f"{root}/checkpoint-{STEPS_BEFORE}"))
    steps = STEPS_BEFORE + STEPS_AFTER
    arguments = TrainingArguments(directory, max_steps=steps, per_device_train_batch_size=1, use_cpu=True, disable_tqdm=True)
    samples = [{"x": torch.ones(1)}] * (RANKS * steps)
    Trainer(Model(), arguments, train_dataset=samples, callbacks=[timer, *callbacks]).train()
    return timer.figures()


def run_async_save(url: str | None, directory: str) -> Figures:
    import_module("torchfs")
    dist.init_process_group("gloo")
    # The thread of a save has collectives of its own.
    save = partial(dcp.async_save, process_group=dist.new_group())
    state = {f"{dist.get_rank()}.{number}": tensor for number, tensor in enumerate(random_tensors(TENSORS // RANKS))}
    # A small save comes first, so that no import and no connection is measured.
    saves: list[Any] = [save({"weight": torch.zeros(1)}, checkpoint_id=f"{url or directory}/small")]
    saves[-1].result(JOB_SECONDS_MAX)
    timer = StepTimer(lambda: saves[-1].done())
    for step in range(1, STEPS_BEFORE + STEPS_AFTER + 1):
        timer.on_step_begin()
        time.sleep(STEP_SECONDS)
        dist.barrier()
        timer.end_step()
        if step == STEPS_BEFORE:
            saves.append(save(state, checkpoint_id=f"{url or directory}/large"))
    saves[-1].result(JOB_SECONDS_MAX)
    return timer.figures()


def run_ranks(work: Callable[[], Figures], port: int) -> Figures:
    """Returns the figures of rank 0, which this process becomes."""

    def run_rank(rank: int) -> Figures:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS), LOCAL_WORLD_SIZE=str(RANKS))
        figures = work()
        dist.barrier()
        return figures

    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo", ACCELERATE_USE_CPU="true")
    # The package is not installed, so it has no entry point.
    fsspec.register_implementation("torchfs", "torchfs.filesystem.TorchFileSystem", clobber=True)
    for rank in range(1, RANKS):
        multiprocessing.get_context("fork").Process(target=run_rank, args=(rank,)).start()
    return run_rank(0)


def measure(cluster: Any, work: Callable[[str], Figures]) -> Figures:
    cluster.torchfs("rm", "-rf", "--now", URL.removeprefix("torchfs://"))
    os.sync()
    with jobs.agent(cluster, MODEL_BYTES) as front_end, tempfile.TemporaryDirectory() as directory:
        return jobs.in_job(front_end, partial(run_ranks, partial(work, directory), next(PORTS)))


CASES: dict[str, dict[str, Callable[[str], Figures]]] = {
    "Trainer": {
        LOCAL: partial(run_trainer, None),
        "URL, `background=True`": partial(run_trainer, {"background": True}),
        "URL": partial(run_trainer, {}),
    },
    "dcp.async_save": {LOCAL: partial(run_async_save, None), "URL": partial(run_async_save, URL)},
}


def main() -> None:
    warnings.filterwarnings("ignore", module=r"torch\.")
    flags = parse_flags()
    prepare_loopback()
    cluster = start_cluster()
    libraries = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers"))
    print(f"Runs of each row: {flags.runs}. A checkpoint of {MODEL_BYTES // MB} MB. Libraries: {libraries}.\n")
    print_head("work", "target", "stall, s", "of the local disk", "later steps lose, s")
    with LINK.applied():
        for title, works in CASES.items():
            results = alternate(flags, title, {name: partial(measure, cluster, work) for name, work in works.items()})
            for name, runs in results.items():
                cells = [with_spread(column(runs, "stall")), "", ""]
                if name != LOCAL:
                    cells[1] = with_spread(ratios(runs, results[LOCAL], "stall"))
                    cells[2] = with_spread([ours["later"] - local["later"] for ours, local in zip(runs, results[LOCAL])])
                print_row(title, name, *cells)


if __name__ == "__main__":
    main()
