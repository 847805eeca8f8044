"""Rows of Parquet as samples: their values, their order, and how often their groups are fetched."""

import datetime
import decimal
import json
import os
import pickle
import random
from contextlib import nullcontext
from itertools import chain, islice

import fsspec
import pytest
import torch
from torch.utils.data import DataLoader, Subset
from torchdata.stateful_dataloader import StatefulDataLoader
from urls import counted, new_directory, orders_named

# isort: split
import datasets
import numpy
import pyarrow
import pyarrow.dataset
import pyarrow.parquet
from PIL import Image

import torchfs
from torchfs import ResumableSampler
from torchfs._datasets import grouped_rows, parquet_footer
from torchfs._samplers import row_windows


def write_groups(path, sizes, row_bytes=0):
    ids = range(sum(sizes))
    groups = [group for group, size in enumerate(sizes) for _ in range(size)]
    table = pyarrow.table({"id": ids, "group": groups, "text": [os.urandom(row_bytes) for _ in ids]})
    with pyarrow.parquet.ParquetWriter(path, table.schema, write_statistics=False) as writer:
        for group, size in enumerate(sizes):
            writer.write_table(table.slice(sum(sizes[:group]), size))
    return path


def rows_of(files, **options):
    return torchfs.record_dataset(torchfs.parquet_records(files, rows=True, **options))


def all_of(dataset):
    return dataset.__getitems__(range(len(dataset)))


@pytest.mark.parametrize("options", [{}, {"compression": "zstd", "data_page_version": "2.0", "write_page_index": True}], ids=str)
@pytest.mark.parametrize("further_columns", [0, 20])
def test_rows_are_those_of_pyarrow(options, further_columns, tmp_path):
    path = tmp_path / "0.parquet"
    row = {"time": datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), "price": decimal.Decimal("1.5")}
    row |= {f"column{number}": number / 2 for number in range(further_columns)}
    bait = b""
    # The second file has the first bytes of a row group in its statistics.
    for _ in range(2):
        rows = [{**row, "bait": bait, "nested": {"tags": [at] * (at % 3) or None}} for at in range(50)]
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=3, **options)
        dataset = pickle.loads(pickle.dumps(rows_of(path)))
        assert all_of(dataset) == rows and dataset[-1] == rows[-1]
        footer = path.read_bytes()[-8 - pyarrow.parquet.read_metadata(path).serialized_size : -8]
        bait = footer[parquet_footer.split(footer).bounds[1] - 1 :][:8]


def test_images_of_the_hub_are_decoded_by_its_library(tmp_path):
    images = [Image.new("RGB", (4, 3), (shade, 0, 0)) for shade in range(9)]
    datasets.Dataset.from_dict({"image": images}).to_parquet(tmp_path / "0.parquet", batch_size=2)
    decoded = [datasets.Image().decode_example(row["image"]) for row in all_of(rows_of(tmp_path))]
    assert [each.tobytes() for each in decoded] == [each.tobytes() for each in images]


