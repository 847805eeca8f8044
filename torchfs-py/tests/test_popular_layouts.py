"""A dataset in a popular layout gives exactly its training samples, at once or by the path that its error suggests."""

import io
import json
import tarfile
from pathlib import Path

import fsspec
import numpy
import pytest
import torchvision
from urls import new_directory

# isort: split
import pyarrow
import pyarrow.parquet

import torchfs

# The Hub, `datasets` and Spark put these beside the data.
BESIDE = {
    "README.md": "# A dataset\n" * 100,
    ".gitattributes": "*.parquet filter=lfs\n",
    "dataset_info.json": json.dumps({"description": "text " * 20_000}),
    "_SUCCESS": "",
    ".part-0.parquet.crc": "crc",
}


def content(name):
    """A file whose only sample has its name."""
    file = io.BytesIO()
    if name.endswith(".parquet"):
        pyarrow.parquet.write_table(pyarrow.table({"text": [name]}), file)
    elif name.endswith(".npy"):
        numpy.save(file, numpy.frombuffer(name.encode().ljust(64), "uint8"))
    elif name.endswith(".tar"):
        with tarfile.open(fileobj=file, mode="w") as archive:
            member = tarfile.TarInfo("0.txt")
            member.size = len(name)
            archive.addfile(member, io.BytesIO(name.encode()))
    elif name.endswith((".json", ".jsonl")):
        file.write(f'{json.dumps({"text": name})}\n{{}}\n'.encode())
    else:
        file.write(name.encode())
    return file.getvalue()


def lines(path):
    return [row["text"] for row in torchfs.record_dataset(torchfs.jsonl_records(path)) if row]


def rows(path):
    return [row["text"] for row in torchfs.record_dataset(torchfs.parquet_records(path, rows=True))]


def shards(path):
    return [sample["txt"].decode() for sample in torchfs.record_dataset(torchfs.webdataset_records(path))]


def tokens(path):
    return [row.tobytes().decode().strip() for row in torchfs.record_dataset(torchfs.token_records(path, 64))]


def files(path):
    return [sample.decode() for sample in torchfs.file_dataset(path, suffixes=(".jpg", ".flac"))]


# How it is read, its training files, its held-out ones, and others.
LAYOUTS = {
    "c4": (lines, "en/c4-train.00000-of-01024.json en/c4-train.00001-of-01024.json", "en/c4-validation.00000-of-00008.json", ""),
    "pile": (lines, "train/00.jsonl train/01.jsonl", "val.jsonl test.jsonl", ""),
    "fineweb": (rows, "data/CC-MAIN-2013-20/000_00000.parquet data/CC-MAIN-2024-10/000_00000.parquet", "", ""),
    "wikitext": (
        rows,
        "wikitext-103-v1/train-00000-of-00002.parquet wikitext-103-v1/train-00001-of-00002.parquet",
        "wikitext-103-v1/validation-00000-of-00001.parquet wikitext-103-v1/test-00000-of-00001.parquet",
        "",
    ),
    "stack": (rows, "data/dart/train-00000-of-00001.parquet data/test-anything-protocol/train-00000-of-00001.parquet", "", ""),
    "imagenet-wds": (shards, "imagenet1k-train-0000.tar imagenet1k-train-0001.tar", "imagenet1k-validation-00.tar", "_info.json"),
    "img2dataset": (shards, "00000.tar 00001.tar", "", "00000.parquet 00000_stats.json"),
    "edu-fineweb": (tokens, "edufineweb_train_000001.npy edufineweb_train_000002.npy", "edufineweb_val_000000.npy", ""),
    "imagenet": (files, "train/n01/0.jpg train/n02/0.jpg", "val/n01/0.jpg", "meta.bin"),
    "food-101": (files, "images/apple_pie/0.jpg images/waffles/0.jpg", "", "meta/train.txt meta/test.txt"),
    "caltech-101": (files, "101_ObjectCategories/BACKGROUND_Google/0.jpg 101_ObjectCategories/ant/0.jpg", "", ""),
    "coco": (files, "train2017/0.jpg train2017/1.jpg", "val2017/0.jpg test2017/0.jpg", "annotations/instances_val2017.json"),
    "librispeech": (files, "train-clean-100/19/198/0.flac", "dev-clean/84/121/0.flac test-clean/61/70/0.flac", "BOOKS.TXT"),
    "stanford-cars": (files, "cars_train/0.jpg", "cars_test/0.jpg", "devkit/cars_meta.mat"),
    "spark": (rows, "train/part-0.parquet", "val/part-0.parquet", "train/_temporary/0/part-1.parquet"),
    "classes": (files, "bus/0.jpg test_tube/0.jpg train/0.jpg", "", ""),
}


@pytest.fixture(scope="module")
def roots(agent, nodes, tmp_path_factory):
    local = tmp_path_factory.mktemp("layouts")
    for layout, (_, *groups) in LAYOUTS.items():
        for name in " ".join(groups).split():
            (local / layout / name).parent.mkdir(parents=True, exist_ok=True)
            (local / layout / name).write_bytes(content(name))
        for name, text in BESIDE.items():
            (local / layout / name).write_text(text)
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/layouts"
    nodes.run("put", "-r", local, path)
    nodes.run("snapshot", path, "v1", "--index", tries=60, reason="counting")
    return local, f"torchfs://{path}", f"torchfs://{path}@v1"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_layout_gives_its_training_samples(layout, roots):
    read, training, held_out, _ = LAYOUTS[layout]
    for root in roots:
        path = f"{root}/{layout}"
        if held_out:
            with pytest.raises(ValueError, match="several splits") as raised:
                read(path)
            path = str(raised.value).split()[-1]
        assert read(path) == training.split(), root


@pytest.mark.parametrize("directory", ["imagenet", "imagenet/train", "food-101/images", "classes"])
def test_an_image_folder_is_that_of_torchvision(directory, roots):
    def samples(kind, root):
        return list(kind(f"{root}/{directory}", loader=lambda path: Path(path).read_bytes()))

    expected = samples(torchvision.datasets.ImageFolder, roots[0])
    assert all(samples(torchfs.ImageFolder, root) == expected for root in roots)
