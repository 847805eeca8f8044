"""What a job waits for and holds in memory as its dataset grows."""

from __future__ import annotations

import argparse
import os
import sys
import tarfile
import time
from collections.abc import Callable
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, DEADLINE_SECONDS, Version, in_job
from options import MIB, parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from torch.utils.data import DataLoader, RandomSampler
from work import MB, MEMORY, print_head, print_row, scaled, start_cluster

FILES = [scaled(100_000), scaled(1_000_000)]
# A member of an archive then takes two blocks, with its header.
FILE_BYTES = 500
FILES_PER_DIRECTORY, FILES_PER_ARCHIVE = 1000, 250_000
# A job reads only the beginning of each epoch.
BATCH, BATCHES = 256, scaled(50)
CACHE_BYTES = 10 << 30
# As in nanoGPT: a sample is 1,025 tokens of two bytes, from any place in one file.
TOKEN_FILE_BYTES, SEQUENCE_TOKENS, SEQUENCE_BATCH = scaled(20 * MB), 1025, 12
VERSIONS = {"TorchFS": CURRENT, **({"baseline": BASELINE} if BASELINE else {})}


def add_files(cluster: Any, numbers: range) -> None:
    """Adds files with names like those of ImageNet. Unpacking a stored archive again and again is the fastest way."""
    for first in numbers[::FILES_PER_ARCHIVE]:
        count = min(FILES_PER_ARCHIVE, numbers.stop - first)
        cluster.torchfs("unpack", stored_archive(cluster, count), f"/files/{first:08}", deadline=DEADLINE_SECONDS)
        print(f"{first + count:,} files are stored", file=sys.stderr, flush=True)


@cache
def stored_archive(cluster: Any, count: int) -> str:
    archive = MEMORY / f"{count}.tar"
    with archive.open("wb") as file:
        for number in range(count):
            directory = f"n{number // FILES_PER_DIRECTORY:08}"
            member = tarfile.TarInfo(f"{directory}/{directory}_{number}.JPEG")
            member.size = FILE_BYTES
            file.write(member.tobuf(tarfile.GNU_FORMAT) + os.urandom(FILE_BYTES).ljust(tarfile.BLOCKSIZE, b"\0"))
        file.write(bytes(2 * tarfile.BLOCKSIZE))
    cluster.torchfs("put", archive, "/", deadline=DEADLINE_SECONDS)
    archive.unlink()
    return f"/{archive.name}"


