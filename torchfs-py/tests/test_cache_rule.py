"""One cache rule on real mounts: files and ranges are prefetched, and a later epoch fetches what `torchfs sim` predicts."""

import errno
import json
import os
import random
import time
from pathlib import Path

import pytest
from cluster import wait_for_fetches

import torchfs

COUNT = 200
SIZE = 12_288


@pytest.fixture(scope="module")
def content(cluster, tmp_path_factory):
    """The same samples as small files, and as the ranges of one file."""
    data = random.Random(1).randbytes(COUNT * SIZE)
    local = tmp_path_factory.mktemp("rule")
    (local / "all").write_bytes(data)
    for number in range(COUNT):
        (local / str(number)).write_bytes(data[number * SIZE :][:SIZE])
    cluster.run("sync", local, "//rule", tries=60)
    return data


def read(path, offset):
    """Leaves nothing in the page cache, as with a large dataset."""
    with open(path, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        sample = os.pread(file.fileno(), SIZE, offset)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return sample


@pytest.mark.parametrize(("ranges", "percent", "mode"), [(0, 25, "rw"), (COUNT, 90, "rw"), (COUNT, 25, "ro"), (99, 50, "rw")])
def test_a_later_epoch_fetches_what_the_simulator_predicts(cluster, content, ranges, percent, mode):
    settings = ["--files", COUNT, "--size", SIZE, "--cache", f"{percent}%", "--policy", "schedule", "--prefetch", "schedule"]
    [predicted] = json.loads(cluster.run("sim", "--json", *settings))["runs"]
    places = [("rule/all", number * SIZE) if number < ranges else (f"rule/{number}", 0) for number in range(COUNT)]

    with cluster.mount("--cache-size", predicted["cache_bytes"], "-o", mode) as point:
        for epoch in range(3):
            order = random.Random(epoch).sample(range(COUNT), COUNT)
            lines = [json.dumps([*places[number], SIZE]) if number < ranges else places[number][0] for number in order]
            before = torchfs.stats(point)["cache"]["storage_bytes"]
            torchfs.Mount(point).announce({"name": "train", "epoch": epoch, "begins": True, "ranges": True}, lines)
            for number in order:
                path, offset = places[number]
                assert read(Path(point, path), offset) == content[number * SIZE :][:SIZE]
        stats = torchfs.stats(point)

    fetched = stats["cache"]["storage_bytes"] - before
    assert fetched == pytest.approx(predicted["storage_bytes_per_epoch"], abs=0.03 * len(content))
    assert [(row["opens"], row["misses"], row["unnamed"]) for row in stats["epochs"]] == [(COUNT, 0, 0)] * 3
    assert stats["cache"]["evictions"] == 0


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    """So many that the mount notices within an epoch that the page cache serves them."""
    local = tmp_path_factory.mktemp("files")
    files = {f"warm/{number}": random.Random(number).randbytes(SIZE) for number in range(1000)}
    (local / "warm").mkdir()
    for name, data in files.items():
        (local / name).write_bytes(data)
    cluster.run("sync", local / "warm", "//warm", tries=60)
    return files


def read_with_page_cache(point, files, epoch, parts=1):
    order = random.Random(epoch).sample(list(files), len(files))
    length = len(order) // parts
    for first in range(0, len(order), length):
        part = order[first : first + length]
        torchfs.Mount(point).announce({"name": "train", "epoch": epoch, "continues" if first else "begins": True}, part)
        wait_for_fetches(torchfs.Mount(point))
        for name in part:
            assert Path(point, name).read_bytes() == files[name]


def test_a_full_cache_keeps_the_files_that_the_page_cache_serves(cluster, files):
    with cluster.mount("--cache-size", len(files) * SIZE // 2) as point:
        for epoch in range(6):
            read_with_page_cache(point, files, epoch, parts=8)
        assert torchfs.stats(point)["cache"]["evictions"] == 0


def test_files_that_the_page_cache_has_served_make_room_for_another_dataset(cluster, files, content):
    with cluster.mount("--cache-size", len(files) * SIZE) as point:
        for epoch in range(4):
            read_with_page_cache(point, files, epoch)
        cluster.run("warm", Path(point, "rule"))
        before = torchfs.stats(point)["cache"]["storage_bytes"]
        assert Path(point, "rule/all").read_bytes() == content
        assert torchfs.stats(point)["cache"]["storage_bytes"] == before


def test_cached_files_are_loaded_only_while_the_page_cache_lacks_them(cluster, files):
    with cluster.mount() as point:

        def loaded_share(epoch, reader, awaited_share=0):
            """The share of the dataset that the mount reads from its cache disk in an epoch."""
            order = random.Random(epoch).sample(list(files), len(files))
            before = torchfs.stats(point)["cache"]["cache_bytes"]

            def share():
                return (torchfs.stats(point)["cache"]["cache_bytes"] - before) / (len(files) * SIZE)

            torchfs.Mount(point).announce({"name": "train", "epoch": epoch, "begins": True}, order)
            deadline = time.monotonic() + 30
            while share() < awaited_share:
                assert time.monotonic() < deadline, "the files are not loaded before their reads"
                time.sleep(0.01)
            for name in order:
                assert reader(Path(point, name)) == files[name]
            return share()

        for epoch in (0, 1):
            loaded_share(epoch, Path.read_bytes)
        assert loaded_share(2, Path.read_bytes) < 0.2
        for epoch in (3, 4):
            loaded_share(epoch, lambda path: read(path, 0))
        loaded_share(5, Path.read_bytes, awaited_share=0.9)
        assert [row["misses"] for row in torchfs.stats(point)["epochs"][1:]] == [0] * 5


def test_wrong_ranges_are_named(cluster, content):
    header = {"name": "train", "ranges": True}
    with cluster.mount() as point:
        mount = torchfs.Mount(point)
        for line in ['["rule/all", -1, 5]', '["rule/all", 1]', "[1].jpg"]:
            with pytest.raises(OSError, match="line 2 is no range") as raised:
                mount.announce(header, [line])
            assert raised.value.errno == errno.EINVAL
        with pytest.raises(OSError, match='needs a "name"'):
            mount.announce({"ranges": True}, ['["rule/all", 0, 5]'])

        mount.announce(header, ['["rule/gone", 0, 5]', f'["rule/all", {len(content)}, 5]', f'["rule/0", 4096, {2**64 - 1}]'])
        [epoch] = mount.announced()["epochs"]
        assert (epoch["entries"], epoch["bytes"], epoch["unknown"]) == (1, SIZE - 4096, 2)