def test_groups_are_shuffled_fully_and_rows_within_windows(tmp_path):
    dataset = rows_of(write_groups(tmp_path / "0.parquet", [20] * 40), window_groups=4)
    sampler = ResumableSampler(dataset)
    windows = set()
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for rows in torch.tensor(list(sampler)).split(80):
            windows.add(frozenset((rows // 20).tolist()))
            assert (rows // 20).diff().count_nonzero() > 40 and 25 < (rows.diff() > 0).sum() < 55
    assert len(windows) == 20 and set(map(len, windows)) == {4}


@pytest.mark.parametrize("seed", range(30))
def test_no_source_repeats_a_sample_before_it_has_given_all(seed, tmp_path):
    """Ranks and weights change at each resume."""
    choose = random.Random(seed)
    rows = rows_of(write_groups(tmp_path / "0.parquet", [9, *choose.choices([0, 1, 5, 30], k=12)]), window_groups=3)
    chosen = choose.choice([range(2, len(rows), 3), choose.sample(range(len(rows)), len(rows) // 2)])
    dataset = torchfs.concat_dataset([rows, Subset(rows, chosen), range(choose.randint(1, 300))])
    options = choose.choice([{}, {"shuffle": False}, {"window": 128, "sample_bytes": 1}])
    state = None
    seen = []
    for _ in range(12):
        ranks = choose.randint(1, 5)
        weights = [choose.randint(1, 3), choose.randint(0, 2), 2]
        steps = choose.choice([0, 1, 7, 40, 90])
        shares = []
        for rank in range(ranks):
            sampler = ResumableSampler(dataset, ranks, rank, seed=seed, weights=weights, epoch_samples=10**6, **options)
            sampler.load_state_dict(state or sampler.state_dict())
            shares.append(list(islice(sampler, steps)))
            assert abs(sum(index < len(rows) for index in shares[-1]) - steps * weights[0] / sum(weights)) <= 2
        state = json.loads(json.dumps(sampler.state_dict()))
        seen += chain.from_iterable(zip(*shares))

    for source in map(range, [0, *dataset.cumulative_sizes], dataset.cumulative_sizes):
        own = [index for index in seen if index in source]
        passes = [own[start : start + len(source)] for start in range(0, len(own), len(source))]
        assert all(len(set(each)) == len(each) for each in passes)


@pytest.mark.parametrize("kind", ["plain", "mix", "split", "resumed", "spawned"])
def test_ranks_and_workers_read_each_group_about_once(kind, agent, monkeypatch, tmp_path):
    monkeypatch.setattr(row_windows, "WINDOW_BYTES", 120_000)
    path = write_groups(tmp_path / "0.parquet", [50] * 80, 500)
    url = f"torchfs://{new_directory(fsspec.filesystem('torchfs'))}/0.parquet"
    fsspec.filesystem("torchfs").put_file(str(path), url)
    ranks = 1 if kind == "spawned" else 2
    ids = []
    read_bytes = 0
    for rank in range(ranks):
        dataset = rows_of(url)
        if kind == "mix":
            dataset = torchfs.concat_dataset([Subset(dataset, range(3000)), Subset(rows_of(url), range(3000, 4000))])
        elif kind == "split":
            dataset = Subset(dataset, random.Random(0).sample(range(4000), 4000))
        sampler = ResumableSampler(dataset, ranks, rank, weights=[3, 1] if kind == "mix" else None)
        if kind == "resumed":
            earlier = [ResumableSampler(dataset, 4, each) for each in (rank, rank + 2)]
            ids += chain.from_iterable(islice(each, 30) for each in earlier)
            sampler.load_state_dict(earlier[0].state_dict())

        options = {"num_workers": 1, "multiprocessing_context": "spawn"} if kind == "spawned" else {"num_workers": 2}
        loader = torchfs.announce(DataLoader(dataset, 16, sampler=sampler, collate_fn=list, **options), name=f"{kind}{rank}")
        with counted(agent) as counts:
            ids += (row["id"] for batch in loader for row in batch)
        read_bytes += counts["bytes_read"]
        epoch = next(row for row in torchfs.stats(url)["epochs"] if str(row["name"]).startswith(f"{kind}{rank} "))
        assert epoch["opens"] == epoch["entries"] >= 40
        with counted(agent) as counts:
            assert kind not in ("plain", "spawned") or dataset[ids[-1]]["id"] == ids[-1]
        assert counts["bytes_read"] == 0
    assert sorted(ids) == list(range(4000))
    assert read_bytes < 1.2 * path.stat().st_size


def test_subsets_in_a_mix_do_not_evict_each_other(tmp_path):
    records = torchfs.parquet_records(write_groups(tmp_path / "0.parquet", [30] * 12), rows=True, window_groups=1)
    rows = torchfs.record_dataset(records)
    dataset = torchfs.concat_dataset([Subset(rows, range(start, start + 90)) for start in range(0, 360, 90)])
    assert sorted(dataset[index]["id"] for index in ResumableSampler(dataset, weights=[1] * 4)) == list(range(360))
    assert records._decoded_groups == 12


def test_an_epoch_is_prefetched_after_a_look_at_its_first_batch(agent, tmp_path):
    url = f"torchfs://{new_directory(fsspec.filesystem('torchfs'))}/0.parquet"
    fsspec.filesystem("torchfs").put_file(str(write_groups(tmp_path / "0.parquet", [20] * 8)), url)
    dataset = rows_of(url)
    loader = torchfs.announce(DataLoader(dataset, 16, sampler=ResumableSampler(dataset), collate_fn=list), name="looked")
    next(iter(loader))
    list(loader)
    # A group is read as its columns and its part of the footer.
    assert sum(row["opens"] for row in torchfs.stats(url)["epochs"] if str(row["name"]).startswith("looked ")) == 2 * 8


def test_a_full_shuffle_gets_right_rows_and_a_warning(tmp_path):
    dataset = rows_of(write_groups(tmp_path / "0.parquet", [100] * 40), window_groups=1)
    indices = random.Random(0).sample(range(4000), 50)
    with pytest.warns(RuntimeWarning, match="ResumableSampler shuffles"):
        assert [row["id"] for row in dataset.__getitems__(indices)] == indices


def test_other_windows_are_refused(tmp_path):
    path = write_groups(tmp_path / "0.parquet", [5] * 9)
    with pytest.raises(ValueError, match="was 9 of 9 groups, and is 2 of 9"):
        ResumableSampler(rows_of(path, window_groups=2)).load_state_dict(ResumableSampler(rows_of(path)).state_dict())
    with pytest.raises(ValueError, match="pass window_groups="):
        ResumableSampler(rows_of(path), window="1GiB")
    with pytest.raises(ValueError, match="above 0"):
        rows_of(path, window_groups=0)


BOUND = 1 << 20


@pytest.fixture
def small_bound(monkeypatch):
    monkeypatch.setattr(row_windows, "WINDOW_BYTES", BOUND)


def write_columns(path, columns, group_rows, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    pyarrow.parquet.write_table(pyarrow.table(columns), path, row_group_size=group_rows, **options)
    return path


def kept_bytes(dataset):
    return os.fstat(dataset.records._cache.descriptor()).st_blocks * 512


# The last two are encoded in a small part of the size of their rows.
CONTENTS = {
    "text": lambda choose: choose.randbytes(500),
    "repeated": lambda choose: choose.choice("ab") * 500,
    "tokens": lambda choose: [choose.randrange(2) << 40 for _ in range(60)],
}


@pytest.mark.parametrize("is_mix", [False, True])
@pytest.mark.parametrize("content", CONTENTS)
def test_the_windows_of_all_sources_fill_one_bound(content, is_mix, small_bound, tmp_path):
    choose = random.Random(0)
    sources = []
    for number, count in enumerate([200, 4000, 5000]):
        columns = {"value": [CONTENTS[content](choose) for _ in range(count)]}
        sources.append(rows_of(write_columns(tmp_path / f"{number}.parquet", columns, 50)))
    dataset = torchfs.concat_dataset(sources)
    sampler = ResumableSampler(dataset, weights=list(map(len, sources)) if is_mix else None)
    for _ in DataLoader(dataset, 50, sampler=sampler, collate_fn=len):
        pass
    assert sum(each.records._decoded_groups for each in sources) <= len(dataset) // 50 + 2
    # A rank keeps two windows. In one source, each index has 8 spare groups.
    assert 1.2 * BOUND < sum(map(kept_bytes, sources)) < (2.3 if is_mix else 3) * BOUND


@pytest.mark.parametrize("values", [
    pyarrow.array(["a", "m" * 2000, "z"]),
    pyarrow.array(["p" * 5000]).dictionary_encode(),
], ids=["text", "category"])
def test_long_strings_in_a_dictionary_keep_the_bound(values, small_bound, tmp_path):
    column = values.take([row % len(values) for row in range(6000)])
    dataset = rows_of(write_columns(tmp_path / "0.parquet", {"value": column}, 30))
    dataset.__getitems__(list(ResumableSampler(dataset)))
    assert BOUND < kept_bytes(dataset) < 2.5 * BOUND


@pytest.mark.parametrize("kind", [pyarrow.timestamp("us"), pyarrow.timestamp("us", "UTC"), pyarrow.decimal128(22, 2)], ids=str)
def test_times_and_decimals_keep_the_bound(kind, small_bound, tmp_path):
    column = pyarrow.array([row % 100 for row in range(60_000)]).cast(kind)
    dataset = rows_of(write_columns(tmp_path / "0.parquet", {"a": column}, 1000))
    dataset.__getitems__(list(ResumableSampler(dataset)))
    assert BOUND < kept_bytes(dataset) < 2.5 * BOUND


@pytest.mark.parametrize("groups", [100, 250, 1000, 5000])
def test_64_ranks_decode_at_most_twice_as_much_as_with_small_windows(groups, small_bound, tmp_path):
    path = write_groups(tmp_path / "0.parquet", [2] * groups, 7000)

    def decodes(dataset):
        sampler = ResumableSampler(dataset, 64, 0)
        total = 0
        for sampler.rank in range(64):
            total += len({index // 2 for index in sampler})
        return total

    assert decodes(rows_of(path)) <= 2 * decodes(rows_of(path, window_groups=min(max(groups // 64, 4), 16)))


@pytest.mark.parametrize(("column", "is_sorted"), [
    (lambda row, _: row // 2000, True),
    (lambda row, _: f"class {row // 100}", True),
    (lambda row, _: row / 7, True),
    (lambda row, _: row, False),
    (lambda _, choose: choose.randrange(10), False),
    (lambda _, choose: choose.random() < 0.01, False),
    (lambda *_: "en", False),
    (lambda _, choose: numpy.uint64(choose.getrandbits(64)), False),
    (lambda _, choose: decimal.Decimal(choose.randrange(-99, 99)), False),
    (lambda _, choose: numpy.float16(choose.gauss(0, 1)), False),
])
def test_a_sorted_column_that_the_window_cannot_mix_is_refused(column, is_sorted, small_bound, tmp_path):
    choose = random.Random(0)
    columns = {"text": [choose.randbytes(1000) for _ in range(10_000)], "key": [column(row, choose) for row in range(10_000)]}
    path = write_columns(tmp_path / "0.parquet", columns, 200)
    for rank in range(2):
        with pytest.raises(ValueError, match="sorted by 'key'.*window_groups=") if is_sorted else nullcontext():
            ResumableSampler(rows_of(path, columns="text"), 2, rank)
    ResumableSampler(rows_of(path, columns="key"))
    ResumableSampler(rows_of(path), shuffle=False)
    ResumableSampler(rows_of(path, window_groups=4))


def test_a_run_on_sorted_rows_resumes_with_the_window_that_the_error_names(small_bound, monkeypatch, tmp_path):
    choose = random.Random(0)
    columns = {"text": [choose.randbytes(1000) for _ in range(10_000)], "key": [row // 2000 for row in range(10_000)]}
    path = write_columns(tmp_path / "0.parquet", columns, 200)
    with pytest.raises(ValueError, match="accepts this order") as refusal:
        ResumableSampler(rows_of(path))
    window_groups = int(str(refusal.value).split()[-4])
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("torchfs.resumable.refuse_sorted_rows", lambda *_: None)
        sampler = ResumableSampler(rows_of(path))
    samples = iter(sampler)
    next(samples)

    resumed = ResumableSampler(rows_of(path, window_groups=window_groups))
    resumed.load_state_dict(sampler.state_dict())
    assert list(resumed) == list(samples)


def test_rows_that_are_larger_than_the_footers_show_get_a_warning(monkeypatch, tmp_path):
    monkeypatch.setattr(grouped_rows, "_KEPT_BYTES_MAX", BOUND)
    dataset = rows_of(write_columns(tmp_path / "0.parquet", {"text": ["a" * 2000] * 2000}, 100, write_statistics=False))
    with pytest.warns(RuntimeWarning, match="about 3 MiB in 20 decoded row groups"):
        dataset.__getitems__(list(islice(ResumableSampler(dataset), 50)))


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
def test_a_state_brings_its_window_also_to_running_workers(small_bound, tmp_path):
    path = write_groups(tmp_path / "0.parquet", [20] * 60, 5000)

    def loader(**options):
        dataset = rows_of(path, **options)

        def collate(rows):
            return [row["id"] for row in rows], dataset.records._decoded_groups

        return StatefulDataLoader(dataset, 10, sampler=ResumableSampler(dataset), num_workers=1, collate_fn=collate)

    first = loader(window_groups=60)
    batches = iter(first)
    next(batches)
    second = loader()
    second.load_state_dict(first.state_dict())
    ids, decoded_groups = zip(*second)
    assert list(ids) == [each for each, _ in batches]
    assert decoded_groups[-1] == 60


def test_a_kept_row_costs_the_same_among_many_groups(monkeypatch, tmp_path):
    dataset = rows_of(write_groups(tmp_path / "0.parquet", [1] * 500))
    dataset.__getitems__(list(ResumableSampler(dataset)))
    lengths = []
    read = os.pread
    monkeypatch.setattr(os, "pread", lambda file, length, offset: lengths.append(length) or read(file, length, offset))
    assert dataset[7]["id"] == 7
    assert sum(lengths) < 200


class Repeated:
    def __init__(self, base):
        self.base = base

    def __len__(self):
        return 10 * len(self.base) - 5

    def __getitem__(self, index):
        return self.base[index % len(self.base)]


def test_the_copies_of_a_repeated_row_are_in_other_windows(tmp_path):
    dataset = Repeated(rows_of(write_groups(tmp_path / "0.parquet", [20] * 100), window_groups=4))
    sampler = ResumableSampler(dataset)
    indices = list(sampler)
    assert sorted(indices) == list(range(len(dataset)))
    assert len({index % 2000 for index in indices[:200]}) > 170

    # The state and the order of release 0.6.
    state = ResumableSampler(dataset).state_dict()
    sampler.load_state_dict({**state, "mix": state["mix"].replace("4 of 1000 groups with repeats", "4 of 100 groups")})
    assert list(islice(sampler, 5)) == [5840, 5849, 4470, 7854, 19775]


@pytest.mark.parametrize("columns", [["id", "lang", "year"], ["year"]])
def test_partition_columns_are_those_of_pyarrow(columns, tmp_path):
    table = pyarrow.table({"id": range(12), "lang": ["en", "a b/c", None] * 4, "year": [2020, -1] * 6})
    pyarrow.parquet.write_to_dataset(table, tmp_path, ["lang", "year"])
    expected = pyarrow.parquet.read_table(tmp_path, columns=columns, partitioning=pyarrow.dataset.partitioning(flavor="hive"))
    assert sorted(all_of(rows_of(tmp_path, columns=columns)), key=repr) == sorted(expected.to_pylist(), key=repr)
    assert list(rows_of(tmp_path)[0]) == ["id"]


def test_a_part_of_a_name_with_a_dot_is_no_column(tmp_path):
    path = write_columns(tmp_path / "0.parquet", {"observation.state": [1], "id": [2]}, 1)
    assert all_of(rows_of(path, columns="observation.state")) == [{"observation.state": 1}]
    with pytest.raises(ValueError, match="no column 'observation', only observation.state, id"):
        rows_of(path, columns=["observation", "id"])


@pytest.mark.parametrize("workers", [0, 2])
def test_groups_that_stay_decoded_are_not_announced_again(agent, workers, tmp_path):
    url = f"torchfs://{new_directory(fsspec.filesystem('torchfs'))}/0.parquet"
    fsspec.filesystem("torchfs").put_file(str(write_groups(tmp_path / "0.parquet", [20] * 8)), url)
    dataset, name = rows_of(url), f"kept{workers}"
    sampler = ResumableSampler(dataset)
    loader = torchfs.announce(DataLoader(dataset, 16, sampler=sampler, collate_fn=list, num_workers=workers), name=name)
    assert sum(map(len, loader)) == 160
    sampler.set_epoch(1)
    batches = iter(loader)
    next(batches)
    assert not any(order["entries"] for order in orders_named(name) if order["epoch"] > 0)
