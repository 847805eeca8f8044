"""Round trips by URL with the real libraries."""

# PyTorch first: from conda-forge, it needs a newer libstdc++ than the one that pyarrow would load.
import torch  # noqa: F401, I001
import datasets
import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
import webdataset as wds
import zarr
from programs import run_ranks
from torch.utils.data import DataLoader
from urls import new_directory, run_python

FRAME = pd.DataFrame({"number": range(100), "text": [f"größe {n}" for n in range(100)], "part": ["a", "b"] * 50})


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture(params=["torchfs://", "torchfs:/"], ids=["three slashes", "two slashes"])
def url(request, fs):
    return request.param + new_directory(fs)


@pytest.mark.parametrize("kind, name", [
    ("csv", "a.csv"), ("csv", "a.csv.gz"), ("csv", "a.csv.zip"), ("json", "a.json"),
    ("parquet", "a.parquet"), ("feather", "a.feather"), ("pickle", "a.pkl"),
])
def test_pandas(kind, name, url):
    getattr(FRAME, f"to_{kind}")(f"{url}/new/{name}", **({"index": False} if kind == "csv" else {}))
    pd.testing.assert_frame_equal(getattr(pd, f"read_{kind}")(f"{url}/new/{name}"), FRAME)


def test_pandas_with_partitions(url):
    FRAME.to_parquet(url, partition_cols=["part"])
    assert pd.read_parquet(url, filters=[("part", "=", "b")])["number"].tolist() == list(range(1, 100, 2))


def test_a_failure_inside_pandas_leaves_the_old_file(fs, url):
    class Unprintable:
        def __str__(self):
            raise KeyError

    fs.pipe(f"{url}/a", b"old")
    with pytest.raises(KeyError):
        pd.DataFrame({"a": ["x"] * 10 + [Unprintable()]}).to_csv(f"{url}/a", chunksize=2)
    assert fs.cat(f"{url}/a") == b"old"


def test_pyarrow_datasets(fs, url):
    table = pa.Table.from_pandas(FRAME)
    partitions = {"format": "parquet", "partitioning": ["part"], "partitioning_flavor": "hive"}
    _, path = fsspec.url_to_fs(url)
    ds.write_dataset(table, path, filesystem=fs, **partitions)
    # pyarrow takes the URLs of fsspec with this prefix.
    ds.write_dataset(table, f"fsspec+{url}", existing_data_behavior="delete_matching", **partitions)
    for dataset in (ds.dataset(f"fsspec+{url}", partitioning="hive"), ds.dataset(path, filesystem=fs, partitioning="hive")):
        assert dataset.to_table().sort_by("number").to_pydict() == table.to_pydict()
    pq.write_table(table, f"{url}/one.parquet", filesystem=fs)
    assert pq.read_table(f"{url}/one.parquet", filesystem=fs, columns=["text"]) == table.select(["text"])


def test_hugging_face_datasets(url, tmp_path):
    def program():
        # Offline, `datasets` copies from no URL. The client of its hub stays offline.
        datasets.config.HF_HUB_OFFLINE = datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False
        dataset = datasets.Dataset.from_pandas(FRAME)
        datasets.DatasetDict(train=dataset).save_to_disk(f"{url}/saved", num_shards={"train": 2})
        for shard in range(2):
            dataset.shard(2, shard).to_parquet(f"{url}/parquet/{shard}.parquet")
        dataset.to_json(f"{url}/a.jsonl")
        options = {"data_files": f"{url}/parquet/*.parquet", "split": "train", "cache_dir": str(tmp_path)}
        streamed = DataLoader(datasets.load_dataset("parquet", streaming=True, **options), batch_size=None, num_workers=2)
        return [
            datasets.load_from_disk(f"{url}/saved")["train"].to_list(),
            datasets.load_dataset("parquet", **options).to_list(),
            datasets.load_dataset("json", **{**options, "data_files": f"{url}/a.jsonl"}).to_list(),
            sorted(streamed, key=lambda row: row["number"]),
        ]

    assert run_ranks(program) == [[FRAME.to_dict("records")] * 4]


def test_zarr(url):
    values = np.arange(64 * 64).reshape(64, 64)
    for _ in range(2):
        group = zarr.open_group(f"{url}/a.zarr", mode="w")
        group.create_array("plain", shape=(64, 96), chunks=(32, 32), dtype="i8")[:, :64] = values
        group.create_array("sharded", shape=(64, 64), chunks=(8, 8), shards=(32, 32), dtype="i8")[:] = values
    group = zarr.open_group(f"{url}/a.zarr", mode="r")
    assert sorted(group.array_keys()) == ["plain", "sharded"]
    assert (group["plain"][:, :64] == values).all() and not group["plain"][:, 64:].any()
    assert (group["sharded"][9:20, 30:35] == values[9:20, 30:35]).all()


def test_webdataset(url):
    with wds.ShardWriter(f"{url}/%02d.tar", maxcount=10, verbose=0) as writer:
        for number in range(40):
            writer.write({"__key__": str(number), "cls": number})
    dataset = wds.WebDataset(f"{url}/{{00..03}}.tar", shardshuffle=False).decode().to_tuple("cls")
    for workers in (0, 2):
        assert sorted(number for (number,) in DataLoader(dataset, batch_size=None, num_workers=workers)) == list(range(40))


def test_a_failed_tar_writer_leaves_the_old_shard(fs, url):
    fs.pipe(f"{url}/a.tar", b"old")
    with pytest.raises(KeyError), wds.TarWriter(f"{url}/a.tar") as writer:
        writer.write({"__key__": "a", "cls": 1})
        raise KeyError
    assert fs.cat(f"{url}/a.tar") == b"old"


def test_webdataset_knows_urls_in_either_order_of_imports():
    done = run_python("""
import sys, torchfs
assert "webdataset" not in sys.modules
import webdataset
del webdataset.gopen_schemes["torchfs"], sys.modules["torchfs"]
import torchfs
assert "torchfs" in webdataset.gopen_schemes
""")
    assert done.returncode == 0, done.stderr
