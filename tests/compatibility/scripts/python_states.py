"""python_states.py PROGRAM DIRECTORY: records what the package in PYTHONPATH saves, for test_release_states.py.

states.jsonl has states of samplers, each with the orders that follow it. packed.jsonl has states of packed loaders, each with
the batches that follow it. pickles.tar.gz has pickled datasets and samplers, and the cluster and the local files that all of them
refer to. That cluster also has a read table.
"""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Any
from unittest import mock

from dataset_kinds import PACKED, PLACES, SliceReader, datasets, digest_of, sampler_options, tokenize, write_files
from processes import Cluster
from torchdata.stateful_dataloader import StatefulDataLoader

import torchfs

# What is recorded of each pass.
ORDER_LENGTH_MAX = 20

READ_TABLE = "torchfs:///slices.reads"

# The package keeps its connections by the address of the cluster, so each cluster of a process has its own.
META_PORTS = count(7100)


@contextmanager
def running(program: str, directory: Path) -> Iterator[Cluster]:
    """The cluster in `directory`, which URLs then use."""
    cluster = Cluster(program, directory, metas=1, stores=3, meta_port=next(META_PORTS))
    # The path of a socket has at most 107 bytes.
    with cluster, tempfile.TemporaryDirectory(dir="/tmp") as agent:
        cluster.env |= {"TORCHFS_BIN": program, "TORCHFS_AGENT_DIR": f"{agent}/run", "TORCHFS_CACHE_DIR": f"{agent}/cache"}
        cluster.start()
        try:
            with mock.patch.dict(os.environ, cluster.env):
                yield cluster
        finally:
            cluster.run("agent", "stop")


class PortablePickler(pickle.Pickler):
    """Leaves out what no test can restore: the address of the cluster, and the directory and inodes of local files."""

    def __init__(self, file: Any, directory: Path) -> None:
        super().__init__(file, protocol=4)
        self.directory = str(directory)
        self.inodes = {path.stat().st_ino: str(path.relative_to(directory)) for path in directory.glob("data/*/*.*")}
        if min(self.inodes) < 100_000:
            raise SystemExit("these inodes could be taken for other numbers: set TMPDIR to a larger file system")

    def persistent_id(self, value: Any) -> tuple[str, str] | None:
        if type(value) is int and value in self.inodes:
            return "inode", self.inodes[value]
        if type(value) is str and value.startswith(self.directory):
            return "path", value.removeprefix(self.directory)
        return ("meta", "") if type(value) is str and value == os.environ["TORCHFS_META"] else None


class PortableUnpickler(pickle.Unpickler):
    def __init__(self, file: Any, directory: Path) -> None:
        super().__init__(file)
        self.directory = directory

    def persistent_load(self, saved: tuple[str, str]) -> int | str:
        kind, path = saved
        if kind == "inode":
            return (self.directory / path).stat().st_ino
        return f"{self.directory}{path}" if kind == "path" else os.environ["TORCHFS_META"]


def two_passes(sampler: Any) -> list[list[int]]:
    """The rest of its epoch, and the next one."""
    rest = list(islice(sampler, ORDER_LENGTH_MAX))
    sampler.set_epoch(sampler.epoch + 1)
    return [rest, list(islice(sampler, ORDER_LENGTH_MAX))]


def resumed(dataset: Any, options: dict[str, Any], state: dict[str, Any], ranks: int) -> Any:
    """The sampler of the last rank."""
    sampler = torchfs.ResumableSampler(dataset, ranks, ranks - 1, **options)
    sampler.load_state_dict(state)
    return sampler


def index_loader(dataset: Any, options: dict[str, Any]) -> Any:
    """Its batches are the indices that the first of two ranks reads."""
    sampler = torchfs.ResumableSampler(dataset, 2, 0, seed=7, **options)
    return StatefulDataLoader(range(len(dataset)), batch_size=2, sampler=sampler, collate_fn=list)


def record(dataset: Any, options: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """A line of states.jsonl, and the objects to pickle."""
    loader = index_loader(dataset, options)
    loader.sampler.set_epoch(3)
    batches = iter(loader)
    next(batches)
    state = loader.sampler.state_dict()
    objects = {"dataset": dataset, "sampler": resumed(dataset, options, state, 2), "loader_state": loader.state_dict()}

    orders = {ranks: two_passes(resumed(dataset, options, state, ranks)) for ranks in (2, 3)}
    return {"state": state, "orders": orders, "next_batch": next(batches), "digest": digest_of(dataset)}, objects


def packed_loader(dataset: Any, options: dict[str, Any], rank: int) -> Any:
    """That of one of two ranks."""
    sampler = torchfs.ResumableSampler(dataset, 2, rank, seed=7, **options)
    return torchfs.PackedLoader(sampler, tokenize, length=7, batch_size=2, steps=8)


def as_lists(batches: Iterable[dict[str, Any]]) -> list[dict[str, list[list[int]]]]:
    return [{name: tensor.tolist() for name, tensor in batch.items()} for batch in batches]


def record_packed(place: str, kind: str, options: dict[str, Any], directory: Path) -> str:
    """A line of packed.jsonl: the union of the ranks' states after three steps, and the other batches of each rank."""
    dataset = datasets(place, directory)[kind]
    state: dict[str, str] = {}
    following = []
    for rank in range(2):
        loader = packed_loader(dataset, options, rank)
        batches = iter(loader)
        list(islice(batches, 3))
        state |= loader.state_dict()
        following.append(as_lists(batches))
    line = {"place": place, "kind": kind, "options": options, "state": state, "batches": following}
    return json.dumps(line, separators=(",", ":")) + "\n"


def record_read_table(directory: Path) -> None:
    dataset = SliceReader()
    table = torchfs.record_reads(dataset, READ_TABLE, workers=1)
    if table.rows(range(len(dataset))) != list(map(dataset.ranges, range(len(dataset)))):
        raise SystemExit("the read table has other ranges than its dataset")
    with open(directory / "pickles/read-table", "wb") as file:
        PortablePickler(file, directory).dump(table)


def main(program: str, lists: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        write_files(directory / "data")
        (directory / "pickles").mkdir()
        lines: list[str] = []
        with running(program, directory) as cluster:
            cluster.run("put", "-r", directory / "data", "/data")
            torchfs.snapshot("torchfs:///data", "v1", index=False)
            torchfs.snapshot("torchfs:///data", "v2", index=True)
            for place in PLACES:
                for kind, dataset in datasets(place, directory).items():
                    for options in sampler_options(kind):
                        line, objects = record(dataset, options)
                        line = {"place": place, "kind": kind, "options": options, "pickle": f"pickles/{len(lines)}", **line}
                        lines.append(json.dumps(line, separators=(",", ":")) + "\n")
                        with open(directory / line["pickle"], "wb") as file:
                            PortablePickler(file, directory).dump(objects)
            Path(lists, "packed.jsonl").write_text("".join(record_packed(*case, directory) for case in PACKED))
            record_read_table(directory)

        Path(lists, "states.jsonl").write_text("".join(lines))
        # Certificates expire. The format keeps the nanoseconds of times, by which an index knows a local file.
        left_out = [f"--exclude=./{pattern}" for pattern in ("credentials", "store-*/credentials.pem", "*.log", "mount")]
        archive = Path(lists, "pickles.tar.gz")
        subprocess.run(["tar", "--sort=name", "--format=posix", *left_out, "-czSf", archive, "-C", directory, "."], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
