"""What the start of a job costs the leader, a rank and its agent: with a listing, and with the index of a snapshot."""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from functools import partial
from itertools import chain, islice
from typing import Any

import jobs
from harness import expect, run  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS, FrontEnd, in_job
from options import parse_flags
from runs import Figures, alternate, column, median, with_spread
from scale import CACHE_BYTES, FILE_BYTES, add_files, memory_cells, peak_mib
from torch.utils.data import DataLoader
from work import MEMORY, print_head, print_row, scaled, start_cluster

FILES, ROWS = [scaled(10_000), scaled(1_000_000)], scaled(100_000_000)
# The rows of a generated index name so many real files. A stripe has as many of them as with real images of that size.
SEED_FILES, SEED_BYTES = scaled(8000), 12_000
RANKS, BATCH, BATCHES, EPOCHS = 8, 64, scaled(1000), 3


def leader_traffic(agent: FrontEnd, cluster: Any) -> Figures:
    """What the connections of the agent to the only metadata node have carried, with their handshakes."""
    sockets = run("ss", "-tinpH", "dst", cluster.environment["TORCHFS_META"]).replace("\n\t", " ").splitlines()
    own = " ".join(line for line in sockets if f"pid={agent.pid}," in line)
    fields = {"messages": "data_segs_out", "bytes": "bytes_received"}
    return {name: sum(map(int, re.findall(rf"\b{field}:(\d+)", own))) for name, field in fields.items()}


def train(agent: FrontEnd, cluster: Any, path: str, samples: int, sample_bytes: int) -> Figures:
    """One of eight ranks reads the beginning of each epoch."""
    import torchfs
    from torchfs import announce
    from torchfs.resumable import ResumableSampler

    memory, began = peak_mib(os.getpid()), time.monotonic()
    dataset = torchfs.file_dataset(f"{agent.root}{path}")
    expect(len(dataset) == samples, f"the dataset has {len(dataset)} samples instead of {samples}")
    sampler = ResumableSampler(dataset, num_replicas=RANKS, rank=0)
    loader, waits = announce(DataLoader(dataset, BATCH, sampler=sampler, collate_fn=list)), []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        batches = iter(loader)
        first = next(batches)
        waits.append(time.monotonic() - began)
        if not epoch:
            start, started = leader_traffic(agent, cluster), time.monotonic()
        sizes = {len(sample) for batch in chain([first], islice(batches, BATCHES)) for sample in batch}
        expect(sizes == {sample_bytes}, f"a sample does not have {sample_bytes} bytes")
        del batches
        began = time.monotonic()
    later = (leader_traffic(agent, cluster)["messages"] - start["messages"]) / (time.monotonic() - started) * 60
    memories = {"python_mib": peak_mib(os.getpid()) - memory, "agent_mib": peak_mib(agent.pid)}
    return {"first_seconds": waits[0], "next_seconds": max(waits[1:]), "later": later, **start, **memories}


def measure(flags: argparse.Namespace, cluster: Any, case: str, *dataset: Any) -> list[str]:
    def once() -> Figures:
        with jobs.agent(cluster, CACHE_BYTES) as agent:
            return in_job(agent, partial(train, agent, cluster, *dataset))

    runs = alternate(flags, case, {case: once})[case]
    seconds = [with_spread(column(runs, name)) for name in ("first_seconds", "next_seconds")]
    return [case, *seconds, *(median(column(runs, name)) for name in ("messages", "bytes", "later")), *memory_cells(runs)]


def main() -> None:
    flags, cluster, rows, notes = parse_flags(), start_cluster(meta_count=1), [], []
    torchfs, sizes = partial(cluster.torchfs, deadline=DEADLINE_SECONDS), sorted(flags.files or FILES)
    for stored, files in zip([0, *sizes], sizes):
        add_files(cluster, range(stored, files))
        torchfs("snapshot", "--no-index", path := f"/files@{files}")
        rows.append(measure(flags, cluster, f"{files:,} files, listed", path, files, FILE_BYTES))
        began = time.monotonic()
        index_bytes = json.loads(torchfs("snapshot", "index", "--json", path))["index_bytes"]
        seconds = time.monotonic() - began
        notes.append(f"- The index of {files:,} files takes {seconds:.1f} s, and {index_bytes / files:.1f} bytes a file.")
        rows.append(measure(flags, cluster, f"{files:,} files, index", path, files, FILE_BYTES))
    (MEMORY / "seed").mkdir()
    for number in range(SEED_FILES):
        (MEMORY / f"seed/{number:05}").write_bytes(os.urandom(SEED_BYTES))
    torchfs("put", "-r", MEMORY / "seed", "/")
    torchfs("snapshot", "--no-index", path := "/seed@v1")
    index_bytes = int(run(os.environ["INDEX_GENERATOR"], path, ROWS, deadline=DEADLINE_SECONDS, env=cluster.environment))
    notes.append(f"- The generated index has {index_bytes / ROWS:.1f} bytes a row.")
    # Fewer rows would be listed by their paths.
    if not flags.tiny:
        rows.append(measure(flags, cluster, f"{ROWS:,} rows, generated index", path, ROWS, SEED_BYTES))
    print(f"Runs of each row: {flags.runs}.\n")
    leader = ("messages to the leader", "bytes from it", "later messages a minute")
    print_head("snapshot", "first batch, s", "of a later epoch, s", *leader, "rank, MiB", "agent, MiB")
    for row in rows:
        print_row(*row)
    print("", *notes, sep="\n")


if __name__ == "__main__":
    main()
