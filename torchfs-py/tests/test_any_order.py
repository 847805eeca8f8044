"""`announce_order`, samples of several ranges, and the reads that no order names, with a real agent and mount."""

import json
import random
import subprocess
import threading
import time
from itertools import cycle, islice
from pathlib import Path

import datasets
import numpy
import pytest
from agents import kill, private_agent
from cluster import BINARY
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from urls import orders_named, run_python

import torchfs
from torchfs import announce, announce_order, read_many
from torchfs._orders import iterables
from torchfs.filesystem import TorchFileSystem

URL, COUNT = "torchfs:///anyorder", 400
IMAGES, MASKS = ([f"{URL}/{kind}/{number:03}.bin" for number in range(COUNT)] for kind in ("images", "masks"))
ORDER = random.Random(1).sample(range(COUNT), COUNT)


@pytest.fixture(scope="module")
def stored(nodes, agent, tmp_path_factory):
    root = tmp_path_factory.mktemp("local") / "anyorder"
    for url in IMAGES + MASKS:
        path = Path(url.replace(URL, str(root)))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(url.ljust(4096))
    (root / "tokens").write_bytes(random.Random(1).randbytes(COUNT * 8192))
    nodes.put(root)


@pytest.fixture
def small(nodes, stored, monkeypatch):
    with private_agent(nodes, COUNT * 4096 // 2) as own:
        yield own
        # An order that outlives its agent starts another one.
        monkeypatch.setattr(iterables, "_FAILED_POLLS_MAX", 0)
        for thread in threading.enumerate():
            if thread.name == "torchfs order":
                thread.join(60)


def prefetched(where=URL):
    """The part of all reads whose fetch had begun."""
    epochs = torchfs.stats(where)["epochs"]
    return sum(each["hits"] + each["late"] for each in epochs if each["name"]) / sum(each["opens"] for each in epochs)


def read_slowly(items):
    time.sleep(0.002 * len(items))
    return read_many(items)


@pytest.mark.parametrize("kind", ["urls", "indices", "batches", "records", "objects"])
def test_each_kind_of_item_comes_unchanged_and_is_prefetched(kind, small):
    items, arguments, files = {
        "urls": ([IMAGES[at] for at in ORDER], {}, lambda url: [url]),
        "indices": (ORDER, {"dataset": torchfs.file_dataset(f"{URL}/images")}, lambda at: [IMAGES[at]]),
        "batches": (numpy.reshape(ORDER, (-1, 8)), {"paths": IMAGES}, lambda batch: [IMAGES[at] for at in batch]),
        "records": ([(f"{URL}/tokens", 8192 * at, 2000) for at in ORDER], {}, lambda record: [record]),
        "objects": ([{"a": IMAGES[at], "b": MASKS[at]} for at in ORDER], {"paths": values_of}, values_of),
    }[kind]
    for _ in range(2):
        seen = [item for item in announce_order(iter(items), **arguments) if read_slowly(files(item))]
        assert numpy.array_equal(seen, items)
    assert [each["epoch"] for each in torchfs.stats(URL)["epochs"] if each["name"]] == [0, 1] and prefetched() > 0.9


def values_of(item):
    return list(item.values())


@pytest.mark.parametrize("is_looped", [True, False])
def test_an_order_without_an_end_goes_on_with_a_new_agent(is_looped, small, monkeypatch):
    monkeypatch.setattr(iterables, "_PART_ENTRIES", 256)
    monkeypatch.setattr(iterables, "_POLL_SECONDS", 0.005)
    urls = announce_order(cycle(IMAGES + MASKS), name="endless")
    for number, url in enumerate(islice(urls if is_looped else cycle(IMAGES + MASKS), 1200)):
        assert read_slowly([url])[0].startswith(url.encode())
        if number == 300:
            kill(small)
    assert prefetched() > 0.8


def test_an_order_needs_no_pytorch(small):
    done = run_python(
        f"import sys; sys.modules['torch'] = None; import torchfs; files = torchfs.file_dataset('{URL}/images')\n"
        "print(len({files[at] for at in torchfs.announce_order(range(399, -1, -1), files)}))"
    )
    assert (done.stdout, done.stderr) == ("400\n", "") and prefetched() > 0.9


def test_the_workers_of_an_iterable_dataset_announce_their_own_orders(small):
    class Stream(IterableDataset):
        def __iter__(self):
            for at in announce_order(ORDER[get_worker_info().id :: 2], IMAGES):
                yield read_slowly([IMAGES[at]])[0]

    assert len(set(announce(DataLoader(Stream(), None, num_workers=2)))) == COUNT and prefetched() > 0.9


def test_a_loop_that_is_left_ends_its_order_and_an_error_comes_in_its_turn(small):
    def failing():
        yield from IMAGES[:40]
        raise KeyError("its own")

    for _ in announce_order(IMAGES, name="left"):
        assert orders_named("left")
        break
    assert not orders_named("left")
    seen = []
    with pytest.raises(KeyError, match="its own"):
        seen.extend(announce_order(failing()))
    assert seen == IMAGES[:40]


def test_a_generator_may_reuse_its_array_but_no_other_object(stored):
    def batches():
        generator, indices = numpy.random.default_rng(1), numpy.arange(6)
        for _ in range(2):
            generator.shuffle(indices)
            yield from (indices[:3], indices[3:])

    assert [list(each) for each in announce_order(batches(), IMAGES)] == [list(each) for each in batches()]
    one = Reading(None)
    with pytest.raises(ValueError, match="yield copies"):
        announce_order((setattr(one, "url", url) or one for url in IMAGES), paths=lambda item: item.url)


def test_wrong_orders_are_refused_with_their_cause(stored):
    for error, message, arguments in [
        (TypeError, "not one path", [URL]),
        (TypeError, "pass the dataset of these indices", [ORDER]),
        (TypeError, "an item is an index", [IMAGES, IMAGES]),
        (ValueError, "the index 400, and the dataset has 400", [[COUNT], IMAGES]),
        (ValueError, "global generator", [(random.choice(IMAGES) for _ in ORDER)]),
    ]:
        with pytest.raises(error, match=message):
            announce_order(*arguments)


def test_the_url_of_a_bucket_is_refused_with_the_command_that_imports_it():
    for read in [
        torchfs.file_dataset,
        torchfs.jsonl_records,
        torchfs.tar_records,
        torchfs.webdataset_records,
        lambda url: torchfs.token_records(url, 8, "uint16"),
        lambda url: torchfs.read_many([url]),
    ]:
        with pytest.raises(FileNotFoundError, match="torchfs sync s3://bucket/x"):
            read("s3://bucket/x")


class Reading:
    def __init__(self, files_of):
        self.files_of = files_of

    def __len__(self):
        return COUNT

    def __getitem__(self, index):
        return len(read_slowly(self.files_of(index)))


def test_a_sample_may_have_ranges_beside_a_whole_file(small):
    def files_of(index):
        return [(f"{URL}/tokens", 8192 * index, 1000), (f"{URL}/tokens", 8192 * index + 4096, 1000), MASKS[index]]

    list(announce(DataLoader(Reading(files_of), 8, shuffle=True, num_workers=2), paths=files_of))
    assert [each["opens"] for each in torchfs.stats(URL)["epochs"]] == [3 * COUNT] and prefetched() > 0.9


def test_paths_in_a_wrong_sequence_get_a_warning(nodes, stored):
    with private_agent(nodes, COUNT * 4096 // 8), pytest.warns(RuntimeWarning, match="may not follow the announced order"):
        # Repeated files wait in the cache. So few others would all be in memory, in any sequence.
        twice = IMAGES[: COUNT // 2] * 2
        list(announce(DataLoader(Reading(lambda index: [twice[ORDER[index]]]), 8), paths=twice))


def check_masks_are_reported(root):
    images = [url.replace(URL, root) for url in IMAGES]
    dataset = Reading(lambda index: [images[index], images[index].replace("/images/", "/masks/")])
    loader = announce(DataLoader(dataset, 8, shuffle=True, num_workers=2), paths=images)
    with pytest.warns(RuntimeWarning, match=rf"such as {root}/masks/\d+.bin\. .*paths=lambda") as warned:
        assert len([*loader, *loader]) == 100
    assert sum(each.category is RuntimeWarning for each in warned) == 1
    assert all(COUNT - 2 <= each["unnamed"] <= COUNT for each in torchfs.stats(root)["epochs"] if each["name"])


def test_one_warning_names_an_unnamed_url_and_the_table_outlasts_the_agent(small):
    check_masks_are_reported(URL)
    subprocess.run([BINARY, "agent", "stop"], check=True)
    table = subprocess.check_output([BINARY, "stats", "--epochs", "torchfs://"], text=True)
    assert "anyorder/images" in table and "Unnamed reads" in table and max(map(len, table.splitlines())) <= 100


def test_one_warning_names_an_unnamed_file_of_a_mount(cluster, stored):
    with cluster.mount() as point:
        check_masks_are_reported(f"{point}/anyorder")


def test_load_dataset_gives_the_new_rows_of_a_replaced_file(stored, tmp_path, monkeypatch):
    # Offline, `datasets` copies from no URL. The client of its hub stays offline.
    for setting in ("HF_HUB_OFFLINE", "HF_UPDATE_DOWNLOAD_COUNTS"):
        monkeypatch.setattr(datasets.config, setting, False)
    for text in ("wrong", "right"):
        TorchFileSystem().pipe_file(f"{URL}/rows.jsonl", json.dumps({"text": text}).encode())
        rows = datasets.load_dataset("json", data_files=f"{URL}/rows.jsonl", split="train", cache_dir=str(tmp_path))
        assert list(rows["text"]) == [text]
