"""Corpora as they are published: rows of Parquet beside streaming `datasets`, large footers and groups, and decompression."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import jobs
import peers
from harness import expect, run  # type: ignore[import-not-found,unused-ignore]
from jobs import BATCH, DEADLINE_SECONDS, WORKERS, FrontEnd, Samples, in_job
from minio_server import ENDPOINT
from options import MIB, parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from scale import peak_mib
from torch.utils.data import DataLoader
from work import MB, loopback_bytes, print_head, print_row, scaled, start_cluster

RANKS = 2
ROW_BYTES = 4000
FILES = 8
GROUP_ROWS = scaled(1000)
FILE_ROWS = 15 * GROUP_ROWS
LARGE_GROUP_ROWS = scaled(100 * MB) // ROW_BYTES
LARGE_GROUPS = 12
# As in FineWeb-Edu.
FOOTER_FILES = scaled(2000)
FOOTER_GROUPS = 726
CACHE_BYTES = 50 * MB
COMPRESSED_FILES = 4


def texts(count: int) -> list[str]:
    """They compress about as well as English."""
    choose = random.Random(count)
    words = [choose.randbytes(4).hex()[: choose.randint(2, 8)] for _ in range(4000)]
    text = " ".join(choose.choices(words, k=min(count, 2000) * ROW_BYTES // 5))
    starts = (number * ROW_BYTES % (len(text) - ROW_BYTES) for number in range(count))
    return [text[start : start + ROW_BYTES] for start in starts]


def write_parquet(path: Path, columns: dict[str, Any], group_rows: int) -> None:
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table(columns), path, row_group_size=group_rows)


def store_clones(cluster: Any, directory: str, count: int, columns: dict[str, Any], group_rows: int) -> None:
    def job() -> None:
        from torchfs.filesystem import TorchFileSystem

        fs = TorchFileSystem()
        write_parquet(path := Path(tempfile.mkdtemp(), "0.parquet"), columns, group_rows)
        fs.put_file(str(path), f"{directory}/0.parquet")
        for number in range(1, count):
            fs.cp_file(f"{directory}/0.parquet", f"{directory}/{number}.parquet")

    with jobs.agent(cluster, CACHE_BYTES) as agent:
        in_job(agent, job)


def row_loader(path: str, ranks: int, rank: int, collate: Callable[..., Any], index_dir: str | None = None) -> Any:
    import torchfs
    from torchfs import ResumableSampler, announce

    dataset = torchfs.record_dataset(torchfs.parquet_records(f"torchfs://{path}", ["id", "text"], rows=True, index_dir=index_dir))
    sampler = ResumableSampler(dataset, ranks, rank)
    return announce(DataLoader(dataset, BATCH, sampler=sampler, num_workers=WORKERS, collate_fn=collate))


def ids_of(rows: list[Any]) -> list[int]:
    return [row["id"] for row in rows if len(row["text"]) == ROW_BYTES]


def stream_loader(rank: int) -> Any:
    import datasets.distributed

    urls = [f"{ENDPOINT}/{peers.BUCKET}/corpus/rows/{number}.parquet" for number in range(FILES)]
    stream = datasets.load_dataset("parquet", data_files=urls, split="train", streaming=True)
    own = datasets.distributed.split_dataset_by_node(stream, rank, RANKS).shuffle(seed=0)
    return DataLoader(own, BATCH, num_workers=WORKERS, collate_fn=ids_of)


def read_epoch(make_loader: Callable[[int], Any], barrier: Any, rank: int) -> tuple[list[int], float]:
    loader = make_loader(rank)
    barrier.wait(DEADLINE_SECONDS)
    began = time.monotonic()
    return [each for batch in loader for each in batch], time.monotonic() - began


def compare_rows(flags: argparse.Namespace, cluster: Any) -> None:
    directory = Path(tempfile.mkdtemp()) / "corpus"
    (directory / "rows").mkdir(parents=True)
    content = texts(FILE_ROWS)
    for number in range(FILES):
        columns = {"id": range(number * FILE_ROWS, (number + 1) * FILE_ROWS), "text": content}
        in_job(FrontEnd(""), partial(write_parquet, directory / f"rows/{number}.parquet", columns, GROUP_ROWS))
    stored_bytes = sum(file.stat().st_size for file in directory.glob("rows/*"))
    peers.MinIO().store(Samples(directory, [], ROW_BYTES, 0), "rows")
    cluster.torchfs("put", "-r", directory / "rows", "/", deadline=DEADLINE_SECONDS)

    def measure(make_loader: Callable[[int], Any]) -> Figures:
        context = multiprocessing.get_context("fork")
        before = loopback_bytes()
        with context.Manager() as manager, ProcessPoolExecutor(RANKS, context) as ranks:
            ids, seconds = zip(*ranks.map(partial(read_epoch, make_loader, manager.Barrier(RANKS)), range(RANKS)))
        expect(sorted(sum(ids, [])) == list(range(FILES * FILE_ROWS)), "the epoch did not have each row exactly once")
        return {"rate": FILES * FILE_ROWS / max(seconds), "wire": (loopback_bytes() - before) / stored_bytes}

    def ours() -> Figures:
        def job() -> Figures:
            import torchfs

            figures = measure(partial(row_loader, "/rows", RANKS, collate=ids_of))
            return {**figures, "decoded": torchfs.stats("torchfs:///")["agent"]["bytes_read"] / stored_bytes}

        with jobs.agent(cluster, min(CACHE_BYTES, stored_bytes // 4)) as agent:
            return in_job(agent, job)

    theirs = partial(in_job, FrontEnd(""), partial(measure, stream_loader))
    results = alternate(flags, "rows", {"TorchFS": ours, "`datasets`": theirs})
    print_head(f"{FILES * FILE_ROWS:,} rows", "rows/s", "of `datasets`", "bytes per byte", "decodes of a group")
    for name, runs in results.items():
        rates = map(with_spread, (column(runs, "rate"), ratios(runs, results["`datasets`"], "rate")))
        print_row(name, *rates, *(median(column(runs, each)) if each in runs[0] else "" for each in ("wire", "decoded")))


def measure_starts(flags: argparse.Namespace, cluster: Any) -> None:
    rows = range(2 * FOOTER_GROUPS)
    widths = {"text": 650, **{f"field{number}": 14 for number in range(9)}}
    columns = {name: [os.urandom(width).hex() for _ in rows] for name, width in widths.items()}
    store_clones(cluster, "/footers", FOOTER_FILES, {"id": rows, **columns}, 2)

    def job() -> Figures:
        memory = peak_mib(os.getpid())
        began = time.monotonic()
        batches = iter(row_loader("/footers", 8, 0, len, "torchfs:///indexes"))
        expect(next(batches) == BATCH, "the first batch is short")
        return {"seconds": time.monotonic() - began, "memory": peak_mib(os.getpid()) - memory}

    def on_new_machine() -> Figures:
        with jobs.agent(cluster, CACHE_BYTES) as agent:
            return in_job(agent, job)

    with jobs.agent(cluster, CACHE_BYTES) as agent:
        results = {"first use, which builds the index": [in_job(agent, job)]}
        results |= alternate(flags, "footers", {"index on this machine": partial(in_job, agent, job)})
    results |= alternate(flags, "footers", {"index in `index_dir`": on_new_machine})
    print_head(f"{FOOTER_FILES:,} footers of 3 MB", "first batch, s", "rank, MiB")
    for name, runs in results.items():
        print_row(name, with_spread(column(runs, "seconds")), median(column(runs, "memory")))


def measure_memory(cluster: Any) -> None:
    columns = {"id": range(LARGE_GROUP_ROWS), "text": texts(LARGE_GROUP_ROWS)}
    store_clones(cluster, "/large", LARGE_GROUPS, columns, LARGE_GROUP_ROWS)

    def job(path: str) -> tuple[float, float]:
        loader = row_loader(path, 1, 0, lambda _: peak_mib(os.getpid()))
        (idle,) = DataLoader([0], num_workers=1, collate_fn=loader.collate_fn)
        return max(loader) - idle, os.fstat(loader.dataset.records._cache.descriptor()).st_blocks * 512 / MIB

    print_head("row groups", "each worker, MiB", "shared by a rank's workers, MiB")
    for path, rows in ("/rows", GROUP_ROWS), ("/large", LARGE_GROUP_ROWS):
        with jobs.agent(cluster, CACHE_BYTES) as agent:
            print_row(f"{rows * ROW_BYTES / MB:g} MB", *(f"{each:.0f}" for each in in_job(agent, partial(job, path))))


def compare_decompression(flags: argparse.Namespace, cluster: Any) -> None:
    directory = Path(tempfile.mkdtemp())
    plain_bytes = COMPRESSED_FILES * (directory / "0").write_text("\n".join(texts(scaled(40_000))))
    run("zstd", "-q", "--rm", directory / "0")
    for number in range(1, COMPRESSED_FILES):
        shutil.copy(directory / "0.zst", directory / f"{number}.zst")

    def measure(script: str) -> Figures:
        cluster.torchfs("mkdir", "/plain")
        before = os.times()
        run("bash", "-eo", "pipefail", "-c", f'cd "$1"; {script}', jobs.CURRENT.program, directory, deadline=DEADLINE_SECONDS)
        after = os.times()
        cluster.torchfs("rm", "-r", "--now", "/plain")
        cpu_seconds = after.children_user + after.children_system - before.children_user - before.children_system
        return {"rate": plain_bytes / MB / (after.elapsed - before.elapsed), "core": plain_bytes / MB / cpu_seconds}

    piped = "`zstd -d` into `torchfs put`"
    scripts = {"`torchfs unpack`": '"$0" unpack . /plain', piped: 'for it in *; do zstd -dc $it | "$0" put - /plain/$it; done'}
    results = alternate(flags, "zstd", {name: partial(measure, script) for name, script in scripts.items()})
    print_head(f"{plain_bytes / MB:.0f} MB of text", "MB/s", "MB per CPU second", "of the pipe, per core")
    for name, runs in results.items():
        print_row(name, *map(with_spread, (column(runs, "rate"), column(runs, "core"), ratios(runs, results[piped], "core"))))


def main() -> None:
    flags = parse_flags()
    os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"
    # Jobs inherit the libraries, so no figure includes their import.
    import datasets  # noqa: F401

    cluster = start_cluster()
    print(f"Runs of each: {flags.runs}.\n")
    compare_rows(flags, cluster)
    print()
    measure_starts(flags, cluster)
    print()
    measure_memory(cluster)
    print()
    compare_decompression(flags, cluster)


if __name__ == "__main__":
    main()
