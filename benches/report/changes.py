"""What a single change costs: alone, and beside idle agents."""

from __future__ import annotations

import argparse
import contextlib
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from metadata import CREATES, costs, create_files
from options import MIB, parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from work import IS_TINY, MEMORY, print_head, print_row, scaled, start_cluster

# More than the leader has leases for.
AGENTS = scaled(260)
# An agent stops watching for changes 30 s after its last use.
IDLE_SECONDS = 1 if IS_TINY else 35
MKDIRS = scaled(2000)


def create(cluster: Any) -> Figures:
    top, rates = Path(tempfile.mkdtemp(dir=cluster.mounts[0].point)), []
    spent = costs(cluster.metas, lambda: rates.append(create_files(top, 1)))
    return {"creates": rates[0], "us": spent["us"] / CREATES}


def measure_creates(flags: argparse.Namespace) -> None:
    cluster = start_cluster()
    cluster.mount("mount")
    runs = alternate(flags, "single creates", {"TorchFS": partial(create, cluster)})["TorchFS"]
    print_head("single creates", "TorchFS")
    for name, title in {"creates": "creates/s", "us": "all nodes, µs per create"}.items():
        print_row(title, with_spread(column(runs, name)))
    cluster.close()
    cluster.end(keep_logs=False)


def make_directories(cluster: Any) -> Figures:
    def work() -> None:
        for number in range(MKDIRS):
            (top / str(number)).mkdir()

    top = Path(tempfile.mkdtemp(dir=cluster.mounts[0].point))
    spent = costs([cluster.leader()], work)
    return {"mkdirs": MKDIRS / spent["seconds"], "us": spent["us"] / MKDIRS}


def read_sample(root: str) -> None:
    import torchfs

    expect(len(torchfs.file_dataset(f"{root}/files")[0]) > 0, "the sample is empty")


def measure_crowd(flags: argparse.Namespace) -> None:
    cluster = start_cluster()
    cluster.environment["TORCHFS_AGENT_IDLE"] = "1h"
    files = cluster.mount("mount").point / "files"
    files.mkdir()
    (files / "sample").write_text("content")
    systems = {"TorchFS": partial(make_directories, cluster)}
    alone = alternate(flags, "no agents", systems)["TorchFS"]
    with contextlib.ExitStack() as stack:
        agents = []
        for _ in range(AGENTS):
            agent = stack.enter_context(jobs.agent(cluster, 64 * MIB, sockets=Path(tempfile.mkdtemp(dir=MEMORY))))
            jobs.in_job(agent, partial(read_sample, agent.root))
            agents.append(agent)
        time.sleep(IDLE_SECONDS)
        beside = alternate(flags, f"{AGENTS} idle agents", systems)["TorchFS"]
        expect(all(Path(f"/proc/{agent.pid}/exe").exists() for agent in agents), "an agent has ended")
    print_head("single mkdirs", f"beside {AGENTS} idle agents", "alone", "ratio")
    for name, title in {"mkdirs": "mkdirs/s", "us": "leader, µs per mkdir"}.items():
        cells = [with_spread(column(runs, name)) for runs in (beside, alone)]
        print_row(title, *cells, with_spread(ratios(beside, alone, name)))
    cluster.close()
    cluster.end(keep_logs=False)


def main() -> None:
    flags = parse_flags()
    print(f"Runs of each column: {flags.runs}.\n")
    measure_creates(flags)
    print()
    measure_crowd(flags)


if __name__ == "__main__":
    main()
