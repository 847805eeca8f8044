"""The programs of the guide for PyTorch, Lightning, Accelerate and Trainer run, and all that they read was announced."""

import os
from functools import partial
from pathlib import Path

import pytest
from PIL import Image
from programs import page_code, run_code, run_ranks

import torchfs

TRAIN = 32
OF_TWO = ["rank 0", "rank 1"]


@pytest.fixture(scope="module")
def images(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("local") / "images"
    for name, count in (("train", TRAIN), ("valid", 16)):
        for number in range(count):
            path = folder / name / str(number % 2) / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (16, 16), number).save(path)
    cluster.put(folder)


def run(code, folder):
    # For the ranks that Lightning's launcher starts.
    os.environ["PYTHONPATH"] = str(Path(torchfs.__file__).parents[1])
    run_code(code, folder)


@pytest.mark.parametrize("block, ranks, names", [
    (0, 1, ["images/train", "images/valid"]),
    (1, 2, [f"images/train {rank}" for rank in OF_TWO]),
    (2, 1, ["images/train"]),
    (3, 1, [f"{name} {rank}" for name in ("train", "validation") for rank in OF_TWO]),
    (4, 2, [f"images/{name} {rank}" for name in ("train", "valid") for rank in OF_TWO]),
    (5, 1, ["eval", "train"]),
], ids=["PyTorch", "several ranks", "torchdata", "Lightning", "Accelerate", "Trainer"])
def test_the_program_of_a_page_announces_all_that_it_reads(block, ranks, names, cluster, images, tmp_path):
    with cluster.mount() as point:
        run_ranks(partial(run, page_code("guide/frameworks.md", f"{point}/images")[block], tmp_path), ranks)
        rows = [row for row in torchfs.stats(point)["epochs"] if row["opens"]]
    assert sorted({str(row["name"]).split(" (")[0].removesuffix(" #2") for row in rows}) == names
    for epoch in range(2):
        assert sum(row["opens"] for row in rows if row["epoch"] == epoch and "train" in row["name"]) == TRAIN
