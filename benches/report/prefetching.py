"""The same shuffled samples in each kind of dataset: what a later epoch fetches, what it costs, and what announcing gains."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import tarfile
import tempfile
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from jobs import DEADLINE_SECONDS, LOADER_OPTIONS, FrontEnd, Samples, Version, in_job, mark
from options import SAMPLES_MIN, parse_flags
from runs import Figures, alternate, column, median, ratios
from torch.utils.data import DataLoader
from work import MB, print_head, print_row, start_cluster

SAMPLE_BYTES = [12_000]
DATASET_BYTES = 96 * MB
SHARDS = 20
# The cached shares of the dataset. Rates and CPU times are those of the first.
SHARES = (0.25, 0.9)


@dataclass(frozen=True)
class DatasetKind:
    title: str
    # Takes the package `torchfs` of the job, the directory of all forms, and the size of a sample.
    build: Callable[[Any, str, int], Any]
    is_indexed: bool = False
    is_mounted: bool = False


def files(torchfs: Any, root: str, _sample_bytes: int) -> Any:
    return torchfs.file_dataset(f"{root}/files", mark)


def files_with_paths(torchfs: Any, root: str, sample_bytes: int) -> Any:
    dataset = files(torchfs, root, sample_bytes)
    assert dataset.paths[0]
    return dataset


def two_directories(torchfs: Any, root: str, _sample_bytes: int) -> Any:
    return torchfs.concat_dataset([torchfs.file_dataset(f"{root}/files/{half}", mark) for half in "ab"])


def members(torchfs: Any, root: str, _sample_bytes: int) -> Any:
    return torchfs.record_dataset(torchfs.tar_records(f"{root}/tars"), mark)


def files_and_members(torchfs: Any, root: str, _sample_bytes: int) -> Any:
    second = torchfs.record_dataset(torchfs.tar_records(f"{root}/tars/b"), mark)
    return torchfs.concat_dataset([torchfs.file_dataset(f"{root}/files/a", mark), second])


def lines(torchfs: Any, root: str, _sample_bytes: int) -> Any:
    return torchfs.record_dataset(torchfs.jsonl_records(f"{root}/lines"), lambda row, _: mark(row["text"].encode()))


def tokens(torchfs: Any, root: str, sample_bytes: int) -> Any:
    records = torchfs.token_records(f"{root}/tokens", sample_bytes, "uint8")
    return torchfs.record_dataset(records, lambda row, _: mark(row.tobytes()))


KINDS = [
    DatasetKind("files", files),
    DatasetKind("files, after `paths[0]`", files_with_paths),
    DatasetKind("files of two directories", two_directories),
    DatasetKind("tar members", members),
    DatasetKind("tar members, index", members, is_indexed=True),
    DatasetKind("files and tar members", files_and_members),
    DatasetKind("lines, index", lines, is_indexed=True),
    DatasetKind("windows of tokens", tokens),
    DatasetKind("files, mount", files, is_mounted=True),
    DatasetKind("tar members, mount", members, is_mounted=True),
]


def write_forms(sample_bytes: int, count: int) -> Samples:
    """Writes each sample as a file, a tar member, a line and a window of tokens."""
    directory = Path(tempfile.mkdtemp(prefix="samples-")) / str(sample_bytes)
    for name in ("files/a", "files/b", "tars/a", "tars/b", "lines", "tokens"):
        (directory / name).mkdir(parents=True)
    marks = {}
    for shard in range(SHARDS):
        half = "ab"[shard % 2]
        paths = [f"files/{half}/{number}.bin" for number in range(shard, count, SHARDS)]
        texts = [os.urandom(sample_bytes // 2 + 1).hex()[:sample_bytes] for _ in paths]
        with tarfile.open(directory / f"tars/{half}/{shard}.tar", "w", format=tarfile.GNU_FORMAT) as archive:
            for path, text in zip(paths, texts):
                (directory / path).write_text(text)
                archive.add(directory / path, path)
                marks[path] = mark(text.encode())
        (directory / f"lines/{shard}.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
        (directory / f"tokens/{shard}.bin").write_text("".join(texts))
    return Samples(directory, sorted(marks), sample_bytes, sum(marks.values()))


def counters(front_end: FrontEnd) -> Figures:
    import torchfs

    # The id that clock_getcpuclockid(3) returns. The ticks of /proc are too coarse for a short epoch.
    clock = ~(front_end.pid or 0) << 3 | 2
    return {"cpu": time.clock_gettime(clock), "bytes": torchfs.stats(f"{front_end.root}/")["traffic"]["received_bytes"]}


def run(cluster: Any, version: Version, kind: DatasetKind, samples: Samples) -> Figures:
    def last_epoch(share: float, *, is_announced: bool) -> Figures:
        def job() -> Figures:
            import torchfs

            # A dataset that is not prefetched is a result here.
            warnings.filterwarnings("default", "torchfs:")
            root = f"{front_end.root}/{samples.sample_bytes}{'@v1' if kind.is_indexed else ''}"
            loader = DataLoader(kind.build(torchfs, root, samples.sample_bytes), shuffle=True, **LOADER_OPTIONS)
            epochs = jobs.two_epochs(
                torchfs.announce(loader) if is_announced else loader, samples, front_end, partial(counters, front_end)
            )
            return epochs[-1]

        start = jobs.mount if kind.is_mounted else jobs.agent
        with start(cluster, int(share * samples.total_bytes), version) as front_end:
            return in_job(front_end, job)

    epochs = [last_epoch(share, is_announced=True) for share in SHARES]
    return {
        "rate": len(samples.paths) / epochs[0]["seconds"],
        "gain": last_epoch(SHARES[0], is_announced=False)["seconds"] / epochs[0]["seconds"],
        "cpu_us": epochs[0]["cpu"] * 1e6 / len(samples.paths),
        **{f"fetched_{share}": epoch["bytes"] / samples.total_bytes for share, epoch in zip(SHARES, epochs)},
    }


def cells(runs: list[Figures], of_files: list[Figures]) -> list[str]:
    columns = [column(runs, "rate"), column(runs, "gain"), column(runs, "cpu_us"), ratios(runs, of_files, "cpu_us")]
    return [median(values) for values in (*columns, *(column(runs, f"fetched_{share}") for share in SHARES))]


def compare(flags: argparse.Namespace, clusters: dict[str, Any], sample_bytes: int) -> None:
    samples = write_forms(sample_bytes, flags.samples or max(SAMPLES_MIN, 0 if flags.tiny else DATASET_BYTES // sample_bytes))
    for cluster in clusters.values():
        cluster.torchfs("put", "-r", samples.directory, "/", deadline=DEADLINE_SECONDS)
        cluster.torchfs("snapshot", "--index", f"/{sample_bytes}@v1", deadline=DEADLINE_SECONDS)
    shutil.rmtree(samples.directory)

    systems = {
        f"{name}, {kind.title}": partial(run, clusters[name], version, kind, samples)
        for kind in KINDS
        for name, version in jobs.VERSIONS.items()
    }
    results = alternate(flags, samples.title, systems)

    print(f"\n{samples.title}:\n")
    fetched = (f"fetched, {share * 100:.0f} % cached" for share in SHARES)
    print_head("dataset", "samples/s", "of unannounced", "agent or mount, µs", "of the first row", *fetched)
    for kind in KINDS:
        rows = [cells(results[f"{name}, {kind.title}"], results[f"{name}, {KINDS[0].title}"]) for name in jobs.VERSIONS]
        print_row(kind.title, *(f"{ours} ({others[0]})" if others else ours for ours, *others in zip(*rows)))


def main() -> None:
    flags = parse_flags()
    clusters = {name: start_cluster(version.program) for name, version in jobs.VERSIONS.items()}
    print(f"Runs of each: {flags.runs}.{' The baseline is in parentheses.' if jobs.BASELINE else ''}")
    for sample_bytes in flags.bytes or SAMPLE_BYTES:
        compare(flags, clusters, sample_bytes)


if __name__ == "__main__":
    main()
