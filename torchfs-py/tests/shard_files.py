"""Writes datasets of shards. Each sample has a number, and `number // SAMPLES` is its shard."""

import gzip
import io
import json
import random
import tarfile

import torch  # noqa: F401 - before pyarrow, which otherwise loads the system's older libstdc++

# isort: split
import pyarrow
import pyarrow.parquet

SAMPLES = 6


def write_shards(folder, kind, count, sample_bytes=8):
    """Writes `count` files named like `000003.KIND`, and returns their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    paths = [folder / f"{shard:06}.{kind}" for shard in range(count)]
    for shard, path in enumerate(paths):
        numbers = range(shard * SAMPLES, (shard + 1) * SAMPLES)
        rows = [{"number": number, "text": random.Random(number).randbytes(sample_bytes // 2).hex()} for number in numbers]
        lines = "".join(json.dumps(row) + "\n" for row in rows).encode()
        if kind == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=SAMPLES // 2, compression="none")
        elif kind == "tar":
            write_tar(path, rows)
        else:
            path.write_bytes(gzip.compress(lines) if kind.endswith(".gz") else lines)
    return list(map(str, paths))


def write_tar(path, rows):
    with tarfile.open(path, "w") as archive:
        for row in rows:
            for suffix, content in (("cls", str(row["number"])), ("txt", row["text"])):
                member = tarfile.TarInfo(f"{row['number']:06}.{suffix}")
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content.encode()))
