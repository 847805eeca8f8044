"""Footers of Parquet and `.idx` files of Megatron are read once, and not by each rank."""

import pickle
import random
import shutil
import struct
from unittest.mock import Mock

import fsspec
import numpy
import pytest
from programs import run_ranks
from urls import counted, new_directory

# isort: split
import pyarrow
import pyarrow.parquet

import torchfs
from torchfs._datasets import derived_index, megatron_records
from torchfs._datasets.indexed_files import IndexedFile


def write_parquet(directory, seed):
    rows = [{"id": number} for number in range(300 + seed)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), directory / "a.parquet", row_group_size=2)
    return rows


def write_megatron(directory, seed):
    choose = random.Random(seed)
    lengths = numpy.array(choose.choices(range(4), k=300), "<i4")
    bounds = numpy.append(0, lengths.cumsum())
    firsts = [0, *sorted(choose.choices(range(200), k=150))]
    header = struct.pack("<9sQBQQ", b"MMIDIDX", 1, 8, len(lengths), len(firsts))
    (directory / "a.idx").write_bytes(header + lengths.tobytes() + (2 * bounds[:-1]).tobytes() + numpy.array(firsts).tobytes())
    (directory / "a.bin").write_bytes(numpy.arange(bounds[-1], dtype="<u2").tobytes())
    firsts += range(firsts[-1] + 1, 301)
    return [list(range(bounds[first], bounds[end])) for first, end in zip(firsts, firsts[1:])]


def samples(records):
    return [each if isinstance(each, dict) else each.tolist() for each in torchfs.record_dataset(records)]


@pytest.mark.parametrize(
    ("write", "index", "options"),
    [(write_parquet, torchfs.parquet_records, {"rows": True}), (write_megatron, torchfs.megatron_records, {})],
)
def test_one_process_builds_the_index_of_each_version(write, index, options, agent, tmp_path, monkeypatch):
    fs = fsspec.filesystem("torchfs")
    url = f"torchfs://{new_directory(fs)}"
    cache = tmp_path / "cache"
    cache.mkdir()
    monkeypatch.setattr(derived_index, "cache_directory", lambda _: cache)
    monkeypatch.setattr(derived_index, "_KEPT_INPUT_BYTES_MIN", 1000)
    monkeypatch.setattr(megatron_records, "_ENTRIES_AT_ONCE", 37)

    for seed in range(2):
        expected = write(tmp_path, seed)
        fs.pipe({f"{url}/data/{file.name}": file.read_bytes() for file in tmp_path.glob("a.*")})
        with counted(agent) as first:
            assert run_ranks(lambda: len(index(f"{url}/data", **options)), 3) == [len(expected)] * 3
        with counted(agent) as later:
            records = index(f"{url}/data", **options)
        assert first["bytes_read"] < 1.2 * sum(file.stat().st_size for file in tmp_path.glob("a.*")) and not later["bytes_read"]
        assert samples(records) == expected

    # Another machine has an empty cache, and builds nothing.
    pickled = pickle.dumps(index(f"{url}/data", **options, index_dir=f"{url}/indexes"))
    shutil.rmtree(cache)
    cache.mkdir()
    monkeypatch.setattr(derived_index, "IndexWriter", None)
    assert samples(pickle.loads(pickled)) == samples(index(f"{url}/data", **options, index_dir=f"{url}/indexes")) == expected

    (file,) = cache.glob("*.index")
    whole = file.read_bytes()
    for damaged in (b"", whole[:-1024], whole[:1500] + bytes([whole[1500] ^ 1]) + whole[1501:]):
        file.write_bytes(damaged)
        with pytest.raises(OSError, match=f"is damaged.*{file.name}"):
            samples(index(f"{url}/data", **options))


def test_equal_inodes_of_two_clusters_share_no_index():
    files = [("torchfs:///a.idx", IndexedFile(2, 100, 0, version=1))]
    names = [derived_index.index_name(Mock(**{"connect.return_value.cluster": cluster}), "megatron", files) for cluster in "aab"]
    assert names[0] == names[1] != names[2]


def test_a_stopped_builder_blocks_no_other(tmp_path, monkeypatch):
    monkeypatch.setattr(derived_index, "cache_directory", lambda _: tmp_path)
    monkeypatch.setattr(derived_index, "_STALL_SECONDS_MAX", 0.2)

    def summary(build):
        return derived_index.derived_index(None, "a.index", None, lambda: 1 << 30, build).summary()

    # The first builder continues only when the second has ended.
    with pytest.warns(RuntimeWarning, match="stops waiting"):
        assert summary(lambda _: summary(lambda _: "built")) == "built"
