"""Measures what storage sends to many machines, and how long they wait, without and with a cache group. Started by groups.sh."""

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Cluster, Mount  # type: ignore[import-not-found,unused-ignore]
from harness import Failed, end_with_all, expect, wait_until  # type: ignore[import-not-found,unused-ignore]
from links import COUNTING_RATE, EPOCH_FILE_BYTES, FIRST_PORT, MIB, SHARDS
from machines import MACHINES_MAX, UPLINK, UPLINK_ADDRESS, Namespace, machines
from shaping import Links, prepare_namespace

CASES_HELP = """cases:
  alone, group              all machines load one model at once, without and with a cache group
  alone-apart, group-apart  the same, but they mount and begin a second apart
  fifth                     eight machines read shuffled epochs; each gives the group a fifth of the dataset
  half                      the same; all together give half of the dataset"""
MODEL_CASES = ["alone", "group", "alone-apart", "group-apart"]
# The part of the dataset that each rank gives to the group.
EPOCH_CASES = {"fifth": 1 / 5, "half": 1 / 16}
# `alone-apart` takes as long as `alone`, which is most of the run.
DEFAULT_CASES = ["alone", "group", "group-apart", "fifth", "half"]

RANKS, EPOCHS = 8, 3
# The cache of a rank, besides what it gives to the group.
OWN_CACHE_BYTES = 16 * MIB
READ_DEADLINE = 900
MODEL_TITLES = ("case", "seconds", "slowest machine", "times sooner", "from storage", "between machines", "CPUs busy")
EPOCH_TITLES = ("case", "--group-size", "--cache-size", "epoch", "seconds", "bytes from storage", "of the dataset")


