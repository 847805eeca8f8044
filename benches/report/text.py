"""Lines of JSON beside streaming `datasets`, columns of Parquet, and the start of a large mix."""

from __future__ import annotations

import argparse
import json
import os
import random
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import jobs
import peers
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS, LOADER_OPTIONS, FrontEnd, Samples, in_job, mark
from minio_server import ENDPOINT
from options import parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from scale import peak_mib
from torch.utils.data import DataLoader
from work import MB, MEMORY, loopback_bytes, print_head, print_row, scaled, start_cluster

LINES, LINE_BYTES, FILES = scaled(100_000), 4000, 20
SOURCES, SOURCE_RECORDS, SMALL_RECORDS = 100, scaled(10_000_000), 10_000
CACHE_BYTES = 1000 * MB


def sum_of_marks(rows: list[Any]) -> list[int]:
    return [sum(mark(row["text"].encode()) for row in rows)]


def compare_lines(flags: argparse.Namespace, clusters: dict[str, Any], minio: peers.MinIO) -> None:
    directory, marks = Path(tempfile.mkdtemp()) / "text", 0
    (directory / "lines").mkdir(parents=True)
    for number in range(FILES):
        rows = [{"text": os.urandom(LINE_BYTES // 2 - 6).hex()} for _ in range(LINES // FILES)]
        (directory / f"lines/{number}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        marks += sum_of_marks(rows)[0]
    samples, options = Samples(directory, [""] * LINES, LINE_BYTES, marks), {**LOADER_OPTIONS, "collate_fn": sum_of_marks}
    minio.store(samples, "lines")
    for cluster in clusters.values():
        cluster.torchfs("put", "-r", directory / "lines", "/", deadline=DEADLINE_SECONDS)
        cluster.torchfs("snapshot", "--index", "/lines@v1", deadline=DEADLINE_SECONDS)

    def measure(loader: Any, front_end: FrontEnd, began: float) -> Figures:
        start = time.monotonic() - began
        _, epoch = jobs.two_epochs(loader, samples, front_end, lambda: {"bytes": loopback_bytes()})
        return {"start": start, "rate": LINES / epoch["seconds"], "wire": epoch["bytes"] / samples.total_bytes}

    def ours(version: str, path: str) -> Figures:
        def job() -> Figures:
            import torchfs
            from torchfs import announce

            began, dataset = time.monotonic(), torchfs.record_dataset(torchfs.jsonl_records(f"torchfs://{path}"))
            figures = measure(announce(DataLoader(dataset, sampler=torchfs.ResumableSampler(dataset), **options)), agent, began)
            row = next(row for row in torchfs.stats("torchfs:///")["epochs"] if row["name"] and row["epoch"] == 1)
            return {**figures, "hits": 100 * row["hits"] / LINES, "prefetched": 100 * (row["opens"] - row["misses"]) / LINES}

        with jobs.agent(clusters[version], samples.cache_bytes, jobs.VERSIONS[version]) as agent:
            return in_job(agent, job)

    def theirs() -> Figures:
        os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"
        import datasets

        began, urls = time.monotonic(), [f"{ENDPOINT}/{peers.BUCKET}/text/lines/{number}.jsonl" for number in range(FILES)]
        stream = datasets.load_dataset("json", data_files=urls, split="train", streaming=True).shuffle(seed=0)
        return measure(DataLoader(stream, **options), FrontEnd(""), began)

    paths = {"index": "/lines@v1", "scan": "/lines"}
    systems = {f"{version}, {way}": partial(ours, version, path) for version in clusters for way, path in paths.items()}
    results = alternate(flags, "lines", {**systems, "`datasets`": partial(in_job, FrontEnd(""), theirs)})
    print_head(f"{LINES:,} lines", "lines/s", "of `datasets`", "start, s", "bytes per byte", "prefetched, %", "in time, %")
    for name, runs in results.items():
        rates = map(with_spread, (column(runs, "rate"), ratios(runs, results["`datasets`"], "rate")))
        others = (median(column(runs, each)) if each in runs[0] else "" for each in ("start", "wire", "prefetched", "hits"))
        print_row(name, *rates, *others)


def fetch_columns(cluster: Any) -> float:
    """Returns the bytes on loopback for each byte in the chunks of two of four columns, from the constructor on."""
    import pyarrow
    import pyarrow.parquet

    import torchfs

    widths = {"url": 40, "html": 2000, "text": 500, "image": 1000}
    table = pyarrow.table({name: [os.urandom(width) for _ in range(LINES // 2)] for name, width in widths.items()})
    pyarrow.parquet.write_table(table, path := MEMORY / "rows.parquet", row_group_size=1000)
    cluster.torchfs("put", path, "/")
    metadata, before = pyarrow.parquet.read_metadata(path), loopback_bytes()
    dataset = torchfs.record_dataset(torchfs.parquet_records("torchfs:///rows.parquet", ["url", "text"]))
    loader = torchfs.announce(DataLoader(dataset, None, shuffle=True))
    expect(sum(map(len, loader)) == len(table), "rows are missing")
    chunks = (metadata.row_group(group).column(at) for group in range(len(dataset)) for at in (0, 2))
    return (loopback_bytes() - before) / sum(chunk.total_compressed_size for chunk in chunks)


def start_mix(cluster: Any, paths: list[str], consumed_part: float) -> Figures:
    """The first of eight ranks, with a new agent."""

    def job() -> Figures:
        import torchfs
        from torchfs import ResumableSampler, announce

        memory, began = peak_mib(os.getpid()), time.monotonic()
        records: Any = partial(torchfs.token_records, length=2049, dtype="uint16", stride=1)
        records = torchfs.jsonl_records if paths[0].endswith(".jsonl") else records
        dataset = torchfs.concat_dataset(records(f"torchfs:///mix@v1/{path}") for path in paths)
        sampler = ResumableSampler(dataset, 8, 0, weights=random.Random(0).choices(range(1, 100), k=len(paths)))
        sampler.load_state_dict({**sampler.state_dict(), "consumed": int(len(dataset) * consumed_part)})
        batches = iter(announce(DataLoader(dataset, jobs.BATCH, sampler=sampler, collate_fn=list)))
        expect(len(next(batches)) == jobs.BATCH, "the first batch is short")
        return {"seconds": time.monotonic() - began, "memory": peak_mib(os.getpid()) - memory}

    with jobs.agent(cluster, CACHE_BYTES) as agent:
        return in_job(agent, job)


def compare_mixes(flags: argparse.Namespace, cluster: Any) -> None:
    (MEMORY / "mix").mkdir()
    (MEMORY / "mix/0.bin").write_bytes(os.urandom(2 * (SOURCE_RECORDS + 2048)))
    for name, count in ("small", SMALL_RECORDS), ("large", SOURCE_RECORDS):
        (MEMORY / f"mix/{name}.jsonl").write_bytes(b"[]\n" * count)
    cluster.torchfs("put", "-r", MEMORY / "mix", "/")
    for number in range(1, SOURCES):
        cluster.torchfs("cp", "/mix/0.bin", f"/mix/{number}.bin")
    cluster.torchfs("snapshot", "--index", "/mix@v1", deadline=DEADLINE_SECONDS)
    cases = {f"one source of {SMALL_RECORDS:,} lines": partial(start_mix, cluster, ["small.jsonl"], 0)}
    for kind, paths in ("lines", ["large.jsonl"] * SOURCES), ("windows of tokens", [f"{each}.bin" for each in range(SOURCES)]):
        cases[f"{SOURCES} sources of {SOURCE_RECORDS:,} {kind}"] = partial(start_mix, cluster, paths, 0)
        cases[f"these {kind}, resumed at 90 %"] = partial(start_mix, cluster, paths, 0.9)
    print_head("mix", "first batch, s", "rank, MiB")
    for name, runs in alternate(flags, "mix", cases).items():
        print_row(name, with_spread(column(runs, "seconds")), median(column(runs, "memory")))


def main() -> None:
    flags = parse_flags()
    minio = peers.MinIO()
    clusters = {name: start_cluster(version.program) for name, version in jobs.VERSIONS.items()}
    print(f"Runs of each: {flags.runs}.\n")
    compare_lines(flags, clusters, minio)
    if flags.only_lines:
        return
    cluster = clusters["TorchFS"]
    with jobs.agent(cluster, CACHE_BYTES) as agent:
        print(f"\nTwo of four columns of Parquet take {in_job(agent, partial(fetch_columns, cluster)):.2f} bytes per byte.\n")
    compare_mixes(flags, cluster)


if __name__ == "__main__":
    main()
