"""The same shuffled epochs through TorchFS, LitData, webdataset and s3torchconnector, and from the local disk."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import jobs
import peers
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, DEADLINE_SECONDS, LOADER_OPTIONS, FrontEnd, Samples, Version, in_job, mark
from options import DEFAULT_SYSTEMS, MIB, RUST_CACHES, SYSTEMS, parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from torch.utils.data import DataLoader
from work import MB, loopback_bytes, print_head, print_row, start_cluster

SAMPLE_BYTES = [110_000, 12_000]
WINDOW_BYTES_MAX = 256 * MIB
# Each row is compared with those of these systems that take part.
REFERENCES = {"litdata": "of LitData", "webdataset": "of webdataset", "baseline": "of the baseline"}


class TorchFSServers:
    def __init__(self, version: Version, *, is_encrypted: bool = False) -> None:
        self.version, self.cluster = version, start_cluster(version.program, is_encrypted=is_encrypted)
        self.pids = [node.process.pid for node in self.cluster.metas + self.cluster.stores]

    def store(self, samples: Samples, form: str) -> None:
        self.cluster.torchfs("mkdir", "-p", f"/{samples.sample_bytes}")
        self.cluster.torchfs("put", "-r", samples.directory / form, f"/{samples.sample_bytes}/", deadline=DEADLINE_SECONDS)
        if form == "tars":
            self.cluster.torchfs("snapshot", "--index", f"/{samples.sample_bytes}/tars@v1", deadline=DEADLINE_SECONDS)


@dataclass(frozen=True)
class System:
    # The key of its servers, and the directory of `Samples` that they store for it.
    servers: str | None
    form: str
    # Takes the root of the front end. For the peers, that is an empty directory for their cache.
    make_loader: Callable[[str, Samples], Any]


def window_bytes(samples: Samples, flags: argparse.Namespace) -> int:
    """By default, the cache has room for the window that is read and for the next one."""
    window = flags.window * MIB if flags.window else min(WINDOW_BYTES_MAX, samples.cache_bytes // 2)
    return window // MIB * MIB or window


def windowed_files(flags: argparse.Namespace, root: str, samples: Samples) -> Any:
    import torchfs
    from torchfs.resumable import ResumableSampler

    dataset = torchfs.file_dataset(f"{root}/{samples.sample_bytes}/files", mark)
    sampler = ResumableSampler(dataset, window=window_bytes(samples, flags))
    return torchfs.announce(DataLoader(dataset, sampler=sampler, **LOADER_OPTIONS))


def announced_tars(directory: str, root: str, samples: Samples) -> Any:
    import torchfs

    dataset = torchfs.record_dataset(torchfs.tar_records(f"{root}/{samples.sample_bytes}/{directory}"), mark)
    return torchfs.announce(DataLoader(dataset, shuffle=True, **LOADER_OPTIONS))


class RustLoader:
    """The program of benches/loader. Like an agent, it starts before the job. Its only batch has the sum of an epoch."""

    sampler = None

    @contextlib.contextmanager
    def running(self, cluster: Any, samples: Samples, cache_kind: str) -> Iterator[FrontEnd]:
        with tempfile.TemporaryDirectory(prefix="cache-") as cache:
            directory, pipe = f"/{samples.sample_bytes}/files", subprocess.PIPE
            arguments = ["files", directory, cache_kind, cache, samples.cache_bytes, jobs.BATCH, 0, 1]
            command = [os.environ["RUST_LOADER"], *map(str, arguments)]
            with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=cluster.environment) as process:
                assert process.stdin and process.stdout
                self.requests, self.answers = process.stdin, process.stdout
                try:
                    expect(self.answers.readline() == "ready\n", "the Rust loader failed with the error above")
                    yield FrontEnd("", process.pid)
                finally:
                    process.kill()

    def __iter__(self) -> Iterator[list[int]]:
        print(file=self.requests, flush=True)
        yield [int(self.answers.readline())]


class Comparison:
    """All servers run from the start to the end. Each run has a new job, and a new agent, mount or cache."""

    def __init__(self, flags: argparse.Namespace) -> None:
        self.rust = RustLoader()
        known = {
            "torchfs": System("torchfs", "files", jobs.announced_files),
            "rust": System("torchfs", "files", lambda *_: self.rust),
            "rust-shared": System("torchfs", "files", lambda *_: self.rust),
            "window": System("torchfs", "files", partial(windowed_files, flags)),
            "tls": System("tls", "files", partial(windowed_files, flags)),
            "tar": System("torchfs", "tars", partial(announced_tars, "tars")),
            "indexed-tar": System("torchfs", "tars", partial(announced_tars, "tars@v1")),
            "mount": System("torchfs", "files", jobs.announced_files),
            "baseline": System("baseline", "files", jobs.announced_files),
            "baseline-tar": System("baseline", "tars", partial(announced_tars, "tars")),
            "baseline-mount": System("baseline", "files", jobs.announced_files),
            "litdata": System("minio", "chunks", peers.litdata_loader),
            "webdataset": System("minio", "tars", peers.webdataset_loader),
            "s3torchconnector": System("minio", "files", peers.s3torchconnector_loader),
            "local": System(None, "files", jobs.shuffled_files),
        }
        names = flags.systems or [*DEFAULT_SYSTEMS, *(["baseline"] if BASELINE else [])]
        self.flags, self.systems = flags, {name: known[name] for name in SYSTEMS if name in names}
        self.servers: dict[str | None, Any] = {}
        needed = {system.servers for system in self.systems.values()}
        # MinIO comes first, because it changes variables that select an agent.
        if "minio" in needed:
            self.servers["minio"] = peers.MinIO()
        if "torchfs" in needed:
            self.servers["torchfs"] = TorchFSServers(CURRENT)
        if "tls" in needed:
            self.servers["tls"] = TorchFSServers(CURRENT, is_encrypted=True)
        if "baseline" in needed and BASELINE:
            self.servers["baseline"] = TorchFSServers(BASELINE)

    def store(self, samples: Samples) -> None:
        stored = {(system.servers, system.form) for system in self.systems.values() if system.servers}
        for form, write in (("tars", peers.write_tars), ("chunks", peers.write_chunks)):
            if any(form == needed for _, needed in stored):
                in_job(FrontEnd(""), partial(write, samples))
        for servers, form in sorted(stored):
            self.servers[servers].store(samples, form)

    @contextlib.contextmanager
    def front_end(self, name: str, samples: Samples) -> Iterator[FrontEnd]:
        servers = self.servers.get(self.systems[name].servers)
        if servers is None:
            yield FrontEnd(str(samples.directory.parent))
        elif isinstance(servers, peers.MinIO):
            with tempfile.TemporaryDirectory(prefix="cache-") as cache:
                yield FrontEnd(cache)
        elif name in RUST_CACHES:
            with self.rust.running(servers.cluster, samples, RUST_CACHES[name]) as program:
                yield program
        elif name in ("mount", "baseline-mount"):
            with jobs.mount(servers.cluster, samples.cache_bytes, servers.version) as mount:
                yield mount
        else:
            with jobs.agent(servers.cluster, samples.cache_bytes, servers.version) as agent:
                yield agent

    def counters(self, system: System, front_end: FrontEnd) -> Figures:
        """The client is every process that is no server: the job, its workers and their children, and the agent or mount."""
        seconds = processor_seconds()
        of_servers = {key: sum(seconds.pop(pid) for pid in servers.pids) for key, servers in self.servers.items()}
        return {
            "client": sum(seconds.values()),
            "daemon": seconds[front_end.pid] if front_end.pid else 0,
            "servers": of_servers.get(system.servers, 0),
            "bytes": loopback_bytes(),
        }

    def run(self, name: str, samples: Samples) -> Figures:
        system, count = self.systems[name], len(samples.paths)

        def job() -> list[Figures]:
            loader = system.make_loader(front_end.root, samples)
            return jobs.two_epochs(loader, samples, front_end, partial(self.counters, system, front_end))

        with self.front_end(name, samples) as front_end:
            first, second = in_job(front_end, job)
        return {
            "samples_per_second": count / second["seconds"],
            "client_us": second["client"] * 1e6 / count,
            "daemon_us": second["daemon"] * 1e6 / count,
            "servers_us": second["servers"] * 1e6 / count,
            "bytes_per_byte": second["bytes"] / samples.total_bytes if system.servers else 0,
            "first_samples_per_second": count / first["seconds"],
        }

    def compare(self, sample_bytes: int) -> None:
        samples = Samples.create(sample_bytes, self.flags)
        window = window_bytes(samples, self.flags)
        sizes = f"{samples.total_bytes / MB:,.0f} MB, caches of {samples.cache_bytes / MB:,.0f} MB"
        sizes += f", shards of {peers.shard_bytes(samples) / MB:.2g} MB"
        if {"window", "tls"} & self.systems.keys():
            sizes += f", a window of {window / MIB:.3g} MiB"
            expect(window <= samples.cache_bytes, f"the window is larger than the cache ({sizes}): change --window or --samples")
        self.store(samples)
        results = alternate(self.flags, samples.title, {name: partial(self.run, name, samples) for name in self.systems})
        shutil.rmtree(samples.directory)
        print(f"\n{samples.title}: {sizes}.\n")
        print_table(results)


def processor_seconds() -> dict[int, float]:
    """User and system time of each process in the section's namespace, with that of its ended children."""
    seconds = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            seconds[int(pid)] = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return seconds


def print_table(results: dict[str, list[Figures]]) -> None:
    references = [name for name in REFERENCES if name in results]
    details = {
        "first_samples_per_second": "first epoch, samples/s",
        "client_us": "client, µs",
        "daemon_us": "of it agent or mount, µs",
        "servers_us": "servers, µs",
    }
    print_head("loader", "samples/s", *(REFERENCES[name] for name in references), *details.values(), "bytes per byte")
    for name, runs in results.items():
        cells = [with_spread(column(runs, "samples_per_second"))]
        cells += ["" if key == name else with_spread(ratios(runs, results[key], "samples_per_second")) for key in references]
        cells += [median(column(runs, detail)) for detail in details]
        print_row(SYSTEMS[name], *cells, f"{statistics.median(column(runs, 'bytes_per_byte')):.2f}")


def main() -> None:
    flags = parse_flags()
    comparison = Comparison(flags)
    libraries = ", ".join(f"{name} {version(name)}" for name in ("torch", *comparison.systems) if name in peers.LIBRARIES)
    print(f"Runs of each loader: {flags.runs}. Libraries: {libraries}.")
    for sample_bytes in flags.bytes or SAMPLE_BYTES:
        comparison.compare(sample_bytes)


if __name__ == "__main__":
    main()