class GroupBench:
    """All cases on one cluster. Each has new mounts with empty caches, and every read is compared with its source."""

    def __init__(self, options: argparse.Namespace, cluster: Cluster, hosts: list[Namespace], scratch: Path) -> None:
        self.options, self.cluster, self.hosts, self.scratch = options, cluster, hosts, scratch
        self.seconds: dict[str, float] = {}

    def models(self, cases: list[str]) -> None:
        options, source = self.options, self.scratch / "model"
        source.write_bytes(os.urandom(options.model * MIB))
        self.cluster.torchfs("--quiet", "put", source, "/model")
        print(
            f"{options.machines} machines with links of {options.machine_rate:g} MB/s load a model of {options.model} MiB "
            f"from {SHARDS} storage nodes with {options.storage_rate:g} MB/s each. Bytes are multiples of the model.\n"
        )
        print_head(MODEL_TITLES)
        links = storage_links(options.storage_rate * 1e6)
        with links.applied():
            for case in cases:
                with self.fresh_mounts():
                    self.load_model(case, source, links)
        print()

    def load_model(self, case: str, source: Path, links: Links) -> None:
        hosts, is_apart = self.hosts[: self.options.machines], case.endswith("-apart")
        flags = ["-o", "ro", *(["--cache-group", case] if case.startswith("group") else [])]

        def load(mount: Mount) -> float:
            began = time.monotonic()
            same = subprocess.run(["cmp", mount.point / "model", source], timeout=READ_DEADLINE, check=False)
            expect(same.returncode == 0, f"{mount.point} has another model")
            return time.monotonic() - began

        mounts = [] if is_apart else self.mount_all(case, hosts, flags)
        stored, exchanged = links.settled_bytes(), sum(host.sent_bytes() for host in hosts)
        began, idle = time.monotonic(), idle_seconds()
        with ThreadPoolExecutor(len(hosts)) as threads:
            loads = [threads.submit(load, mount) for mount in mounts]
            for number, host in enumerate(hosts if is_apart else []):
                time.sleep(max(0.0, began + number - time.monotonic()))
                loads.append(threads.submit(load, self.cluster.mount(f"{case}-{number}", flags, host.wrapper)))
            slowest = max(each.result() for each in loads)
        seconds = self.seconds[case] = time.monotonic() - began
        busy = 1 - (idle_seconds() - idle) / seconds
        stored, exchanged = links.settled_bytes() - stored, sum(host.sent_bytes() for host in hosts) - exchanged
        alone = self.seconds.get(case.replace("group", "alone"))
        sooner = f"{alone / seconds:.1f}" if alone else ""
        shares = (f"{carried / source.stat().st_size:.2f}" for carried in (stored, exchanged))
        print_row(case, f"{seconds:.1f}", f"{slowest:.1f}", sooner, *shares, f"{busy:.2f}")

    def epochs(self, cases: list[str]) -> None:
        paths = [f"small/{number // 1000}/{number}" for number in range(self.options.files)]
        for path in paths:
            (self.scratch / path).parent.mkdir(parents=True, exist_ok=True)
            (self.scratch / path).write_bytes(os.urandom(EPOCH_FILE_BYTES))
        self.cluster.torchfs("--quiet", "put", "-r", self.scratch / "small", "/small")
        print(
            f"{RANKS} machines with one reader each share shuffled epochs of {len(paths)} files of {EPOCH_FILE_BYTES} bytes. "
            "Each epoch is announced when it begins. The links of storage are only counted.\n"
        )
        print_head(EPOCH_TITLES)
        links = storage_links(COUNTING_RATE)
        with links.applied():
            for case in cases:
                with self.fresh_mounts():
                    self.read_epochs(case, paths, links)
        print("\nThe predictions:\n")
        for case in cases:
            group_bytes, cache_bytes = cache_sizes(case, len(paths))
            work = f"--machines {RANKS} --files {len(paths)} --size {EPOCH_FILE_BYTES} --epochs {EPOCHS}"
            print(f"    torchfs sim {work} --group-size {group_bytes} --cache {cache_bytes}")

    def read_epochs(self, case: str, paths: list[str], links: Links) -> None:
        dataset_bytes = len(paths) * EPOCH_FILE_BYTES
        group_bytes, cache_bytes = cache_sizes(case, len(paths))
        flags = ["--cache-group", case, f"--group-size={group_bytes}", f"--cache-size={cache_bytes}"]
        mounts = self.mount_all(case, self.hosts[:RANKS], flags)

        def read(mount: Mount, epoch: int, order: list[str]) -> None:
            (mount.point / ".torchfs/schedule").write_text("\n".join([json.dumps({"epoch": epoch}), *order]))
            for path in order:
                with (mount.point / path).open("rb") as file:
                    expect(file.read() == (self.scratch / path).read_bytes(), f"{path} has other bytes")
                    # The kernel's memory would be a further cache.
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        before = links.settled_bytes()
        for epoch in range(EPOCHS):
            order, began = random.Random(epoch).sample(paths, len(paths)), time.monotonic()
            with ThreadPoolExecutor(RANKS) as threads:
                list(threads.map(read, mounts, [epoch] * RANKS, [order[rank::RANKS] for rank in range(RANKS)]))
            seconds, sent = time.monotonic() - began, links.settled_bytes() - before
            before += sent
            print_row(case, group_bytes, cache_bytes, epoch, f"{seconds:.1f}", sent, f"{sent / dataset_bytes:.3f}")

    def mount_all(self, case: str, hosts: list[Namespace], flags: list[str]) -> list[Mount]:
        """Returns when the mounts of a group know each other."""
        mounts = [self.cluster.mount(f"{case}-{number}", flags, host.wrapper) for number, host in enumerate(hosts)]
        if "--cache-group" in flags:
            wait_until("the mounts know each other", lambda: all(known_nodes(mount) == len(mounts) for mount in mounts))
        return mounts

    @contextlib.contextmanager
    def fresh_mounts(self) -> Iterator[None]:
        """Ends the mounts of the block, and removes their caches."""
        yield
        while self.cluster.mounts:
            self.cluster.mounts[-1].stop()
            shutil.rmtree(self.cluster.mounts.pop().cache)