def peak_mib(pid: int | None) -> float:
    """The most resident memory that a process has had."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmHWM"].split()[0]) / 1024


def read_files(files: int, root: str) -> Figures:
    import torchfs

    began = time.monotonic()
    dataset = torchfs.file_dataset(f"{root}/files")
    figures = {"listing_seconds": time.monotonic() - began}
    loader = torchfs.announce(DataLoader(dataset, BATCH, shuffle=True, collate_fn=list))
    expect(len(dataset) == files, f"the dataset has {len(dataset)} files instead of {files}")
    for epoch in ("first", "next"):
        batches = iter(loader)
        samples = next(batches)
        figures[f"{epoch}_seconds"] = time.monotonic() - began
        sizes = [*map(len, samples), *(len(sample) for batch in islice(batches, BATCHES) for sample in batch)]
        expect(set(sizes) == {FILE_BYTES}, f"a sample does not have {FILE_BYTES} bytes")
        # As after `break`. PyTorch's sampler holds a list of all indices.
        del batches
        began = time.monotonic()
    return figures


def read_sequences(root: str, *, is_announced: bool) -> Figures:
    import torchfs

    began = time.monotonic()
    dataset = torchfs.record_dataset(torchfs.token_records(f"{root}/tokens.bin", SEQUENCE_TOKENS, "uint16", stride=1))
    loader = DataLoader(dataset, SEQUENCE_BATCH, sampler=RandomSampler(dataset, replacement=True), collate_fn=list)
    batches = iter(torchfs.announce(loader) if is_announced else loader)
    first = next(batches)
    seconds = time.monotonic() - began
    lengths = {len(sample) for batch in (first, *islice(batches, BATCHES)) for sample in batch}
    expect(lengths == {SEQUENCE_TOKENS}, f"a sample does not have {SEQUENCE_TOKENS} tokens")
    return {"first_seconds": seconds}


def run(cluster: Any, version: Version, read: Callable[[str], Figures]) -> Figures:
    """Adds the memory of the agent, and what the job needs beyond its imports."""

    def job() -> Figures:
        from torchfs import announce  # noqa: F401 (the package imports it at its first use)

        before = peak_mib(os.getpid())
        return {**read(agent.root), "python_mib": peak_mib(os.getpid()) - before, "agent_mib": peak_mib(agent.pid)}

    with jobs.agent(cluster, CACHE_BYTES, version) as agent:
        return in_job(agent, job)


def memory_cells(runs: list[Figures]) -> list[str]:
    return [median(column(runs, name)) for name in ("python_mib", "agent_mib")]


def measure_files(cluster: Any, flags: argparse.Namespace) -> None:
    """The dataset grows from one size to the next."""
    sizes, results = sorted(flags.files or FILES), {}
    for stored, files in zip([0, *sizes], sizes):
        add_files(cluster, range(stored, files))
        systems = {name: partial(run, cluster, version, partial(read_files, files)) for name, version in VERSIONS.items()}
        results[files] = alternate(flags, f"{files:,} files", systems)
    times = ("listing, s", "to the first batch, s", "first batch of the next epoch, s")
    print_head("files", "program", *times, "Python, MiB", "agent, MiB")
    for files, versions in results.items():
        for name, runs in versions.items():
            seconds = [with_spread(column(runs, f"{step}_seconds")) for step in ("listing", "first", "next")]
            print_row(f"{files:,}", name, *seconds, *memory_cells(runs))
    print()
    for files, versions in results.items() if BASELINE else ():
        share = with_spread(ratios(versions["TorchFS"], versions["baseline"], "first_seconds"))
        print(f"- With {files:,} files, the first batch takes {share} of the baseline's time.")
    for fewer, more in zip(sizes, sizes[1:]):
        for name in VERSIONS:
            small, large = ([each["python_mib"] + each["agent_mib"] for each in results[files][name]] for files in (fewer, more))
            growth = with_spread([(after - before) * MIB / (more - fewer) for before, after in zip(small, large)])
            print(f"- {name}: from {fewer:,} to {more:,} files, Python and the agent need {growth} bytes for each further file.")


def measure_sequences(cluster: Any, flags: argparse.Namespace) -> None:
    # Random bytes could begin like a compressed file, which `token_records` refuses.
    (MEMORY / "tokens.bin").write_bytes(bytes(4096) + os.urandom(TOKEN_FILE_BYTES - 4096))
    cluster.torchfs("put", MEMORY / "tokens.bin", "/")
    systems = {
        f"{name}, {way}": partial(run, cluster, version, partial(read_sequences, is_announced=way == "announced"))
        for name, version in VERSIONS.items()
        for way in ("announced", "no order")
    }
    case = f"random windows in {TOKEN_FILE_BYTES / MB:g} MB of tokens"
    results = alternate(flags, case, systems)
    print_head(case, "to the first batch, s", "Python, MiB", "agent, MiB")
    for name, runs in results.items():
        print_row(name, with_spread(column(runs, "first_seconds")), *memory_cells(runs))


def main() -> None:
    # One node answers a listing. Two more would only make the setup slower.
    flags, cluster = parse_flags(), start_cluster(meta_count=1)
    print(f"Runs of each row: {flags.runs}.\n")
    measure_sequences(cluster, flags)
    print()
    measure_files(cluster, flags)


if __name__ == "__main__":
    main()
