"""Weights between a GPU and storage: safetensors, `torch.distributed.checkpoint` and `torch.save`, beside their peers."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import peers
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from checkpoints import ByConnector, ByUrl, random_weights
from distant_bucket import BUCKET, Conditions, DistantBucket
from gpu_jobs import (
    BUCKET_PROCESSES,
    CLUSTERS,
    DATA_BYTES,
    DEVICE,
    HAS_GPU,
    JOB_SECONDS_MAX,
    LazyCluster,
    Starter,
    begin_section,
    compare,
    end_section,
    in_ranks,
    measured,
    mounted,
    selected,
    wait_for_device,
    without_daemon,
)
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import CURRENT, FrontEnd
from runs import Figures, column, median, ratios, with_spread
from work import GB, MB, MEMORY, print_head, print_row

Weights = dict[str, torch.Tensor]

LOCAL = MEMORY / "local"
DIRECTORY = "weights"
CACHE_BYTES = 10 << 30
DISTANT_ADDRESS = "127.0.0.1:9030"
SLOW_GETS = Conditions(latency_seconds=0.03)
RANKS = 4
THREADS = 8
STALLS = ("first", "second", "third")
WITH_TLS = LazyCluster("TorchFS with TLS", CURRENT, is_encrypted=True)


@dataclass(frozen=True)
class System:
    """`transfer` saves weights at a path, or fills them from it. A load has the `writer` of its files."""

    start: Starter
    transfer: Callable[[Weights, str], object]
    writer: System | None = None
    ranks: int = 1
    # The cluster to which it writes.
    cluster: LazyCluster | None = None


@cache
def way_to(scheme: str) -> Any:
    return ByUrl() if scheme == "torchfs" else ByConnector()


def dcp_writer(path: str, **options: int) -> Any:
    return way_to(path.partition(":")[0]).writer(path, **options) if "://" in path else dcp.FileSystemWriter(path, **options)


def dcp_save(weights: Weights, path: str, **options: int) -> None:
    dcp.save(weights, storage_writer=dcp_writer(path, **options))


def dcp_load(weights: Weights, path: str) -> None:
    dcp.load(weights, storage_reader=way_to(path.partition(":")[0]).reader(path) if "://" in path else dcp.FileSystemReader(path))


def dcp_stalls(weights: Weights, path: str) -> Figures:
    """Each save has a new writer and replaces the last one, after that has ended."""
    stalls = {}
    for name in STALLS:
        began = time.monotonic()
        future = dcp.async_save(weights, storage_writer=dcp_writer(path))
        stalls[name] = time.monotonic() - began
        future.result(JOB_SECONDS_MAX)
    return stalls


def torch_save(weights: Weights, url: str) -> None:
    with way_to("torchfs").open(url, "wb") as file:
        torch.save(weights, file)


def torch_load(weights: Weights, url: str) -> None:
    with way_to("torchfs").open(url, "rb") as file:
        fill(weights, torch.load(file).items())


def safetensors_for(path: str) -> Any:
    return import_module("torchfs.safetensors") if "://" in path else safetensors.torch


def save_file(weights: Weights, path: str) -> None:
    safetensors_for(path).save_file(weights, f"{path}.safetensors")


def upload_file(weights: Weights, path: str) -> None:
    save_file(weights, path)
    file = Path(f"{path}.safetensors")
    import_module("boto3").client("s3").upload_file(str(file), peers.BUCKET, str(file.relative_to(LOCAL)))


def load_file(weights: Weights, path: str) -> None:
    fill(weights, safetensors_for(path).load_file(f"{path}.safetensors", DEVICE).items())


def runai_load(weights: Weights, path: str) -> None:
    with import_module("runai_model_streamer").SafetensorsStreamer() as streamer:
        streamer.stream_file(f"{path}.safetensors")
        fill(weights, streamer.get_tensors())


def fastsafetensors_load(weights: Weights, path: str) -> None:
    device = "cuda:0" if HAS_GPU else DEVICE
    with import_module("fastsafetensors").fastsafe_open(filenames=[f"{path}.safetensors"], nogds=True, device=device) as file:
        fill(weights, ((name, file.get_tensor(name)) for name in weights))
        # Closing frees the source of the copies.
        wait_for_device()


def fill(weights: Weights, loaded: Iterable[tuple[str, torch.Tensor]]) -> None:
    for name, tensor in loaded:
        weights[name].copy_(tensor)


@contextlib.contextmanager
def distant_bucket(start: Starter, cache_bytes: int) -> Iterator[FrontEnd]:
    """Serves the local files with a latency."""
    bucket = DistantBucket([str(path.relative_to(LOCAL)) for path in LOCAL.rglob("*.safetensors")], None, LOCAL)
    with bucket.serving(SLOW_GETS, DISTANT_ADDRESS, BUCKET_PROCESSES), start(cache_bytes) as front_end:
        front_end.environment["AWS_ENDPOINT_URL"] = f"http://{DISTANT_ADDRESS}"
        yield front_end


IN_MEMORY = without_daemon(str(LOCAL))
IN_MINIO = without_daemon(ByConnector.root)


def by_url(transfer: Callable[[Weights, str], object], clusters: list[LazyCluster], ranks: int = 1) -> dict[str, System]:
    suffix = f", {ranks} ranks" if ranks > 1 else ""
    return {f"{each.name}{suffix}": System(each.agent, transfer, ranks=ranks, cluster=each) for each in clusters}


def loads_of(saves: dict[str, System], load: Callable[[Weights, str], object]) -> dict[str, System]:
    return {name: System(save.start, load, save, save.ranks) for name, save in saves.items()}


def dcp_saves(save: Callable[[Weights, str], object]) -> dict[str, System]:
    return {**by_url(save, CLUSTERS), "s3torchconnector": System(IN_MINIO, save), "local": System(IN_MEMORY, save)}


def safetensors_loads(saves: dict[str, System]) -> dict[str, System]:
    local, uploader = saves["local"], System(IN_MEMORY, upload_file)
    loaders = {"": load_file, ", Run:ai": runai_load, ", fastsafetensors": fastsafetensors_load}
    systems = loads_of(saves, load_file)
    systems |= {f"local{name}": System(IN_MEMORY, load, local) for name, load in loaders.items()}
    for cluster in CLUSTERS:
        save = saves[cluster.name]
        systems |= {f"{cluster.name} mount{name}": System(cluster.mount, load, save) for name, load in loaders.items()}
        systems[f"{cluster.name} writable mount, Run:ai"] = System(partial(cluster.mount, access="rw"), runai_load, save)

    distant_mount = partial(mounted, ["--endpoint", f"http://{DISTANT_ADDRESS}", f"s3://{BUCKET}"])
    return systems | {
        "MinIO, Run:ai": System(IN_MINIO, runai_load, uploader),
        "MinIO, TorchFS mount": System(partial(mounted, [ByConnector.root]), load_file, uploader),
        "bucket at 30 ms, Run:ai": System(partial(distant_bucket, without_daemon(f"s3://{BUCKET}")), runai_load, local),
        "bucket at 30 ms, TorchFS mount": System(partial(distant_bucket, distant_mount), load_file, local),
    }


def works() -> dict[str, tuple[dict[str, System], str]]:
    """The systems of each work, and the one with which they are compared."""
    saves = by_url(save_file, [*CLUSTERS, WITH_TLS]) | by_url(save_file, [*CLUSTERS, WITH_TLS], RANKS)
    saves["local"] = System(IN_MEMORY, save_file)
    threaded = {f"{name}, {THREADS} threads": it for name, it in dcp_saves(partial(dcp_save, thread_count=THREADS)).items()}
    return {
        "safetensors save": (saves, "local"),
        "safetensors load": (safetensors_loads(saves), "MinIO, Run:ai"),
        "dcp.save": (dcp_saves(dcp_save) | threaded, f"s3torchconnector, {THREADS} threads"),
        "dcp.load": (loads_of(dcp_saves(dcp_save), dcp_load), "s3torchconnector"),
        "torch.save": (by_url(torch_save, CLUSTERS), ""),
        "torch.load": (loads_of(by_url(torch_save, CLUSTERS), torch_load), ""),
    }


def seeded_weights(size: int, rank: int) -> Weights:
    torch.manual_seed(rank)
    with torch.device(DEVICE):
        return {f"t{number:04}": tensor for number, tensor in enumerate(random_weights(size))}


def transfer_as_rank(system: System, front_end: FrontEnd, rank: int) -> Figures:
    """A small model comes first, so that no import and no connection is measured."""
    for name, size in (("small", MB), ("full", DATA_BYTES // system.ranks)):
        saved = seeded_weights(size, rank)
        weights = {key: torch.zeros_like(tensor) for key, tensor in saved.items()} if system.writer else saved
        with measured(front_end) as spent:
            stalls = system.transfer(weights, f"{front_end.root}/{DIRECTORY}/{name}-{rank}-of-{system.ranks}")
        expect(all(weights[key].view(torch.int64).equal(saved[key].view(torch.int64)) for key in saved), "other weights")
    if isinstance(stalls, dict):
        return stalls
    return {"rate": DATA_BYTES / GB / spent.pop("seconds"), **{role: it * GB / DATA_BYTES for role, it in spent.items()}}


class Storage:
    """Runs the systems. It keeps only the files of the last save, because all are in memory."""

    def __init__(self) -> None:
        self.minio = peers.MinIO()
        self.writer: System | None = None

    def compare(self, work: str, systems: dict[str, System]) -> dict[str, list[Figures]]:
        """Loads of the same files follow each other."""
        writers = [system.writer for system in systems.values()]
        names = sorted(systems, key=lambda name: writers.index(systems[name].writer))
        return compare(work, {name: partial(self.measure, systems[name]) for name in names})

    def measure(self, system: System) -> Figures:
        if not system.writer:
            self.clear()
            self.writer = system
        elif system.writer is not self.writer:
            self.measure(system.writer)
        with system.start(CACHE_BYTES) as front_end:
            return in_ranks(front_end, system.ranks, partial(transfer_as_rank, system, front_end))[0]

    def clear(self) -> None:
        if self.writer and self.writer.cluster:
            self.writer.cluster.servers().cluster.torchfs("rm", "-rf", "--now", f"/{DIRECTORY}")
        for entry in self.minio.client.list_objects_v2(Bucket=peers.BUCKET).get("Contents", ()):
            self.minio.client.delete_object(Bucket=peers.BUCKET, Key=entry["Key"])
        # MinIO keeps deleted objects for minutes.
        for directory in (LOCAL, *MEMORY.glob("minio-*/drive*/.minio.sys/tmp/.trash/*")):
            shutil.rmtree(directory, ignore_errors=True)
        (LOCAL / DIRECTORY).mkdir(parents=True)


def link_rates(_rank: int) -> str:
    host = torch.empty(GB, dtype=torch.uint8, pin_memory=True)
    device = host.to(DEVICE)
    rates = []
    for target, source in ((device, host), (host, device)):
        with measured(FrontEnd("")) as spent:
            target.copy_(source)
        rates.append(1 / spent["seconds"])
    return "Pinned memory reaches the GPU at {:.0f} GB/s, and returns at {:.0f}.".format(*rates)


def main() -> None:
    begin_section("safetensors", "s3torchconnector", "runai-model-streamer", "fastsafetensors")
    storage = Storage()
    os.environ["RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING"] = "0"
    print(f"\nA model of {DATA_BYTES / GB:g} GB.", *(in_ranks(FrontEnd(""), 1, link_rates) if HAS_GPU else ()), end="\n\n")

    print_head("work", "system", "GB/s", "of the peer", "CPU, s/GB: program", "agent or mount", "servers")
    for work, (systems, peer) in works().items():
        results = storage.compare(work, systems)
        for name, runs in results.items():
            ratio = with_spread(ratios(runs, results[peer], "rate")) if peer in results else ""
            spent = (median(column(runs, role)) for role in ("program", "daemon", "servers"))
            print_row(work, name, with_spread(column(runs, "rate")), ratio, *spent)

    if systems := selected("dcp.async_save", dcp_saves(dcp_stalls)):
        print()
        print_head("work", "system", "stall, s: first save", *STALLS[1:])
        for name, runs in storage.compare("dcp.async_save", systems).items():
            print_row("dcp.async_save", name, *(with_spread(column(runs, stall)) for stall in STALLS))
    end_section()


if __name__ == "__main__":
    main()
