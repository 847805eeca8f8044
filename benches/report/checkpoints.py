"""The same model saved and loaded by URL, and through s3torchconnector on MinIO."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import time
import warnings
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.metadata import version
from itertools import cycle
from pathlib import Path
from typing import Any

import fsspec
import jobs
import peers
import torch
import torch.distributed.checkpoint as dcp
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, FrontEnd, in_job
from loaders import TorchFSServers, processor_seconds
from minio_server import ENDPOINT, REGION
from options import parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from scale import peak_mib
from work import MB, drop_page_cache, loopback_bytes, print_head, print_row, scaled

MODEL_BYTES, WIDTH = scaled(800) * MB, 4096
# The rows of the weights of a transformer's layer: norms, attention and the feed-forward network.
LAYER_ROWS = (1, 4096, 1024, 1024, 4096, 1, 14336)
PEER = "s3torchconnector"
STEP_SECONDS_MAX = 300


class ByUrl:
    root = "torchfs://"

    def __init__(self) -> None:
        checkpoint, safetensors = import_module("torchfs.checkpoint"), import_module("torchfs.safetensors")
        # The package is not installed, so it has no entry point.
        fsspec.register_implementation("torchfs", "torchfs.filesystem.TorchFileSystem", clobber=True)
        self.open = fsspec.filesystem("torchfs").open
        self.writer, self.reader = checkpoint.CheckpointWriter, checkpoint.CheckpointReader
        self.save_model, self.load_model = safetensors.save_model, safetensors.load_model


class ByConnector:
    root = f"s3://{peers.BUCKET}"

    def __init__(self) -> None:
        library, self.safetensors = import_module(PEER), import_module("safetensors.torch")
        self.files = library.S3Checkpoint(REGION, ENDPOINT, library.S3ClientConfig(force_path_style=True))
        self.writer, self.reader = partial(self.storage, "S3StorageWriter"), partial(self.storage, "S3StorageReader")

    def storage(self, name: str, url: str, **options: int) -> Any:
        made = getattr(import_module(f"{PEER}.dcp"), name)(REGION, url, **options)
        # Its constructor takes no endpoint.
        made.fs._client = self.files._client
        return made

    def open(self, url: str, mode: str) -> Any:
        return self.files.writer(url) if mode == "wb" else self.files.reader(url)

    def save_model(self, model: Any, url: str) -> None:
        with self.open(url, "wb") as file:
            file.write(self.safetensors.save(model.state_dict()))

    def load_model(self, model: Any, url: str) -> None:
        model.load_state_dict(self.safetensors.load(self.open(url, "rb").read()))


def torch_save(way: Any, model: Any, url: str) -> None:
    with way.open(url, "wb") as file:
        torch.save(model.state_dict(), file)


def dcp_load(way: Any, model: Any, url: str) -> None:
    dcp.load(model.state_dict(), storage_reader=way.reader(url))


@dataclass(frozen=True)
class Step:
    file: str
    work: Callable[[Any, Any, str], object]
    is_load: bool = False
    replicas: int = 1


STEPS = {
    "dcp.save": Step("dcp", lambda way, model, url: dcp.save(model.state_dict(), storage_writer=way.writer(url))),
    "dcp.async_save": Step("dcp", lambda way, model, url: dcp.async_save(model.state_dict(), storage_writer=way.writer(url))),
    "dcp.load": Step("dcp", dcp_load, is_load=True),
    "dcp.load by 3 replicas": Step("dcp", dcp_load, is_load=True, replicas=3),
    "safetensors, save": Step("safe", lambda way, model, url: way.save_model(model, url)),
    "safetensors, load": Step("safe", lambda way, model, url: way.load_model(model, url), is_load=True),
    "torch.save": Step("pt", torch_save),
    "torch.load": Step("pt", lambda way, model, url: model.load_state_dict(torch.load(way.open(url, "rb"))), is_load=True),
}


def random_weights(size: int) -> list[torch.Tensor]:
    weights, left, layers = [], size // (2 * WIDTH), cycle(LAYER_ROWS)
    while rows := min(left, next(layers)):
        weights.append(torch.randint(1 << 62, (rows, WIDTH // 4)).view(torch.bfloat16))
        left -= rows
    return weights


def finish(result: object) -> None:
    if isinstance(result, Future):
        result.result(STEP_SECONDS_MAX)


def replica(way_class: type, step: Step, weights: list[torch.Tensor], barrier: Any, stall: Any) -> None:
    """A small model comes first, so that no import and no connection is measured."""
    own = [torch.zeros_like(each) if step.is_load else each for each in weights]
    try:
        way = way_class()
        finish(step.work(way, torch.nn.ParameterList([torch.zeros(MB)]), f"{way.root}/small-{step.file}"))
        model = torch.nn.ParameterList(own)
        for phase in range(4):
            barrier.wait()
            if phase == 1:
                began = time.monotonic()
                result = step.work(way, model, f"{way.root}/{step.file}")
                with stall.get_lock():
                    stall.value = max(stall.value, time.monotonic() - began)
                finish(result)
    except BaseException:
        barrier.abort()
        raise
    expect(all(torch.equal(a.view(torch.int64), b.view(torch.int64)) for a, b in zip(own, weights)), "other weights were loaded")


def job(way_class: type, step: Step, weights: list[torch.Tensor], agent: list[int], servers: list[int]) -> Figures:
    def counters() -> Figures:
        seconds, io = processor_seconds(), "".join(Path(f"/proc/{pid}/io").read_text() for pid in programs + agent)
        groups = {"program": programs, "agent": agent, "servers": servers}
        spent = {name: sum(seconds[pid] for pid in pids) * 1e9 for name, pids in groups.items()}
        return {**spent, "wire": loopback_bytes(), "disk": sum(map(int, re.findall(r"(?m)^write_bytes: (\d+)", io)))}

    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(step.replicas + 1, timeout=STEP_SECONDS_MAX)
    stall = context.Value("d", 0.0)
    processes = [context.Process(target=replica, args=(way_class, step, weights, barrier, stall)) for _ in range(step.replicas)]
    for process in processes:
        process.start()
    programs = [process.pid or 0 for process in processes]
    barrier.wait()
    drop_page_cache(keep_inodes=True)
    memory, before, began = sum(map(peak_mib, programs)), counters(), time.monotonic()
    barrier.wait()
    barrier.wait()
    rate = MODEL_BYTES / MB / (time.monotonic() - began)
    figures = {name: (value - before[name]) / MODEL_BYTES for name, value in counters().items()}
    figures.update(rate=rate, stall=stall.value, memory=sum(map(peak_mib, programs + agent)) - memory)
    barrier.wait()
    for process in processes:
        process.join(STEP_SECONDS_MAX)
        expect(process.exitcode == 0, "a replica failed with the error above")
    return figures


def measure(servers: Any, step: Step, weights: list[torch.Tensor]) -> Figures:
    is_peer = isinstance(servers, peers.MinIO)
    if not is_peer and not step.is_load:
        # Earlier saves would fill the disk.
        servers.cluster.torchfs("rm", "-rf", "--now", *{f"/{each.file}" for each in STEPS.values()})
    started = contextlib.nullcontext(FrontEnd("")) if is_peer else jobs.agent(servers.cluster, 4 * MODEL_BYTES, servers.version)
    with started as front_end:
        agent = [front_end.pid] if front_end.pid else []
        return in_job(front_end, partial(job, ByConnector if is_peer else ByUrl, step, weights, agent, servers.pids))


def main() -> None:
    warnings.filterwarnings("ignore", module=r"torch\.")
    flags, weights, minio = parse_flags(), random_weights(MODEL_BYTES), peers.MinIO()
    systems = {"TorchFS": TorchFSServers(CURRENT), "with TLS": TorchFSServers(CURRENT, is_encrypted=True), PEER: minio}
    if BASELINE:
        systems["baseline"] = TorchFSServers(BASELINE)
    # PyTorch imports much at the first save, which each job would repeat.
    dcp.save({"weight": weights[0]}, checkpoint_id=f"{os.environ['TMPDIR']}/imports")
    libraries = ", ".join(f"{name} {version(name)}" for name in ("torch", "safetensors", PEER))
    print(f"Runs of each row: {flags.runs}. A model of {MODEL_BYTES // MB} MB. Libraries: {libraries}.\n")
    details = {"stall": "stall, s", "program": "program, s/GB", "agent": "agent", "servers": "servers", "memory": "memory, MiB"}
    print_head("work", "system", "MB/s", "of the peer", *details.values(), "wire", "disk")
    for title, step in STEPS.items():
        results = alternate(flags, title, {name: partial(measure, servers, step, weights) for name, servers in systems.items()})
        for name, runs in results.items():
            ratio = "" if name == PEER else with_spread(ratios(runs, results[PEER], "rate"))
            cells = [median(column(runs, key)) for key in details]
            cells += [f"{max(column(runs, key)):.2f}" for key in ("wire", "disk")]
            print_row(title, name, with_spread(column(runs, "rate")), ratio, *cells)


if __name__ == "__main__":
    main()
