"""Orders for an agent: each framework with each kind of dataset, the bytes that records fetch, and an agent that is killed."""

import gc
import random
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy
import pytest
import torch
import webdataset
from agents import kill, private_agent
from PIL import Image
from programs import page_code, run_code, run_jobs, run_ranks
from torch.utils.data import ConcatDataset, DataLoader, Subset, random_split
from trainings import EPOCHS, Run, Setting, make_numbers

import torchfs

URL = "torchfs:///ordered"
COUNTS = {"train": 64, "valid": 8}
RECORD_BYTES, RECORDS = 8192, 1024
LARGE = random.Random(1).randbytes(RECORD_BYTES * RECORDS)


@pytest.fixture(scope="module")
def local(nodes, agent, tmp_path_factory):
    root = tmp_path_factory.mktemp("local") / "ordered"
    make_numbers(root / "files", COUNTS)
    (root / "rows").mkdir()
    for name, count in COUNTS.items():
        numpy.save(root / f"rows/{name}.npy", numpy.arange(count))
        for number in range(count):
            (root / f"images/{name}/{number % 2}").mkdir(parents=True, exist_ok=True)
            Image.new("L", (8, 8), number).save(root / f"images/{name}/{number % 2}/{number}.png")
    for number in range(3):
        with webdataset.TarWriter(str(root / f"{number}.tar")) as shard:
            shard.write({"__key__": str(number), "txt": "text"})
    (root / "tokens").mkdir()
    (root / "tokens/0.bin").write_bytes(LARGE)
    nodes.put(root)
    return root


def labelled(number, _=None):
    """With a random number, as an augmentation would draw it."""
    return {"labels": torch.tensor([int(number), torch.randint(1000, ())])}


class LabelledImages(torchfs.ImageFolder):
    def __getitem__(self, index):
        return labelled(super().__getitem__(index)[0].getpixel((0, 0))[0])


DATASETS = {
    "files": lambda folder: torchfs.file_dataset(folder, labelled),
    "images": LabelledImages,
    "rows": lambda folder: torchfs.record_dataset(torchfs.npy_records(f"{folder}.npy"), labelled),
}


def seen(kind, setting, root, work):
    run = Run(setting, f"{root}/{kind}", work, dataset=DATASETS[kind])
    return (run.steps, run.validated, run.last_random), run.orders


@pytest.mark.parametrize("kind, setting", [
    ("files", Setting("pytorch", 2, 2, "distributed", options="persistent")),
    ("files", Setting("trainer", 1, 0, "random", validate_every=9)),
    ("images", Setting("lightning", 1, 0, "seeded", validate_every=9)),
    ("rows", Setting("pytorch", 1, 0, "weighted batches", "wrapper")),
    ("rows", Setting("accelerate", 2, 0, "random", validate_every=5)),
    ("rows", Setting("lightning", 2, 2, "random")),
    ("rows", Setting("trainer", 1, 0, "random")),
], ids=str)
def test_every_rank_announces_and_sees_what_it_sees_on_a_local_disk(kind, setting, local, tmp_path):
    jobs = []
    for each, root in ((replace(setting, how="plain"), local), (setting, URL)):
        (tmp_path / each.how).mkdir()
        jobs.append((partial(seen, kind, each, root, tmp_path / each.how), setting.ranks))
    for (expected, _), (found, orders) in zip(*run_jobs(jobs)):
        assert found == expected and sum(len(labels) for labels, _ in found[0]) == EPOCHS * 64 // setting.ranks
        assert 64 // setting.ranks in [each["entries"] for each in orders if each["epoch"] == 0]


def orders(name):
    return [each for each in torchfs.find_mount(URL).announced()["epochs"] if str(each["name"]).startswith(name)]


def large_records(root=URL):
    return torchfs.record_dataset([(f"{root}/tokens/0.bin", at, RECORD_BYTES) for at in range(0, len(LARGE), RECORD_BYTES)])


def test_shuffled_records_fetch_only_their_bytes(nodes, local):
    def quarter(root):
        torch.manual_seed(1)
        first, second, _ = random_split(large_records(root), [128, 256, 640])
        return DataLoader(ConcatDataset([first, Subset(second, range(128))]), 16, shuffle=True, collate_fn=list, num_workers=2)

    with private_agent(nodes) as agent:
        loader = torchfs.announce(quarter(URL), name="quarter")
        assert list(loader) == list(quarter(local))
        (order,) = orders("quarter")
        assert (order["entries"], order["read"], order["bytes"]) == (256, 256, 256 * RECORD_BYTES)
        # The bytes on the wire depend on hedged reads to slow nodes, so only benchmarks count those.
        assert agent.stats()["cache"]["storage_bytes"] == order["bytes"]


@pytest.mark.parametrize("kind", ["files", "rows"])
def test_a_new_agent_learns_the_rest_of_the_epoch_and_the_next(kind, agent, local):
    def loader_of(root):
        dataset = DATASETS[kind](f"{root}/{kind}/train")
        return DataLoader(dataset, 4, sampler=torchfs.ResumableSampler(dataset))

    loader, found = torchfs.announce(loader_of(URL), name="killed"), []
    for batch in loader:
        found.append(batch["labels"][:, 0].tolist())
        if len(found) == 5:
            kill(agent)
        if len(found) == 6:
            assert [(each["epoch"], each["entries"], each["read"]) for each in orders("killed")] == [(0, 44, 4), (1, 64, 0)]
    assert found == [batch["labels"][:, 0].tolist() for batch in loader_of(local)]

    kill(agent)
    loader.sampler.load_state_dict({"seed": 0, "epoch": 1, "consumed": 24})
    assert [orders("killed")[0]["entries"] for _ in islice(loader, 9)] == [40] * 9
    del loader
    gc.collect()
    assert orders("killed") == []


def test_workers_read_on_when_the_agent_is_killed(agent, local):
    loader, found = torchfs.announce(DataLoader(large_records(), 64, collate_fn=b"".join, num_workers=2)), []
    for batch in loader:
        found.append(batch)
        if len(found) == 3:
            kill(agent)
    assert b"".join(found) == LARGE


def test_a_mix_of_files_and_records_announces_all_that_have_bytes(local):
    files, empty = torchfs.file_dataset(f"{URL}/files/valid"), torchfs.record_dataset([(f"{URL}/tokens/0.bin", 0, 0)])
    loader = DataLoader(ConcatDataset([files, empty, Subset(large_records(), [5, 9])]), 5, collate_fn=len)
    torchfs.announce(loader, name="mix")
    assert sum(loader) == 11 and orders("mix")[0]["entries"] == 10


def test_shards_with_urls_are_announced(local):
    def keys():
        shards = webdataset.WebDataset(URL + "/{0..2}.tar", shardshuffle=False)
        return [sample["__key__"] for sample in torchfs.announce(DataLoader(shards, None), name="web")]

    assert run_ranks(keys) == [["0", "1", "2"]]
    assert [(row["entries"], row["opens"]) for row in torchfs.stats(URL)["epochs"] if "web" in str(row["name"])] == [(3, 3)]


def run(code, folder):
    run_code(code, folder)


def test_the_programs_of_the_page_run(local, tmp_path):
    for code in page_code("python/datasets.md", ""):
        run_ranks(partial(run, code.replace("torchfs:///", f"{URL}/").replace("num_workers=4", "num_workers=1"), tmp_path))
