"""The code of the pages about webdataset, datasets and resuming, on a real mount."""

import os
from collections import Counter

import pytest
from programs import page_code, run_code, run_ranks
from shard_files import SAMPLES, write_shards

# isort: split
import datasets
from PIL import Image

import torchfs
import torchfs.lightning

PHOTOS = 48


@pytest.fixture(scope="module")
def stored(cluster, tmp_path_factory):
    local = tmp_path_factory.mktemp("local")
    write_shards(local / "web", "tar", 40)
    write_shards(local / "text", "parquet", 16)
    for number in range(PHOTOS):
        path = local / "photos" / f"class-{number % 2}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), number).save(path)
    for folder in local.iterdir():
        cluster.put(folder)


@pytest.fixture
def point(cluster, stored, tmp_path, monkeypatch):
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    with cluster.mount() as point:
        yield point


def run(page, block, point, folder, ranks, step):
    """Runs a block with `step` in the place of its dots. Returns what all ranks have added to `seen`."""
    code = "seen = []\n" + page_code(page, point)[block].replace(" ...\n", f" {step}\n")

    def program():
        if ranks == 1 and "init_process_group" in code:
            os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        return run_code(code, folder)["seen"]

    return [each for seen in run_ranks(program, ranks) for each in seen]


def announced(point):
    """The announced and the opened files of each epoch."""
    totals = {}
    for row in torchfs.stats(point)["epochs"]:
        if row["name"]:
            entries, opens = totals.get(row["epoch"], (0, 0))
            totals[row["epoch"]] = entries + row["entries"], opens + row["opens"]
    return totals


def test_webdataset(point, tmp_path):
    seen = run("guide/streams.md", 0, point, tmp_path, 2, "seen += labels.tolist()")
    assert Counter(seen) == dict.fromkeys(range(40 * SAMPLES), 2)
    assert announced(point) == {0: (40, 40), 1: (40, 40)}


def test_resampled_webdataset(point, tmp_path):
    assert len(run("guide/streams.md", 1, point, tmp_path, 1, "seen += labels.tolist()")) == 2 * 2 * 5 * 8
    # Each of two workers needs seven shards for 40 samples.
    assert {epoch: opens for epoch, (_, opens) in announced(point).items()} == {0: 14, 1: 14}


def test_streaming_datasets(point, tmp_path):
    seen = run("guide/streams.md", 2, point, tmp_path, 2, "seen += batch['number'].tolist()")
    assert Counter(seen) == dict.fromkeys(range(16 * SAMPLES), 2)
    assert announced(point) == {0: (16, 16), 1: (16, 16)}


def test_image_folder(point, tmp_path):
    seen = run("guide/streams.md", 3, point, tmp_path, 1, "seen += batch['image'][:, 0, 0, 0].tolist()")
    assert Counter(seen) == dict.fromkeys(range(PHOTOS), 2)
    assert announced(point) == {0: (PHOTOS, PHOTOS), 1: (PHOTOS, PHOTOS)}


@pytest.mark.parametrize(("block", "remaining"), [(0, 8), (1, 16)], ids=["DataLoader", "Lightning"])
def test_two_ranks_resume_the_last_checkpoint_of_one(cluster, point, tmp_path, block, remaining):
    first = run("python/resume.md", block, point, tmp_path, 1, "seen.extend(batch)")
    assert len(first) == 2 * PHOTOS
    with cluster.mount() as other:
        second = run("python/resume.md", block, other, tmp_path, 2, "seen.extend(batch)")
        assert announced(other) == {1: (remaining, remaining)}
    assert sorted(second) == sorted(first[-remaining:])
