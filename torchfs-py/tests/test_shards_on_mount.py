"""Shard formats on a real mount whose cache holds a quarter of the data."""

import time
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from cluster import wait_for_fetches
from programs import run_ranks
from shard_files import SAMPLES, write_shards

# isort: split
import datasets
import lightning
import torch
import transformers
import webdataset as wds
from torch.utils.data import DataLoader

import torchfs
import torchfs.lightning
import torchfs.transformers

SHARDS, WORKERS, EPOCHS = 40, 2, 2


@pytest.fixture(scope="module")
def local(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("local") / "shards"
    for kind in ("tar", "parquet", "jsonl"):
        write_shards(folder / kind, kind, SHARDS, sample_bytes=40_000)
    cluster.put(folder)
    return folder


def decode_paced(mount, sample):
    time.sleep(0.02)
    wait_for_fetches(mount)
    return {"x": torch.ones(1)}


def sharded(paths):
    kind, decode = Path(paths[0]).suffix, partial(decode_paced, torchfs.find_mount(paths[0]))
    if kind == ".tar":
        return wds.WebDataset(paths, shardshuffle=100, detshuffle=True, nodesplitter=wds.split_by_node).map(decode)
    # Without features, the first file is read to find them.
    features = datasets.Features(number=datasets.Value("int64"), text=datasets.Value("string"))
    dataset = datasets.load_dataset(kind[1:].rstrip("l"), data_files=paths, features=features, split="train", streaming=True)
    return dataset.shuffle(seed=1, buffer_size=4, max_buffer_input_shards=1).map(decode, remove_columns=list(features))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, x, **_):
        return {"loss": self.layer(x).sum()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def plain(dataset, folder):
    loader = torchfs.announce(DataLoader(dataset, SAMPLES, num_workers=WORKERS, persistent_workers=True))
    for epoch in range(EPOCHS):
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        assert sum(1 for _ in loader) == SHARDS


def with_lightning(dataset, folder):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    callbacks = [torchfs.lightning.AnnounceCallback()]
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=EPOCHS, callbacks=callbacks, **quiet)
    trainer.fit(Model(), wds.WebLoader(dataset, SAMPLES, num_workers=1))


def with_trainer(dataset, folder):
    options = {"per_device_train_batch_size": SAMPLES, "dataloader_num_workers": WORKERS, "save_strategy": "no", "use_cpu": True}
    arguments = transformers.TrainingArguments(folder, max_steps=EPOCHS * SHARDS, report_to=[], disable_tqdm=True, **options)
    transformers.Trainer(Model(), arguments, train_dataset=dataset, callbacks=[torchfs.transformers.AnnounceCallback()]).train()


@pytest.mark.parametrize(
    ("kind", "train", "ranks"),
    [("tar", plain, 1), ("parquet", plain, 1), ("tar", with_lightning, 2), ("jsonl", with_trainer, 1)],
)
def test_only_the_first_shard_of_each_worker_is_a_miss(cluster, local, tmp_path, kind, train, ranks):
    files = sorted((local / kind).iterdir())
    with cluster.mount("--cache-size", f"{sum(path.stat().st_size for path in files) // 4 // 1024}KiB") as point:
        run_ranks(lambda: train(sharded([f"{point}/shards/{kind}/{path.name}" for path in files]), tmp_path), ranks)
        rows = torchfs.stats(point)["epochs"]
    print([(row["name"], row["epoch"], row["opens"], row["hits"], row["late"], row["misses"]) for row in rows])
    # From datasets 5.3 on, load_dataset reads the schema of the first Parquet file, before there is an order.
    assert sum(row["opens"] for row in rows if row["epoch"] is None) <= (1 if kind == "parquet" else 0), rows
    rows = [row for row in rows if row["epoch"] is not None]
    assert Counter(row["epoch"] for row in rows) == dict.fromkeys(range(EPOCHS), WORKERS), rows
    for row in rows:
        assert row["opens"] == row["entries"] == SHARDS // WORKERS, row
        # The first shard of an epoch may be late.
        assert row["misses"] <= 1 and row["hits"] > row["opens"] // 2 and row["wasted"] == 0, row
