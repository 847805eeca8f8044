"""Tables of recorded reads return the ranges that their parts were given, from any location, or warn."""

import os
import pickle
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import BINARY

from torchfs._reads.table import RecordedReads
from torchfs._reads.table_io import TableError
from torchfs._reads.table_parts import TableParts

pytestmark = [pytest.mark.skipif(not BINARY, reason="TORCHFS names no binary"), pytest.mark.filterwarnings("error:torchfs")]

NAMES = ["a/0.h5", "a/1.h5", "b/é \n.h5", os.fsdecode(b"b/\xff.h5")]
SAMPLES = range(100)
# A header of version 2 without fields.
NEWER = b"TFSREADS\x02\0\0\0\x14\0\0\0" + bytes.fromhex("e52b8253")


@pytest.fixture(autouse=True)
def program(monkeypatch):
    monkeypatch.setenv("TORCHFS_BIN", BINARY)


@pytest.fixture
def data(tmp_path):
    return make_data(tmp_path / "first/data")


def make_data(directory):
    for name in NAMES:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(bytes(10))
    return directory


def rows_below(root, seed=0):
    draw = random.Random(seed)
    return [
        [(f"{root}/{draw.choice(NAMES)}", draw.getrandbits(40), draw.getrandbits(20)) for _ in range(index % 4)]
        for index in SAMPLES
    ]


def write_parts(location, rows, numbers=range(3)):
    parts = TableParts(location, len(rows), 3, label="train")
    parts.prepare()
    for number in numbers:
        parts.write(number, rows[number::3])
    return parts


def save(location, rows):
    write_parts(location, rows).join()
    return RecordedReads(location)


def test_parts_continue_under_another_mount_point(data, tmp_path):
    parts = write_parts(data.parent / "tables/t", rows_below(data), [1])
    assert parts.missing() == [0, 2]
    assert TableParts(parts.location, 100, 3, label="other").missing() == [0, 1, 2]
    with pytest.raises(FileNotFoundError):
        parts.join()

    moved = data.parent.rename(tmp_path / "second")
    rows = rows_below(moved / "data")
    write_parts(moved / "tables/t", rows, [0, 2]).join()
    assert os.listdir(moved / "tables") == ["t"]

    reads = RecordedReads(moved / "tables/t", rows)
    assert (len(reads), reads.label, reads.first_path()) == (100, "train", f"{moved}/data/a/0.h5")
    assert reads.describes(rows)
    assert not reads.describes(list(rows))
    indices = random.Random(1).choices(SAMPLES, k=150)
    assert pickle.loads(pickle.dumps(reads)).rows(indices) == [rows[index] for index in indices]


def test_a_table_finds_files_that_did_not_move_with_it(data, tmp_path):
    reads = save(data / "t", rows_below(data))
    copy = shutil.copy(reads.location, tmp_path / "copy")
    assert RecordedReads(copy).rows(SAMPLES) == rows_below(data)

    for root in ["/other/place", "", "torchfs:///data", "torchfs://", str(data)]:
        rows = rows_below(root)
        assert RecordedReads(copy, root=f"{root}/").sample_rows(SAMPLES) == rows
        assert not reads.relocate(3, [f"{root}/c/0.h5"])
        assert reads.relocate(3, [file for file, _, _ in rows[3]])
        assert reads.sample_rows(SAMPLES) == rows


def test_the_ranges_of_a_file_precede_its_first_sample_in_each_call(data):
    file = f"{data}/a/0.h5"
    parts = TableParts(data / "t", 2, 2)
    parts.prepare()
    parts.write(0, [[(file, 100, 1), (f"{data}/vanished", 0, 1)]], [(file, 0, 8), (file, 50, 2)])
    parts.write(1, [[(file, 200, 1)]], [(file, 4, 8)])
    parts.join()

    reads = RecordedReads(data / "t")
    header = [(file, 0, 12), (file, 50, 2)]
    assert reads.rows([1, 0]) == [[*header, (file, 200, 1)], [(file, 100, 1)]]
    assert reads.rows([0]) == [[*header, (file, 100, 1)]]
    assert reads.sample_rows([0]) == [[(file, 100, 1)]]


