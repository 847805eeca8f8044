"""What a name costs three metadata nodes when it is listed, copied into a snapshot and created, as the tree grows."""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, DEADLINE_SECONDS, Version, in_job
from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from scale import CACHE_BYTES, FILES, FILES_PER_DIRECTORY, VERSIONS, add_files
from work import print_head, print_row, scaled, seconds, start_cluster

CREATES, WRITERS, DEPTH = scaled(4000), (1, 16), 6
RESTART_WARNING = "the build of a snapshot was interrupted"
TITLES = {
    "listing_us": "listing: leader, µs per name",
    "snapshot_seconds": "snapshot, s",
    "snapshot_us": "snapshot: all nodes, µs per name",
    "snapshot_bytes": "snapshot: all nodes, bytes written per name",
    "snapshot_restarts": "snapshot: restarts of its build",
    **{f"creates_{writers}": f"creates/s, {writers} at a time" for writers in WRITERS},
}


def costs(nodes: list[Any], work: Callable[[], object]) -> Figures:
    """The time of some work, and the processor time and the bytes that these nodes spend meanwhile."""

    def counters() -> Figures:
        processes = [Path(f"/proc/{node.process.pid}") for node in nodes]
        # That is the id of the clock of a process's processor time. The ticks in /proc are too coarse.
        nanoseconds = sum(time.clock_gettime_ns(~node.process.pid << 3 | 2) for node in nodes)
        written = sum(int((each / "io").read_text().split("\nwrite_bytes:")[1].split()[0]) for each in processes)
        return {"seconds": time.monotonic(), "us": nanoseconds / 1000, "bytes": written}

    before = counters()
    work()
    return {name: value - before[name] for name, value in counters().items()}


def list_files(cluster: Any, version: Version, files: int) -> Figures:
    def job() -> None:
        import torchfs

        expect(len(torchfs.file_dataset(f"{agent.root}/files")) == files, f"the dataset does not have {files} files")

    with jobs.agent(cluster, CACHE_BYTES, version) as agent:
        return {"listing_us": costs([cluster.leader()], partial(in_job, agent, job))["us"] / files}


def take_snapshot(cluster: Any, files: int) -> Figures:
    """Nothing for a release without snapshots. An index is no work of the metadata nodes."""
    if "\n  snapshot " not in cluster.torchfs("--help"):
        return {}
    flags = ["--no-index"] if "--no-index" in cluster.torchfs("snapshot", "create", "--help") else []
    command = partial(cluster.torchfs, "snapshot", "create", "/files", "v1", *flags, deadline=DEADLINE_SECONDS)
    spent = costs(cluster.metas, command)
    return {
        "snapshot_seconds": spent["seconds"],
        "snapshot_us": spent["us"] / files,
        "snapshot_bytes": spent["bytes"] / files,
        "snapshot_restarts": sum(node.log.read_text().count(RESTART_WARNING) for node in cluster.metas),
    }


def create_files(top: Path, writers: int) -> float:
    """Empty files per second. Each writer has a directory of its own."""

    def write(directory: Path) -> None:
        for number in range(CREATES // writers):
            os.close(os.open(directory / str(number), os.O_CREAT | os.O_EXCL | os.O_WRONLY))

    directories = [top.joinpath(*[f"{writers}-{writer}"] * DEPTH) for writer in range(writers)]
    for directory in directories:
        directory.mkdir(parents=True)
    began = time.monotonic()
    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(write, directories))
    return CREATES // writers * writers / (time.monotonic() - began)


def run(version: Version, files: int) -> Figures:
    """Each run has a new cluster, since only the first snapshot copies the files."""
    cluster = start_cluster(version.program)
    try:
        mount = cluster.mount("mount")
        figures = {f"creates_{writers}": create_files(mount.point, writers) for writers in WRITERS}
        add_files(cluster, range(files))
        figures |= list_files(cluster, version, files) | take_snapshot(cluster, files)
        cluster.close()
    finally:
        cluster.end(keep_logs=False)
    return figures


def link_locally(files: int) -> Figures:
    top = Path(tempfile.mkdtemp())
    for number in range(files):
        directory = top / f"files/n{number // FILES_PER_DIRECTORY:08}"
        if number % FILES_PER_DIRECTORY == 0:
            directory.mkdir(parents=True)
        (directory / f"{directory.name}_{number}.JPEG").touch()
    os.sync()
    figures = {"snapshot_seconds": seconds("cp", "-al", top / "files", top / "links")}
    shutil.rmtree(top)
    return figures


def measure(flags: argparse.Namespace, files: int) -> dict[str, list[Figures]]:
    systems = {name: partial(run, version, files) for name, version in VERSIONS.items()}
    results = alternate(flags, f"{files:,} files", {**systems, "`cp -al`": partial(link_locally, files)})
    print_head(f"{files:,} files", *results)
    for name, title in TITLES.items():
        print_row(title, *(with_spread(column(runs, name)) if name in runs[0] else "" for runs in results.values()))
    ours = results["TorchFS"]
    print(f"\n- The snapshot takes {with_spread(ratios(ours, results['`cp -al`'], 'snapshot_seconds'))} times `cp -al`.")
    for name in [name for name in results["baseline"][0] if name != "snapshot_restarts"] if BASELINE else ():
        print(f"- {TITLES[name]}: {with_spread(ratios(ours, results['baseline'], name))} times the baseline.")
    print()
    return results


def main() -> None:
    flags = parse_flags()
    print(f"Runs of each column: {flags.runs}.\n")
    sizes = sorted(flags.files or FILES)
    results = [measure(flags, files)["TorchFS"] for files in sizes]
    for files, runs in zip(sizes[1:], results[1:]):
        growth = with_spread(ratios(runs, results[0], "snapshot_us"))
        print(f"- With {files:,} files, a name in a snapshot costs {growth} times as much as with {sizes[0]:,}.")


if __name__ == "__main__":
    main()
