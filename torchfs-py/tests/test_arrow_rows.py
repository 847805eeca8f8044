"""The ranges of memory-mapped rows of `datasets`. The oracle: a row stays the same when all other bytes become zero."""

import os
import pickle
import random
from pathlib import Path

import pytest
from logging_mount import RangeMount
from torch.utils.data import DataLoader

# isort: split
import datasets
from datasets import Array2D, Image, LargeList, Sequence, Value

import torchfs
from torchfs._datasets import arrow_rows

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")

ROWS = 60


def saved(directory, seed=0):
    chance = random.Random(seed)

    def number():
        return chance.randrange(1, 1 << 30)

    def text():
        return chance.randbytes(chance.choice([0, 3, 200])).hex()

    def maybe(make):
        return make() if chance.random() < 0.8 else None

    def some(make):
        return [maybe(make) for _ in range(chance.choice([0, 1, 12]))]

    columns = {
        "label": (Value("int64"), number),
        "flag": (Value("bool"), lambda: chance.random() < 0.8),
        "nothing": (Value("null"), lambda: None),
        "text": (Value("string"), text),
        "large": (Value("large_binary"), lambda: text().encode()),
        "tokens": (LargeList(Value("int32")), lambda: some(number)),
        "vector": (Sequence(Value("int32"), length=9), lambda: [number() for _ in range(9)]),
        "matrix": (Array2D((2, 2), "int32"), lambda: [[number(), 1], [2, number()]]),
        "turns": ([{"id": Value("int32"), "words": [Value("string")]}], lambda: [{"id": number(), "words": some(text)}] * 2),
        "image": (Image(decode=False), lambda: {"bytes": chance.randbytes(300), "path": None}),
    }
    features = datasets.Features({name: feature for name, (feature, _) in columns.items()})
    values = {name: [make() if name == "matrix" else maybe(make) for _ in range(ROWS)] for name, (_, make) in columns.items()}
    datasets.Dataset.from_dict(values, features).save_to_disk(str(directory), num_shards=3)
    return datasets.load_from_disk(str(directory))


def from_json(dataset, directory):
    dataset.select_columns(["text", "tokens"]).to_json(directory / "rows.json")
    return datasets.Dataset.from_json(str(directory / "rows.json"), cache_dir=str(directory / "cache"))


VIEWS = {
    "plain": lambda it, _: it,
    "slice": lambda it, _: it.select(range(7, 51)),
    "shuffle": lambda it, _: it.shuffle(seed=1).select(range(3, 40)),
    "filter": lambda it, _: it.filter(bool, input_columns="flag"),
    "map": lambda it, _: it.map(lambda label: {"new": str(label)}, input_columns="label", writer_batch_size=7),
    "concatenate": lambda it, at: datasets.concatenate_datasets([it.shuffle(seed=1), saved(at / "other", 99)]),
    "memory": lambda it, _: it.add_column("new", list(range(ROWS))),
    "columns": lambda it, _: it.select_columns(["turns", "text"]).rename_column("text", "body"),
    "transform": lambda it, _: it.with_transform(dict, columns=["image"]),
    "format": lambda it, _: it.with_format("numpy", columns=["label"], output_all_columns=True),
    "json": from_json,
}


def overwrite(path, content):
    with open(path, "r+b") as file:
        file.write(content)


@pytest.mark.parametrize("view", VIEWS)
def test_a_row_needs_only_its_ranges(tmp_path, monkeypatch, view):
    # Whole pages would cover most of these small files.
    monkeypatch.setattr(arrow_rows, "PAGE_BYTES", 1)
    dataset = VIEWS[view](saved(tmp_path / "saved", view), tmp_path)
    contents = {str(path): path.read_bytes() for path in tmp_path.rglob("*.arrow")}
    indices = random.Random(view).choices(range(len(dataset)), k=20)
    expected = [repr(dataset[index]) for index in indices]
    rows = pickle.loads(pickle.dumps(arrow_rows.ArrowRows(dataset, ""))).rows(indices)

    for index, row, sample in zip(indices, rows, expected):
        for path, content in contents.items():
            kept = bytearray(len(content))
            for _, offset, length in (each for each in row if each.file == path):
                kept[offset : offset + length] = content[offset : offset + length]
            overwrite(path, kept)
        assert repr(dataset[index]) == sample
        assert sum(each.length for each in row) <= len(sample) + 200


def test_a_lookup_loads_no_values_because_the_samples_may_skip_their_columns(tmp_path, monkeypatch):
    loaded = []
    monkeypatch.setattr(arrow_rows, "load_pages", loaded.extend)
    datasets.Dataset.from_dict({str(number): range(ROWS) for number in range(20)}).save_to_disk(str(tmp_path))
    dataset = datasets.load_from_disk(str(tmp_path))
    rows = arrow_rows.ArrowRows(dataset, dataset.cache_files[0]["filename"]).rows(range(ROWS))
    assert [len(row) for row in rows] == [20] * ROWS
    assert not loaded


def test_media_files_are_announced_beside_their_rows(tmp_path):
    mount = RangeMount(tmp_path)
    paths = [str(tmp_path / f"{number}.png") for number in range(20)]
    for path in paths:
        Path(path).touch()
    dataset = datasets.Dataset.from_dict({"image": paths, "text": ["a" * 20_000] * 20}).cast_column("image", Image(decode=False))
    dataset = dataset.map(lambda _: {"new": 1}, cache_file_name=str(tmp_path / "rows.arrow")).shuffle(seed=1)
    state = torchfs.ResumableSampler(dataset).state_dict()

    loader = pickle.loads(pickle.dumps(torchfs.announce(DataLoader(dataset, None), mount=mount, strict=True)))
    assert [(row["image"]["path"],) for row in loader] == [each for each in mount.ranges() if len(each) == 1]
    assert sum(each[2] for each in mount.ranges() if len(each) == 3) == pytest.approx(400_000, rel=0.05)
    os.remove(tmp_path / ".torchfs/version")
    assert torchfs.ResumableSampler(dataset).state_dict() == state