def wait_for_hashes(cluster: Cluster) -> None:
    """Files without hashes bypass a group, and a new cluster stores none at first. It takes quotas only after that."""

    def takes_quota() -> bool:
        try:
            cluster.torchfs("quota", "set", "/", "--files", "1000000000")
        except Failed:
            return False
        return True

    wait_until("the cluster stores hashes", takes_quota)
    cluster.torchfs("quota", "rm", "/")


def cache_sizes(case: str, files: int) -> tuple[int, int]:
    """What a rank gives to the group, and its whole cache."""
    group_bytes = int(files * EPOCH_FILE_BYTES * EPOCH_CASES[case])
    return group_bytes, group_bytes + OWN_CACHE_BYTES


def storage_links(rate: float) -> Links:
    """On the uplink, they limit and count only what the storage nodes send."""
    return Links(range(FIRST_PORT, FIRST_PORT + SHARDS), rate, is_shared=False, device=UPLINK)


def known_nodes(mount: Mount) -> int:
    return int(json.loads((mount.point / ".torchfs/stats").read_text())["cache_group"]["nodes"])


def idle_seconds() -> float:
    """For how long the average CPU has been idle, or has waited for a disk."""
    idle, waiting = Path("/proc/stat").read_text().split()[4:6]
    return (int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def print_head(titles: tuple[str, ...]) -> None:
    print_row(*titles)
    print("|" + "---|" * len(titles))


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="groups.sh",
        description="Prints what storage sends to many machines, and how long they wait.",
        epilog=f"{CASES_HELP}\n\ndefault: {' '.join(DEFAULT_CASES)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    release = Path(__file__).resolve().parents[2] / "target/release/torchfs"
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--machines", type=int, default=16, help="number of machines that load the model (default 16)")
    parser.add_argument("--model", type=int, default=64, metavar="MIB", help="size of the model (default 64)")
    parser.add_argument("--storage-rate", type=float, default=1, metavar="MB", help="of each storage node (default 1)")
    parser.add_argument("--machine-rate", type=float, default=50, metavar="MB", help="of each machine (default 50)")
    parser.add_argument("--files", type=int, default=4800, help="number of files of an epoch (default 4800)")
    parser.add_argument("--binary", type=Path, default=release, help="the torchfs to run")
    options = parser.parse_args()
    options.cases = options.cases or DEFAULT_CASES
    if unknown := [case for case in options.cases if case not in (*MODEL_CASES, *EPOCH_CASES)]:
        parser.error(f"'{unknown[0]}' is not a case: see --help")
    if not 1 <= options.machines <= MACHINES_MAX or options.files < RANKS:
        parser.error(f"--machines must be 1 to {MACHINES_MAX}, and --files at least {RANKS}")
    if min(options.model, options.storage_rate, options.machine_rate) <= 0:
        parser.error("--model and the rates must be above 0")
    if not options.binary.exists():
        parser.error(f"{options.binary} is missing: cargo build --release, or --binary")
    options.binary = options.binary.resolve()
    return options


def main() -> None:
    options = arguments()
    end_with_all()
    prepare_namespace()
    with contextlib.ExitStack() as stack:
        # Sources are in memory, so that no disk limits them.
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="groups-", dir="/dev/shm")))
        os.environ["TORCHFS_CREDENTIALS"] = f"{scratch}/credentials"
        os.environ.pop("TORCHFS_CACHE_GROUP", None)
        hosts = stack.enter_context(machines(max(options.machines, RANKS), options.machine_rate * 1e6))
        cluster = Cluster(options.binary, stores=SHARDS, meta_count=1, address=UPLINK_ADDRESS)
        stack.callback(cluster.end, keep_logs=False)
        bench = GroupBench(options, cluster, hosts, scratch)
        try:
            cluster.wait_until_whole()
            wait_for_hashes(cluster)
            if cases := [case for case in MODEL_CASES if case in options.cases]:
                bench.models(cases)
            if cases := [case for case in EPOCH_CASES if case in options.cases]:
                bench.epochs(cases)
        except (Failed, OSError, subprocess.SubprocessError) as error:
            sys.exit(f"failed: {error}")


if __name__ == "__main__":
    main()
