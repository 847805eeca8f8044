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

# The default window has a 64th of the row groups, from 4 to 16. It has 4 for the first file, 6 for the second, and 16 for all.
GROUPS_BY_FILE = [24, 400, 700]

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


class SliceReader(Dataset):
    """As a library reads parts of large files. Its samples fill several blocks of a read table."""

    def __len__(self) -> int:
        return 70

    def ranges(self, index: int) -> list[tuple[str, int, int]]:
        return [(f"{PLACES['url']}/tokens/{(index + part) % 2}.bin", 50 * index + 20 * part, 3 + index % 7) for part in range(2)]

    def __getitem__(self, index: int) -> Any:
        return torchfs.read_many(self.ranges(index))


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

    for part, groups in enumerate(GROUPS_BY_FILE):
        # The last group is shorter.
        table = pyarrow.table({"id": range(10_000 * part, 10_000 * part + 3 * groups - 1)})
        plain = {"compression": "none", "use_dictionary": False, "write_statistics": False}
        pyarrow.parquet.write_table(table, new(f"rows/{part}.parquet"), row_group_size=3, **plain)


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
        **(row_datasets(root, records["jsonl"]) if (directory / "data/rows").exists() else {}),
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


def row_datasets(root: str, lines: Any) -> dict[str, Any]:
    """Rows of Parquet. Recordings have their files from 0.6 on."""

    def rows(files: str, window_groups: int | None = None) -> Any:
        return torchfs.record_dataset(torchfs.parquet_records(f"{root}/rows/{files}", rows=True, window_groups=window_groups))

    few = rows("0.parquet")
    return {
        "rows": few,
        "rows in windows of 2": rows("0.parquet", 2),
        "rows in windows of 7": rows("0.parquet", 7),
        "rows of 400 groups": rows("1.parquet"),
        "rows of 1124 groups": rows("*.parquet"),
        "wrapped subset of rows": Wrapper(Subset(few, range(5, 65))),
        "rows and lines": torchfs.concat_dataset([few, lines]),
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
    if kind == "concatenation":
        yield {"weights": [5, 3, 1], "window": "1MiB"}
    if kind == "rows":
        yield {"shuffle": False}
    if kind == "rows and lines":
        yield from ({"weights": [3, 1]}, {"weights": [3, 1], "window": "1MiB"})


# The place, the kind and the sampler's options of each `PackedLoader`.
PACKED: list[tuple[str, str, dict[str, Any]]] = [
    ("url", "jsonl", {}),
    ("index", "jsonl", {"shuffle": False}),
    ("url", "megatron", {}),
    ("snapshot", "rows", {}),
    ("url", "rows in windows of 7", {}),
    ("index", "rows and lines", {"weights": [3, 1], "epoch_samples": 10}),
]


def tokenize(sample: Any) -> list[int]:
    return [*json.dumps(sample).encode(), 0] if isinstance(sample, dict) else sample


def digest_of(dataset: Any) -> str:
    """Of its length and some samples from all its parts, which are read one by one and as a batch."""

    def plain(value: Any) -> Any:
        if isinstance(value, bytes):
            return value.hex()
        return value.to_pydict() if hasattr(value, "to_pydict") else numpy.asarray(value).tolist()

    indices = list(range(0, len(dataset), 1 + len(dataset) // 40))
    (batch,) = DataLoader(dataset, batch_sampler=[indices], collate_fn=list)
    return hashlib.sha256(json.dumps([len(dataset), dataset[1], batch], default=plain).encode()).hexdigest()[:16]
