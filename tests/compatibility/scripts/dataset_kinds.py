"""The datasets and samplers whose states and pickles are recorded. Recordings refer to these names, so only add to them."""

from __future__ import annotations

import hashlib
import io
import json
import struct
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy
from PIL import Image
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

import torchfs
from torchfs._client.indexes import FrozenDirectory

SAMPLES_PER_FILE = 6

# A local directory, a live one, and snapshots without and with an index.
PLACES = {"local": "{directory}/data", "url": "torchfs:///data", "snapshot": "torchfs:///data@v1", "index": "torchfs:///data@v2"}


class Wrapper(Dataset):
    """As a program adds a transform."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __len__(self) -> int:
        return len(self.inner)

    def __getitem__(self, index: int) -> Any:
        return "wrapped", self.inner[index]


class PathReader(Dataset):
    """As a program reads its own list of files."""

    def __init__(self, attribute: str, paths: list[str]) -> None:
        self.attribute = attribute
        setattr(self, attribute, paths)

    def __len__(self) -> int:
        return len(getattr(self, self.attribute))

    def __getitem__(self, index: int) -> Any:
        return torchfs.read_many([getattr(self, self.attribute)[index]])


def write_files(root: Path) -> None:
    # After PyTorch, which brings a newer libstdc++.
    import pyarrow.parquet

    def new(path: str) -> Path:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        return root / path

    for part in range(2):
        numbers = range(part * SAMPLES_PER_FILE, (part + 1) * SAMPLES_PER_FILE)
        with tarfile.open(new(f"shards/{part}.tar"), "w") as archive:
            for number in numbers:
                Image.new("RGB", (2, 2), (number, 0, 0)).save(new(f"images/class-{part}/{number}.png"))
                for name in f"{number}.txt", f"{number}.cls":
                    member = tarfile.TarInfo(name)
                    member.size = len(name)
                    archive.addfile(member, io.BytesIO(name.encode()))
        new(f"text/{part}.jsonl").write_text("".join(json.dumps({"id": number}) + "\n" for number in numbers))
        pyarrow.parquet.write_table(pyarrow.table({"id": numbers}), new(f"tables/{part}.parquet"), row_group_size=1)

        rows = numpy.array([[number] * 4 for number in numbers], "<i4")
        numpy.save(new(f"arrays/{part}.npy"), rows)
        rows.tofile(new(f"megatron/{part}.bin"))
        count = len(rows)
        fields = [1, 4, count, count + 1, *[4] * count, *range(0, 16 * count, 16), *range(count + 1)]
        new(f"megatron/{part}.idx").write_bytes(struct.pack(f"<9sQBQQ{count}i{2 * count + 1}q", b"MMIDIDX", *fields))
        numpy.arange(part * 2000, (part + 1) * 2000, dtype="<u2").tofile(new(f"tokens/{part}.bin"))


def datasets(place: str, directory: Path) -> dict[str, Any]:
    root = PLACES[place].format(directory=directory)
    # Otherwise files stay in an index only from 100,000 on.
    with mock.patch.object(FrozenDirectory, "select_large", FrozenDirectory.select):
        files = torchfs.file_dataset(f"{root}/images")
        listed = torchfs.file_dataset(f"{root}/images", suffixes=".png")
        images = torchfs.ImageFolder(f"{root}/images")
    listed.paths.reverse()

    indexes = {
        "ranges": [(f"{root}/tokens/0.bin", 10 * number, 8) for number in range(12)],
        "tokens": torchfs.token_records(f"{root}/tokens/*.bin", 5, "uint16", stride=4),
        "tokens with idx": torchfs.token_records(f"{root}/megatron", 3, "int32"),
        "npy": torchfs.npy_records(f"{root}/arrays"),
        "megatron": torchfs.megatron_records(f"{root}/megatron"),
        "parquet": torchfs.parquet_records(f"{root}/tables"),
        "jsonl": torchfs.jsonl_records(f"{root}/text"),
        "lines": torchfs.line_records(f"{root}/**/*.jsonl"),
        "tar": torchfs.tar_records(f"{root}/shards", suffixes=".txt"),
        "webdataset": torchfs.webdataset_records(f"{root}/shards/*.tar"),
    }
    records = {name: torchfs.record_dataset(index) for name, index in indexes.items()}
    return {
        **records,
        "files": files,
        "changed paths": listed,
        "images": images,
        "own paths": PathReader("paths", listed.paths),
        "guessed paths": PathReader("file_names", listed.paths),
        "subset": Subset(files, [9, 1, 4, 7, 0, 11, 3, 2]),
        "subset of records": Subset(records["tar"], range(2, 11)),
        "wrapped files": Wrapper(files),
        "wrapped records": Wrapper(records["jsonl"]),
        "wrapped subset": Wrapper(Subset(Wrapper(images), range(1, 10))),
        "concatenation": torchfs.concat_dataset([records["jsonl"], records["megatron"], records["webdataset"]]),
        "ConcatDataset": ConcatDataset([files, Wrapper(records["lines"]), Subset(images, range(5))]),
        # Its shuffle is computed.
        "long range": range(3_000_000),
    }


def sampler_options(kind: str) -> Iterator[dict[str, Any]]:
    yield {}
    if kind == "files":
        yield from ({"shuffle": False}, {"drop_last": True}, {"pad": False})
    if kind in ("files", "images", "tar", "jsonl", "wrapped files", "concatenation"):
        yield {"window": "1MiB", **({"sample_bytes": 100} if kind == "wrapped files" else {})}
    if kind == "tokens":
        yield {"window": 3000}
    if kind in ("concatenation", "ConcatDataset"):
        yield from ({"weights": [5, 3, 1]}, {"weights": [1, 1, 2], "epoch_samples": 50, "shuffle": False})


def digest_of(dataset: Any) -> str:
    """Of its length and some samples from all its parts, which are read one by one and as a batch."""

    def plain(value: Any) -> Any:
        if isinstance(value, bytes):
            return value.hex()
        return value.to_pydict() if hasattr(value, "to_pydict") else numpy.asarray(value).tolist()

    indices = list(range(0, len(dataset), 1 + len(dataset) // 40))
    (batch,) = DataLoader(dataset, batch_sampler=[indices], collate_fn=list)
    return hashlib.sha256(json.dumps([len(dataset), dataset[1], batch], default=plain).encode()).hexdigest()[:16]