@pytest.mark.parametrize("problem", ["damaged", "truncated", "newer-version", "replaced", "not-a-table"])
def test_a_refused_table_gives_one_warning_and_no_ranges(data, problem):
    table = data / "t"
    reads = save(table, rows_below(data))
    whole = table.read_bytes()
    contents = {"damaged": whole[:-300] + bytes(8) + whole[-292:], "truncated": whole[:-1], "newer-version": NEWER}
    table.write_bytes(contents.get(problem, b"some text"))
    if problem == "replaced":
        save(table, rows_below(data, seed=1))

    with pytest.raises(TableError) as raised:
        reads.sample_rows(SAMPLES)
    assert pickle.loads(pickle.dumps(raised.value)).problem == problem
    with pytest.warns(RuntimeWarning, match=str(table)) as warned:
        assert reads.rows(SAMPLES) == reads.rows(SAMPLES) == [[]] * 100
    assert len(warned) == 1


def test_a_file_of_another_size_is_reported_and_left_out(data):
    rows = rows_below(data)
    reads = save(data / "t", rows)
    changed = f"{data}/a/1.h5"
    os.truncate(changed, 3)
    assert reads.changed_files(SAMPLES) == [changed]
    with pytest.warns(RuntimeWarning, match=f"stale, because {changed}"):
        assert reads.rows(SAMPLES) == [[each for each in row if each[0] != changed] for row in rows]


def test_a_join_removes_only_the_damaged_part_and_no_foreign_file(data):
    parts = write_parts(data / "t", rows_below(data))
    (data / "t.parts/notes").touch()
    os.truncate(next(data.glob("t.parts/*.1")), 300)
    with pytest.raises(TableError):
        parts.join()
    assert parts.missing() == [1]
    assert not parts.is_joined()

    write_parts(data / "t", rows_below(data), [1]).join()
    assert os.listdir(data / "t.parts") == ["notes"]


@pytest.mark.parametrize(("script", "reason"), [("exec sleep 60", "within"), ("echo unrecognized subcommand >&2", "too old")])
def test_a_program_that_fails_gives_a_warning(data, monkeypatch, script, reason):
    reads = save(data / "t", rows_below(data))
    (data / "program").write_text(f"#!/bin/sh\n{script}\n")
    (data / "program").chmod(0o755)
    monkeypatch.setenv("TORCHFS_BIN", str(data / "program"))
    if reason == "within":
        monkeypatch.setattr("torchfs._reads.table_io.timeout_seconds", lambda: 0.1)
    with pytest.warns(RuntimeWarning, match=reason):
        assert reads.rows([1]) == [[]]


def test_a_table_of_format_1_is_read():
    reads = RecordedReads(Path(__file__).parents[2] / "tests/corpus/read_table/format-1")
    assert reads.label == "fixture"
    assert reads.sample_rows([0, 37]) == [[], [("/data/2.h5", 37 << 30, 1)]]


@pytest.mark.parametrize("writer", ["mount", "url"])
def test_concurrent_joins_give_one_table_for_mounts_and_urls(cluster, agent, tmp_path, writer):
    name = f"read-table-by-{writer}"
    cluster.put(make_data(tmp_path / name))
    with cluster.mount() as point:
        roots = {"mount": f"{point}/{name}", "url": f"torchfs:///{name}"}
        with pytest.raises(FileNotFoundError):
            RecordedReads(f"{roots[writer]}/t")
        rows = rows_below(roots[writer])
        parts = write_parts(f"{roots[writer]}/t", rows)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(TableParts.join, [parts] * 4))
        # A slow rank.
        parts.write(0, rows[::3])

        assert sorted(cluster.run("ls", f"/{name}").replace("/", "").split()) == ["a", "b", "t"]
        for root in roots.values():
            assert RecordedReads(f"{root}/t").rows(SAMPLES) == rows_below(root)
