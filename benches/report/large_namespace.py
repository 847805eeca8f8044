"""The work on a whole namespace: its time, its CPU time, the memory of its command, and how long others wait meanwhile."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from distant_bucket import BUCKET, Conditions, DistantBucket
from harness import expect, wait_until  # type: ignore[import-not-found,unused-ignore]
from minio_server import use_local_endpoint
from options import NAMESPACE_STEPS, parse_flags
from work import MEMORY, cpu_seconds, print_head, print_row, scaled, start_cluster

# The namespace repeats one part with these names, so a local tree of any size is many mounts of one directory.
PART = sorted(f"{number // 1000:02}/{number * 2654435761 % 2**32:08x}_{number}.jpg" for number in range(scaled(100_000)))
CONTENT = b"x" * 100
MTIME = 1_600_000_000
DEADLINE_SECONDS = 3 * 3600
IDLE_SECONDS = max(1, scaled(30))
REMOVAL_SECONDS = 180
CHECKPOINT = random.Random(0).randbytes(4 << 20)


class Names(Sequence[str]):
    """The paths of all files, in byte order."""

    def __init__(self, parts: int) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return self.parts * len(PART)

    def __getitem__(self, index: Any) -> Any:
        if index >= len(self):
            raise IndexError(index)
        return f"{index // len(PART):04}/{PART[index % len(PART)]}"


def archive(names: Names) -> Iterator[bytes]:
    """A tar archive of all files. `tarfile` would take longer than the import."""
    numbers = b"0000644\0" + b"0000000\0" * 2 + b"%011o\0%011o\0" % (len(CONTENT), MTIME)
    kind = (b"0" + bytes(100) + b"ustar\x0000").ljust(356, b"\0")
    # A checksum counts its own field as spaces.
    fixed_sum, tail = sum(numbers + b" " * 8 + kind), kind + CONTENT.ljust(512, b"\0")
    members = [(name.encode().ljust(95, b"\0") + numbers, fixed_sum + sum(name.encode())) for name in PART]
    for part in range(names.parts):
        directory = b"%04d/" % part
        added = sum(directory)
        for start in range(0, len(members), 1000):
            some = members[start : start + 1000]
            yield b"".join(b"%b%b%06o\0 %b" % (directory, head, total + added, tail) for head, total in some)
    yield bytes(1024)


def local_tree(names: Names) -> Path:
    part, tree = Path(tempfile.mkdtemp(dir=MEMORY)), Path(tempfile.mkdtemp(dir=MEMORY))
    for name in PART:
        (part / name).parent.mkdir(exist_ok=True)
        (part / name).write_bytes(CONTENT)
        os.utime(part / name, (MTIME, MTIME))
    for number in range(names.parts):
        (tree / f"{number:04}").mkdir()
        subprocess.run(["mount", "--bind", part, tree / f"{number:04}"], check=True)
    return tree


@contextlib.contextmanager
def repeated(work: Callable[[], object], pause_seconds: float) -> Iterator[list[float]]:
    """Repeats work in a thread, and collects its durations. Its first failure is raised at the end."""
    durations: list[float] = []
    enough = threading.Event()

    def repeat() -> None:
        while not enough.wait(pause_seconds):
            began = time.monotonic()
            work()
            durations.append(time.monotonic() - began)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(repeat)
        try:
            yield durations
        finally:
            enough.set()
        running.result()


class Run:
    """A cluster with one metadata node. Each step is a method with its name."""

    def __init__(self, files: int) -> None:
        self.names = Names(max(1, files // len(PART)))
        self.cluster = start_cluster(meta_count=1)
        self.backup_file = self.cluster.directory / "backup"
        self.tree = local_tree(self.names)
        self.numbers = itertools.count()
        self.command_mib = 0
        self.cluster.torchfs("mkdir", "/other")

    def command(self, *arguments: object, stdin: Iterable[bytes] = ()) -> str:
        """Runs torchfs, and notes its peak memory."""
        with tempfile.TemporaryFile("w+") as output, tempfile.NamedTemporaryFile("r") as peak:
            # The peak of a direct child would include the memory of this process.
            words = ["time", "--format=%M", f"--output={peak.name}", self.cluster.binary, "--quiet", *map(str, arguments)]
            with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, env=self.cluster.environment) as process:
                assert process.stdin
                process.stdin.writelines(stdin)
            expect(process.returncode == 0, f"{arguments} has ended with {process.returncode}")
            self.command_mib = max(self.command_mib, int(peak.read()) >> 10)
            output.seek(0)
            return output.read()

    def node_cpu_seconds(self) -> float:
        return sum(cpu_seconds(node.process.pid) for node in self.cluster.metas)

    @contextlib.contextmanager
    def measured(self, title: str, *, is_serving: bool = True) -> Iterator[None]:
        """Prints a row. Another client makes a directory twice a second, unless the step stops the metadata."""
        self.command_mib = 0
        began, cpu_before = time.monotonic(), self.node_cpu_seconds() if is_serving else 0
        waits: list[float] = []
        with contextlib.ExitStack() as others:
            if is_serving:
                waits = others.enter_context(repeated(lambda: self.cluster.torchfs("mkdir", f"/other/{next(self.numbers)}"), 0.5))
            yield
            seconds = time.monotonic() - began
        cpu = f"{(self.node_cpu_seconds() - cpu_before) * 1e6 / len(self.names):.1f}" if is_serving else ""
        cells = title, f"{seconds:.0f}", cpu, str(self.command_mib or ""), f"{max(waits):.2f}" if waits else ""
        print_row(*cells)
        print(*cells, self.node_size(), sep=" | ", file=sys.stderr)

    def node_size(self) -> str:
        node = self.cluster.metas[0]
        disk = subprocess.run(["du", "-sm", self.cluster.directory / node.name], capture_output=True, text=True, check=False)
        status = Path(f"/proc/{node.process.pid}/status")
        lines = status.read_text().splitlines() if status.exists() else []
        peaks = [f"a peak of {int(line.split()[1]) >> 10} MiB of memory" for line in lines if line.startswith("VmHWM")]
        return ", ".join([f"{disk.stdout.split()[0]} MiB of disk", *peaks])

    def expect_all_files(self, directory: str) -> None:
        files = json.loads(self.cluster.torchfs("du", "-s", "--json", directory))[0]["files"]
        expect(files == len(self.names), f"{directory} has {files} of {len(self.names)} files")

    def wait_until_whole(self) -> None:
        wait_until("every node is up", self.cluster.is_whole, deadline=DEADLINE_SECONDS)

    def unpack(self) -> None:
        with self.measured("`unpack`"):
            self.command("unpack", "-", "/data", stdin=archive(self.names))
        self.expect_all_files("/data")
        print_row(f"then the node has {self.node_size()}", "", "", "", "")

    def idle(self) -> None:
        # The store merges its tables for some time after an import.
        time.sleep(IDLE_SECONDS)
        before = self.node_cpu_seconds()
        time.sleep(IDLE_SECONDS)
        print_row(f"an idle node takes {(self.node_cpu_seconds() - before) / IDLE_SECONDS:.1%} of a core", "", "", "", "")

    def sync(self) -> None:
        with self.measured("`sync` of an equal tree"):
            self.command("sync", self.tree, "torchfs:///data")

    def fsck(self) -> None:
        with self.measured("`fsck`"):
            self.command("fsck")

    def backup(self) -> None:
        with self.measured("`meta backup`"):
            self.command("meta", "backup", self.backup_file)

    def restart(self) -> None:
        with self.measured("a start after SIGKILL", is_serving=False):
            self.cluster.metas[0].take_away(signal.SIGKILL)
            self.cluster.metas[0].bring_back()
            self.wait_until_whole()

    def snapshot(self) -> None:
        with self.measured("`snapshot`, with its index"):
            self.command("snapshot", "/data", "v1", "--index")
        self.expect_all_files("/data@v1")
        end = time.monotonic() + REMOVAL_SECONDS
        with self.measured(f"its removal, for at most {REMOVAL_SECONDS} s"):
            self.command("snapshot", "rm", "/data@v1")
            while json.loads(self.cluster.torchfs("snapshot", "ls", "--json"))["snapshots"] and time.monotonic() < end:
                time.sleep(1)

    def remove(self) -> None:
        with self.measured("`rm -r`"):
            self.command("rm", "-r", "/data")

    def restore(self) -> None:
        """Goes back to the backup, in a new data directory."""
        node = self.cluster.metas[0]
        directory = self.cluster.directory / node.name
        node.end()
        shutil.rmtree(directory)
        with self.measured("`meta restore`", is_serving=False):
            self.command("meta", "restore", self.backup_file, directory)
        node.start()
        self.wait_until_whole()
        self.expect_all_files("/data")
        expect(self.cluster.torchfs("cat", f"/data/{self.names[len(self.names) - 1]}") == CONTENT.decode(), "a file has changed")

    def check(self) -> None:
        node = self.cluster.metas[0]
        node.end()
        with self.measured("`fsck --metadata-dir`", is_serving=False):
            self.command("fsck", "--metadata-dir", self.cluster.directory / node.name)
        node.start()
        self.wait_until_whole()

    def add_node(self) -> None:
        address = f"{self.cluster.address}:{7300 + next(self.numbers) % 1000}"
        printed = self.cluster.torchfs("meta", "add", address).splitlines()
        words = shlex.split(next(line for line in printed if "--data" in line))
        arguments = words[words.index("meta") : words.index("--data")] + words[words.index("--data") + 2 :]
        self.cluster.metas.append(self.cluster.node(f"meta-{address}", *arguments))
        self.wait_until_whole()

    def replace(self) -> None:
        """Grows the cluster to three metadata nodes. Then one loses its disk, while a job reads and saves through a mount."""
        self.add_node()
        self.add_node()
        point, chance = self.cluster.mount("mount").point, random.Random(0)

        def read() -> None:
            expect((point / "data" / chance.choice(self.names)).read_bytes() == CONTENT, "a file has changed")

        def save() -> None:
            with (point / "checkpoint.tmp").open("wb") as file:
                file.write(CHECKPOINT)
                os.fsync(file.fileno())
            (point / "checkpoint.tmp").replace(point / "checkpoint")

        followers = [meta for meta in self.cluster.status()["metas"] if meta["state"] == "follower"]
        lost = next(meta for meta in followers if f"meta-{meta['addr']}" in self.node_names())
        with repeated(read, 0.01) as reads, repeated(save, 2) as saves:
            node = self.cluster.metas.pop(self.node_names().index(f"meta-{lost['addr']}"))
            node.end()
            shutil.rmtree(self.cluster.directory / node.name)
            with self.measured("a new metadata node, as one of three"):
                self.cluster.torchfs("meta", "remove", lost["id"])
                self.add_node()
        for work, durations in (("reads", reads), ("saves", saves)):
            print_row(f"meanwhile, {len(durations):,} {work} of a job", "", "", "", f"{max(durations, default=0):.2f}")

    def node_names(self) -> list[str]:
        return [node.name for node in self.cluster.metas]

    def put(self) -> None:
        with self.measured("`put -r`"):
            self.command("put", "-r", self.tree, "/put")
        self.expect_all_files("/put")

    def lazy(self) -> None:
        bucket = DistantBucket([], object_bytes=len(CONTENT), directory=None)
        bucket.keys = self.names
        with bucket.serving(Conditions(latency_seconds=0)), self.measured("`import --lazy`"):
            self.command("import", "--lazy", f"s3://{BUCKET}", "/lazy")
        self.expect_all_files("/lazy")


def main() -> None:
    flags = parse_flags(default_runs=1)
    expect(shutil.which("time"), "GNU time is missing: install the package `time`")
    use_local_endpoint()
    steps = [step for step in NAMESPACE_STEPS if step in (flags.steps or NAMESPACE_STEPS)]
    for files in flags.files or [scaled(2_000_000), scaled(20_000_000)]:
        print_head(f"{files:,} files", "seconds", "nodes, µs per file", "command, MiB", "longest wait of others, s")
        # `put` and `lazy` are imports of their own, so each has a new cluster.
        on_dataset = [step for step in steps if step not in ("put", "lazy")]
        for group in filter(None, [on_dataset, *([step] for step in steps if step not in on_dataset)]):
            run = Run(files)
            for step in group:
                getattr(run, step)()
            run.cluster.close()
            run.cluster.end(keep_logs=False)
        print()


if __name__ == "__main__":
    main()
