"""The programs of the guide's page on slices get the stored samples, and a new mount prefetches them."""

import json
import random
from pathlib import Path

from programs import page_code, run_code, run_ranks

# isort: split
import datasets
import h5py
import numpy

SAMPLES = [random.Random(seed).randbytes(100_000) for seed in range(96)]


def train(cluster, directory, block, contents, *mount_options):
    """Runs a block on a new mount. `contents` is an expression for the samples of `batch`. Returns the prefetched ranges."""
    with cluster.mount(*mount_options) as point:
        code = page_code("guide/slices.md", f"{point}/{directory.name}")[block]
        code = f"seen = []\n{code}    seen.extend({contents})\n"
        (seen,) = run_ranks(lambda: run_code(code, directory)["seen"])
        assert sorted(map(SAMPLES.index, seen)) == list(range(len(SAMPLES)))
        epochs = json.loads(Path(point, ".torchfs/stats").read_text())["epochs"]
    return sum(epoch["hits"] + epoch["late"] for epoch in epochs if epoch["epoch"] is not None)


def test_a_read_only_mount_prefetches_the_slices_that_another_recorded(cluster, agent, tmp_path):
    (tmp_path / "scans").mkdir()
    for number in range(3):
        with h5py.File(tmp_path / f"scans/{number}.h5", "w") as file:
            file["image"] = [numpy.frombuffer(sample, "uint8") for sample in SAMPLES[number::3]]
    cluster.run("put", "-r", tmp_path, "/")

    contents = "map(bytes, batch.numpy())"
    train(cluster, tmp_path, 0, contents)
    assert train(cluster, tmp_path, 0, contents, "-o", "ro") > 0


def test_a_mount_prefetches_arrow_rows(cluster, agent, tmp_path):
    datasets.Dataset.from_dict({"text": [sample.hex() for sample in SAMPLES]}).save_to_disk(tmp_path / "articles")
    cluster.run("put", "-r", tmp_path, "/")

    assert train(cluster, tmp_path, 1, "map(bytes.fromhex, batch['text'])") > 0
