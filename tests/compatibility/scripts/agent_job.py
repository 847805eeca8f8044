"""agent_job.py URL: the job of mix_agents.py. It uses only names of release 0.2, and prints the process id of its agent.

URL is a directory with nothing but the directory `write-back`, which has that policy.
"""

from __future__ import annotations

import io
import multiprocessing
import random
import sys
import tarfile
import warnings
from typing import Any

import fsspec
import numpy
import torch
from torch.utils.data import DataLoader

import torchfs

FILES = {f"{number:03}.bin": random.Random(number).randbytes(1000 + number) for number in range(64)}
LARGE = random.Random(0).randbytes(5 << 20)


def write_files(fs: Any, url: str) -> None:
    fs.pipe({f"{url}/train/{name}": content for name, content in FILES.items()})
    with fs.open(f"{url}/large.part", "wb") as file:
        file.write(LARGE)
    fs.mv(f"{url}/large.part", f"{url}/large")
    with fs.transaction:
        for name in ("a", "b"):
            with fs.open(f"{url}/{name}", "wb") as file:
                file.write(LARGE)
    fs.copy(f"{url}/a", f"{url}/copy")
    fs.rm([f"{url}/a", f"{url}/b"])
    assert sorted(path.rpartition("/")[2] for path in fs.ls(url, detail=False)) == ["copy", "large", "train", "write-back"]
    with fs.open(f"{url}/checkpoint", "wb") as file:
        torch.save(torch.arange(1000), file)
    with fs.open(f"{url}/checkpoint") as file:
        assert torch.load(file).tolist() == list(range(1000))


def append_lines(fs: Any, url: str) -> None:
    lines = [b"line %d\n" % number for number in range(20)]
    for line in lines:
        with fs.open(url, "ab") as file:
            file.write(line)
    assert fs.cat(url) == b"".join(lines)


def read_files(fs: Any, url: str) -> None:
    assert fs.cat(f"{url}/copy") == LARGE
    with fs.open(f"{url}/large") as file:
        file.seek(3 << 20)
        assert file.read(100) == LARGE[3 << 20 :][:100]
    assert torchfs.read_many([f"{url}/train/{name}" for name in FILES]) == list(FILES.values())
    end, missing = torchfs.read_many([(f"{url}/large", -10, None), f"{url}/missing"], return_exceptions=True)
    assert end == LARGE[-10:] and isinstance(missing, FileNotFoundError)


def read_epochs(url: str, dataset: Any, expected: list[bytes]) -> None:
    loader = torchfs.announce(DataLoader(dataset, batch_size=8, shuffle=True, num_workers=2, collate_fn=list))
    mount = torchfs.find_mount(url)
    assert mount is not None
    for _ in range(2):
        samples = []
        for batch in loader:
            samples += batch
            assert len(expected) in [epoch["entries"] for epoch in mount.announced()["epochs"]], mount.announced()
        assert sorted(samples) == sorted(expected)


def read_records(fs: Any, url: str) -> None:
    tokens = torchfs.token_records(f"{url}/large", 1 << 16, "uint8")
    expected = [LARGE[start : start + (1 << 16)] for start in range(0, len(LARGE), 1 << 16)]
    read_epochs(url, torchfs.record_dataset(tokens, lambda sample, _: numpy.asarray(sample).tobytes()), expected)
    with fs.open(f"{url}/shard.tar", "wb") as file, tarfile.open(fileobj=file, mode="w|") as archive:
        for name, content in list(FILES.items())[:40]:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    members = torchfs.record_dataset(torchfs.tar_records(f"{url}/shard.tar"), lambda sample, _: bytes(sample))
    read_epochs(url, members, list(FILES.values())[:40])


def write_result(url: str) -> None:
    with fsspec.open(url, "wb") as file:
        file.write(b"stored")


def write_back(fs: Any, url: str) -> None:
    for number in range(20):
        write_result(f"{url}/{number}.part")
        fs.mv(f"{url}/{number}.part", f"{url}/{number}")
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.map(write_result, [f"{url}/{number}" for number in range(20, 30)])
    append_lines(fs, f"{url}/log")
    torchfs.sync()
    assert torchfs.read_many([f"{url}/{number}" for number in range(30)]) == [b"stored"] * 30


def main(url: str) -> None:
    # The package only warns if an agent refuses an order.
    warnings.simplefilter("error")
    warnings.simplefilter("ignore", DeprecationWarning)
    warnings.filterwarnings("ignore", "This DataLoader will create")
    warnings.filterwarnings("ignore", "torchfs: the running agent is older")
    fs = fsspec.filesystem("torchfs")
    write_files(fs, url)
    append_lines(fs, f"{url}/log")
    read_files(fs, url)
    read_epochs(url, torchfs.file_dataset(f"{url}/train", lambda content, _: bytes(content)), list(FILES.values()))
    read_records(fs, url)
    write_back(fs, f"{url}/write-back")
    agent = torchfs.stats(url)["agent"]
    assert agent["bytes_read"] > len(LARGE) and agent["bytes_written"] > len(LARGE)
    write_result(f"{url}/write-back/at-exit")
    print(agent["pid"])


if __name__ == "__main__":
    main(*sys.argv[1:])
