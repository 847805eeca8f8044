"""In a cgroup of 512 MiB, a mount and an agent each serve an announced epoch, 200 readers and a checkpoint of 2 GB at once.

SUITE_SAMPLES (20,000 of 100 kB) and SUITE_CHECKPOINT_MB (2,000, written by eight ranks) change the load."""

from __future__ import annotations

import hashlib
import json
import os
import random
import re
import shutil
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster import Cluster
from harness import Report, expect, run, wait_until
from memory import MemoryGroup

LIMIT_BYTES = 512 << 20
READERS, RANKS, BATCH_SAMPLES = 200, 8, 32
SAMPLES, SAMPLE_BYTES = int(os.environ.get("SUITE_SAMPLES", "20000")), 100_000
PIECE_BYTES = 8_000_000
RANK_PIECES = max(1, int(os.environ.get("SUITE_CHECKPOINT_MB", "2000")) * 1_000_000 // RANKS // PIECE_BYTES)
NOISE = hashlib.shake_128(b"budget").digest(PIECE_BYTES + SAMPLES + RANKS * RANK_PIECES)
DEADLINE_SECONDS = 1800

ReadFiles = Callable[[list[str]], bytes]
WriteFile = Callable[[str, Iterable[memoryview]], None]


def cases(report: Report, cluster: Cluster, faults: bool) -> None:
    source = cluster.directory / "source"
    source.mkdir()
    for number in range(SAMPLES):
        (source / str(number)).write_bytes(sample(number))
    cluster.torchfs("put", "-r", source, "/samples", deadline=DEADLINE_SECONDS)
    shutil.rmtree(source)
    report.case("mount", lambda: on_mount(cluster), deadline=DEADLINE_SECONDS)
    report.case("agent", lambda: on_agent(cluster), deadline=DEADLINE_SECONDS)


def sample(number: int) -> bytes:
    return NOISE[number : number + SAMPLE_BYTES]


def pieces(rank: int) -> Iterator[memoryview]:
    for start in range(rank * RANK_PIECES, (rank + 1) * RANK_PIECES):
        yield memoryview(NOISE)[start : start + PIECE_BYTES]


def new_group(cluster: Cluster, name: str) -> MemoryGroup:
    group = MemoryGroup(LIMIT_BYTES, name)
    cluster.at_end.append(group.remove)
    return group


def train(group: MemoryGroup, process: int, announce: Callable[[bytes], object], read: ReadFiles, write: WriteFile) -> str:
    """Reads an epoch while the ranks write a checkpoint, and reads that back. Returns the memory that the process took."""
    order = random.Random(1).sample(range(SAMPLES), SAMPLES)
    batches = [order[start : start + BATCH_SAMPLES] for start in range(0, SAMPLES, BATCH_SAMPLES)]

    def reader(number: int) -> None:
        for batch in batches[number::READERS]:
            expect(read([f"samples/{it}" for it in batch]) == b"".join(map(sample, batch)), "a batch has other bytes")

    def writer(rank: int) -> None:
        path = f"checkpoint-{process}-{rank}"
        write(path, pieces(rank))
        expect(read([path]) == b"".join(pieces(rank)), f"{path} has other bytes")

    try:
        header = json.dumps({"epoch": 0, "workers": READERS, "batch_size": BATCH_SAMPLES})
        announce("\n".join([header, *(f"samples/{number}" for number in order)]).encode())
        with ThreadPoolExecutor(READERS + RANKS) as pool:
            work = [pool.submit(writer, rank) for rank in range(RANKS)] + [pool.submit(reader, it) for it in range(READERS)]
            for done in work:
                done.result()
    finally:
        expect(group.kills() == 0, "killed for lack of memory")
    status = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{process}/status").read_text()))
    return f"resident {int(status['VmHWM']) >> 10} MiB at most, with {int(status['RssFile']) >> 10} MiB of code at the end"


def on_mount(cluster: Cluster) -> str:
    group = new_group(cluster, "mount")
    mount = cluster.mount("mnt", wrapper=group.wrapper())

    def read(paths: list[str]) -> bytes:
        return b"".join((mount.point / path).read_bytes() for path in paths)

    def write(path: str, content: Iterable[memoryview]) -> None:
        with open(mount.point / path, "wb") as file:
            file.writelines(content)

    return train(group, mount.server_pid, (mount.point / ".torchfs/schedule").write_bytes, read, write)


class AgentConnection:
    """A connection to an agent, with the frames of docs/internals/agent-protocol.md."""

    def __init__(self, path: str) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(path)
            connection.settimeout(DEADLINE_SECONDS)
            self.stream = connection.makefile("rwb")
        self.call({"op": "hello", "protocol": 1})

    def call(self, request: dict[str, Any], payload: bytes | memoryview = b"", pause: float = 0) -> tuple[bytes, Any]:
        header = json.dumps(request).encode()
        self.stream.writelines([struct.pack("<II", len(header), len(payload)), header, payload])
        self.stream.flush()
        time.sleep(pause)
        content = self.stream.read(*struct.unpack("<Q", self.stream.read(8)))
        answer = json.loads(self.stream.read(*struct.unpack("<I", self.stream.read(4))))
        expect(not answer.get("error") and not answer.get("errors"), f"{request}: {answer}")
        return content, answer


def on_agent(cluster: Cluster) -> str:
    group, directory = new_group(cluster, "agent"), str(cluster.directory / "agent")
    os.mkdir(directory)
    environment = {**cluster.environment, "TORCHFS_AGENT_DIR": directory, "TORCHFS_CACHE_DIR": directory}
    agent = json.loads(run(*group.wrapper(), cluster.binary, "agent", "start", "--json", env=environment))

    def announce(text: bytes) -> None:
        AgentConnection(agent["socket"]).call({"op": "announce"}, text)

    def read(paths: list[str]) -> bytes:
        # Busy workers leave answers in their sockets, whose memory counts for the agent.
        content, _ = AgentConnection(agent["socket"]).call({"op": "read", "count": len(paths)}, "\0".join(paths).encode(), 1)
        return content[8 * len(paths) :]

    def write(path: str, content: Iterable[memoryview]) -> None:
        connection = AgentConnection(agent["socket"])
        handle = connection.call({"op": "create", "path": path})[1]["handle"]
        for piece in content:
            connection.call({"op": "write", "handle": handle}, piece)
        connection.call({"op": "commit", "handles": [handle]})

    try:
        return train(group, agent["pid"], announce, read, write)
    finally:
        run(cluster.binary, "agent", "stop", env=environment)
        wait_until("the agent has ended", lambda: not (group.directory / "cgroup.procs").read_text())
