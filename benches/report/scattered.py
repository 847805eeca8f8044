"""What samples without neighbours cost the storage nodes. Each machine of a large job reads such samples."""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import time
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, DEADLINE_SECONDS, LOADER_OPTIONS, Samples, Version, in_job, mark
from options import SAMPLES_MIN, parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from torch.utils.data import DataLoader
from work import drop_page_cache, print_head, print_row, start_cluster

SAMPLE_BYTES, SAMPLES = [12_000], 40_000
# The job reads one of so many samples.
SPACING = 4
TITLES = {
    "samples_per_second": "samples/s",
    "nodes_us": "storage nodes, µs",
    "agent_us": "agent, µs",
    "calls": "reads of files",
    "read_per_byte": "bytes read per byte",
    "disk_per_byte": "of them from the disk",
}


def counters(pids: list[int]) -> Figures:
    """Processor time, and the counts of /proc/PID/io, of these processes together."""
    totals = dict.fromkeys(("us", "syscr", "rchar", "read_bytes"), 0.0)
    for process in (Path(f"/proc/{pid}") for pid in pids):
        ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
        totals["us"] += ticks * 1e6 / os.sysconf("SC_CLK_TCK")
        for name, value in (line.split(": ") for line in (process / "io").read_text().splitlines()):
            if name in totals:
                totals[name] += int(value)
    return totals


def run(cluster: Any, version: Version, samples: Samples, chosen: list[int]) -> Figures:
    """One announced pass with a new agent. Its cache has room for no sample."""
    nodes = [node.process.pid for node in cluster.stores]

    def job() -> Figures:
        import torchfs

        dataset = torchfs.file_dataset(f"{agent.root}/{samples.sample_bytes}/files", mark)
        loader = torchfs.announce(DataLoader(dataset, sampler=chosen, **LOADER_OPTIONS))
        drop_page_cache(keep_inodes=True)
        before, agent_before, began = counters(nodes), counters([agent.pid or 0]), time.monotonic()
        sum_of_marks = sum(map(sum, loader))
        seconds, agent_us = time.monotonic() - began, counters([agent.pid or 0])["us"] - agent_before["us"]
        spent = {name: (value - before[name]) / len(chosen) for name, value in counters(nodes).items()}
        marks = (mark((samples.directory / samples.paths[each]).read_bytes()) for each in chosen)
        expect(sum_of_marks == sum(marks), "the job did not get each chosen sample exactly once")
        return {
            "samples_per_second": len(chosen) / seconds,
            "nodes_us": spent["us"],
            "agent_us": agent_us / len(chosen),
            "calls": spent["syscr"],
            "read_per_byte": spent["rchar"] / samples.sample_bytes,
            "disk_per_byte": spent["read_bytes"] / samples.sample_bytes,
        }

    with jobs.agent(cluster, samples.sample_bytes // 2, version) as agent:
        return in_job(agent, job)


def compare(flags: argparse.Namespace, sample_bytes: int) -> None:
    samples = Samples.create(sample_bytes, flags)
    chosen = list(range(0, len(samples.paths), SPACING))
    random.Random(0).shuffle(chosen)
    versions = {"TorchFS": CURRENT, "TorchFS with TLS": CURRENT, **({"baseline": BASELINE} if BASELINE else {})}
    with contextlib.ExitStack() as clusters:
        systems = {}
        for name, version in versions.items():
            cluster = start_cluster(version.program, is_encrypted="TLS" in name)
            clusters.callback(cluster.end, keep_logs=False)
            cluster.torchfs("put", "-r", samples.directory, "/", deadline=DEADLINE_SECONDS)
            systems[name] = partial(run, cluster, version, samples, chosen)
        results = alternate(flags, samples.title, systems)
    print(f"\n{len(chosen):,} of {samples.title}, for each sample:\n")
    print_head("", *TITLES.values())
    for name, runs in results.items():
        print_row(name, *(with_spread(column(runs, figure)) for figure in TITLES))
    if BASELINE and not flags.tiny:
        share = with_spread(ratios(results["TorchFS"], results["baseline"], "nodes_us"))
        print(f"\n- The storage nodes take {share} of the baseline's time.")


def main() -> None:
    flags = parse_flags()
    flags.samples = flags.samples or (SAMPLES_MIN if flags.tiny else SAMPLES)
    print(f"Runs of each: {flags.runs}.")
    for sample_bytes in flags.bytes or SAMPLE_BYTES:
        compare(flags, sample_bytes)


if __name__ == "__main__":
    main()
