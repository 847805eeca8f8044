"""Records of lines, Parquet and Megatron's files: from a local disk, by URL, and from the index of a snapshot."""

import gzip
import json
import pickle
import random
import struct
from pathlib import Path

import fsspec
import numpy
import pytest
from torch.utils.data import DataLoader
from urls import counted, new_directory

# isort: split
import datasets
import pyarrow
import pyarrow.parquet

import torchfs
from torchfs._client.indexes import FrozenDirectory
from torchfs._datasets import line_records, line_scan

VECTORS = json.loads((Path(__file__).parents[2] / "torchfs-core/src/snapshot_index/line_vectors.json").read_text())
ROWS = [{"id": number, "text": f"\u00e4\u2028 {number}\n" * (number % 5)} for number in range(60)]
DOCUMENTS = [[[1, 2], [3]], [], [[60000]], [[], [4, 5, 6]]]


def megatron_files():
    sequences = [each for document in DOCUMENTS for each in document]
    lengths, firsts = numpy.array(list(map(len, sequences)), "<i4"), numpy.cumsum([0, *map(len, DOCUMENTS)])
    header = struct.pack("<9sQBQQ", b"MMIDIDX", 1, 8, len(lengths), len(firsts))
    index = header + b"".join(each.tobytes() for each in (lengths, 2 * (lengths.cumsum() - lengths), firsts))
    return index, numpy.concatenate(sequences).astype("<u2").tobytes()


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    root, lines = tmp_path_factory.mktemp("text"), [json.dumps(row, ensure_ascii=False).encode() for row in ROWS]
    index, tokens = megatron_files()
    files = {
        "clean.jsonl": b"\n".join([*lines, b""]),
        "saved/0.jsonl": b"\xef\xbb\xbf" + b"\r\n \r\n".join(lines[:25]),
        "saved/0.jsonl.gz": b"",
        "saved/1.jsonl": b"",
        "saved/more/2.NDJSON": b"\n\n".join([b"", *lines[25:], b""]),
        "saved/.ipynb_checkpoints/0.jsonl": lines[0],
        "_temporary/0.parquet": b"",
        "bad.jsonl": b'1\n\n{"cut\n"\xff"',
        "packed/0.jsonl": b"1",
        "packed/1.jsonl.gz": gzip.compress(b"2"),
        "renamed.jsonl": gzip.compress(b"2"),
        "wide.jsonl": "1".encode("utf-16"),
        "tokens/a.idx": index,
        "tokens/a.bin": tokens,
    }
    for name, content in files.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_bytes(content)
    rows = [{"id": it["id"], "image": random.Random(it["id"]).randbytes(9000), "meta": it, "tags": [1, 2]} for it in ROWS]
    table = pyarrow.Table.from_pylist(rows)
    with pyarrow.parquet.ParquetWriter(root / "rows.parquet", table.schema) as writer:
        writer.write_table(table.slice(0, 0))
        writer.write_table(table, row_group_size=7)
    return root


@pytest.fixture(scope="module")
def url(agent, nodes, local):
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/text"
    nodes.run("put", "-r", str(local), path)
    nodes.run("snapshot", path, "v1", "--index")
    return f"torchfs://{path}"


@pytest.fixture(params=["local", "url", "url@v1"])
def root(request):
    name, *label = request.param.partition("@")
    return "".join([str(request.getfixturevalue(name)), *label])


def samples(records):
    return torchfs.record_dataset(pickle.loads(pickle.dumps(records))).__getitems__(range(len(records)))


@pytest.mark.parametrize("size", [1, 2, 100])
def test_the_scan_gives_the_vectors_of_the_library(size):
    for text, expected in VECTORS:
        content = text.encode()
        found = line_scan.scan_lines("", (content[at : at + size] for at in range(0, len(content), size)))
        assert [[number, content[at : at + length].decode()] for at, length, number in zip(*found)] == expected


def test_lines_as_people_save_them_are_those_of_datasets(root, local, tmp_path, monkeypatch):
    expected = datasets.Dataset.from_json(str(local / "clean.jsonl"), cache_dir=str(tmp_path)).to_list()
    if "@" in root:
        monkeypatch.setattr(line_records, "scan_lines", None)
    assert samples(torchfs.jsonl_records([f"{root}/saved", f"{root}/cl*.jsonl"])) == 2 * expected
    assert samples(torchfs.line_records(f"{root}/saved")) == (local / "clean.jsonl").read_text().split("\n")[:-1]


def test_two_stars_match_any_number_of_directories(root):
    assert samples(torchfs.jsonl_records(f"{root}/saved/**")) == ROWS
    assert samples(torchfs.jsonl_records(f"{root}/**/2.*")) == samples(torchfs.jsonl_records(f"{root}/**/more/**/*")) == ROWS[25:]


def test_a_source_without_files_is_named_and_can_be_left_out_of_an_order(url):
    files = torchfs.file_dataset(f"{url}/tokens")
    loader = DataLoader(torchfs.concat_dataset([files, datasets.Dataset.from_list(ROWS)]), None)
    with pytest.warns(RuntimeWarning, match="source 1, a Dataset"):
        torchfs.announce(loader)
    assert len(list(torchfs.announce(loader, paths=lambda index: list(files.paths[index : index + 1])))) == 62


def test_bad_text_is_named(root):
    dataset = torchfs.record_dataset(torchfs.jsonl_records(f"{root}/bad.jsonl"))
    assert dataset[0] == 1
    for index, text in (1, "line 3 of .*/bad.jsonl is no JSON"), (-1, "line 4 of .*/bad.jsonl is no UTF-8"):
        with pytest.raises(ValueError, match=text):
            dataset[index]
    refused = {"packed": "1.jsonl.gz .* unpack .*packed", "renamed.jsonl": "gzip", "wide.jsonl": "UTF-16"}
    refused["rows.parquet"] = "Parquet"
    for name, text in refused.items():
        with pytest.raises(ValueError, match=text):
            torchfs.jsonl_records(f"{root}/{name}")
    with pytest.raises(ValueError, match='is text.*dtype="uint8"'):
        torchfs.token_records(f"{root}/clean.jsonl", 4, "uint16")
    assert samples(torchfs.token_records(f"{root}/clean.jsonl", 4, "uint8"))[0].tobytes() == b'{"id'


def test_a_long_scan_shows_its_progress(local, monkeypatch, capsys):
    monkeypatch.setattr(line_scan, "time", type("Clock", (), {"monotonic": iter(range(0, 999, 20)).__next__}))
    torchfs.jsonl_records(local / "saved")
    assert [" 100% of " in line for line in capsys.readouterr().err.splitlines()] == [False, True]


@pytest.mark.parametrize("columns", [None, ["tags", "id"], ["meta.text"]])
def test_row_groups_are_those_of_pyarrow(root, local, columns):
    with pyarrow.parquet.ParquetFile(local / "rows.parquet") as file:
        expected = [file.read_row_group(group, columns) for group in range(file.num_row_groups)]
    assert samples(torchfs.parquet_records(root, columns)) == expected


def test_only_chosen_columns_are_fetched_and_announced(agent, url, local):
    dataset = torchfs.concat_dataset([torchfs.jsonl_records(f"{url}@v1/saved"), torchfs.parquet_records(url, ["id", "tags"])])
    with counted(agent) as counts:
        assert sum(map(len, torchfs.announce(DataLoader(dataset, 8, shuffle=True, collate_fn=list), name="columns"))) == 70
    assert counts["bytes_read"] < 9000 + pyarrow.parquet.read_metadata(local / "rows.parquet").serialized_size
    row = next(row for row in torchfs.stats(url)["epochs"] if str(row["name"]).startswith("columns "))
    assert row["opens"] == row["entries"] == 60 + 3 * 10


def test_bad_parquet_is_named(local, tmp_path):
    with pytest.raises(ValueError, match="no column 'txt', only id, image, meta, tags"):
        torchfs.parquet_records(local, "txt")
    whole = (local / "rows.parquet").read_bytes()
    damaged = {b"": "no footer", whole[:-9]: "truncated", whole[:-900] + b"\xff" * 892 + whole[-8:]: "the footer of"}
    for content, text in {**damaged, b"\xff" * 999 + whole[999:]: "row group . of"}.items():
        (tmp_path / "a.parquet").write_bytes(content)
        with pytest.raises(ValueError, match=text):
            samples(torchfs.parquet_records(tmp_path))


@pytest.mark.parametrize("name", ["", "/a", "/a.bin", "/a.idx", "/*"])
def test_a_document_has_the_tokens_of_its_sequences(root, name):
    found = samples(torchfs.megatron_records(f"{root}/tokens{name}"))
    assert [each.tolist() for each in found] == [[1, 2, 3], [], [60000], [4, 5, 6]]


def test_a_damaged_index_of_megatron_is_refused(tmp_path):
    index, tokens = megatron_files()
    flipped = [index[:at] + bytes([index[at] ^ 0x80]) + index[at + 1 :] for at in range(len(index))]
    for pair in [(index, tokens[:-2]), *((each, tokens) for each in [*flipped, *(index[:at] for at in range(len(index)))])]:
        for name, content in zip(("a.idx", "a.bin"), pair):
            (tmp_path / name).write_bytes(content)
        with pytest.raises(ValueError, match=str(tmp_path)):
            torchfs.megatron_records(tmp_path)


def test_json_files_with_an_object_a_line_are_taken_if_no_others_are(agent, nodes, tmp_path):
    shards = [[{"text": "long " * 300_000}, {"text": "b"}], [{"text": "c"}, {"text": "d"}], [{"text": "alone"}]]
    files = {f"en/c4-train.{number}.json": "".join(json.dumps(it) + "\n" for it in shard) for number, shard in enumerate(shards)}
    files |= {"en/info.json": '{"version": 1}\n', "en/config.json": '{\n"a": 1\n}', "other/0.jsonl": '{"text": "e"}'}
    files |= {"arrays/0.json": "[1]\n[2]\n", "both/0.jsonl": "1", "both/1.json": "{}\n{}\n"}
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/corpora"
    nodes.run("put", "-r", str(tmp_path), path)
    nodes.run("snapshot", path, "v1", "--index")

    for root in tmp_path, f"torchfs://{path}", f"torchfs://{path}@v1":
        records = torchfs.jsonl_records([f"{root}/en", f"{root}/other"])
        assert samples(records) == [*sum(shards, []), {"text": "e"}]
        assert records._is_indexed == ("@" in str(root))
        with pytest.raises(ValueError, match="leave out files such as .*1.json"):
            torchfs.jsonl_records(f"{root}/both")
        with pytest.raises(FileNotFoundError, match='one object each.* such as suffixes=".json": '):
            torchfs.jsonl_records(f"{root}/arrays")
        with pytest.raises(FileNotFoundError):
            torchfs.jsonl_records(f"{root}/en", suffixes=".jsonl")


def test_directories_of_splits_are_refused_also_on_an_index(agent, nodes, monkeypatch, tmp_path):
    for name in ("train/train/0.png", "train/test tube/0.png", "train.png", "val/train/0.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True, parents=True)
        (tmp_path / name).touch()
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/splits"
    nodes.run("put", "-r", str(tmp_path), path)
    nodes.run("snapshot", path, "v1", "--index")
    monkeypatch.setattr(FrozenDirectory, "select_large", FrozenDirectory.select)
    for root in tmp_path, f"torchfs://{path}@v1":
        assert len(torchfs.file_dataset(f"{root}/train")) == len(torchfs.ImageFolder(f"{root}/train")) == 2
        assert torchfs.ImageFolder(root).classes == ["train", "val"]
        with pytest.raises(ValueError, match="several splits, such as val beside train"):
            torchfs.file_dataset(root)


@pytest.mark.parametrize("log", ["_delta_log/01.json", "metadata/v2.metadata.json", ".hoodie/hoodie.properties"])
def test_the_directory_of_a_table_format_is_refused(log, tmp_path):
    file = tmp_path / "data/lang=en/0.parquet"
    for path in file, tmp_path / log:
        path.parent.mkdir(parents=True)
        path.write_text("{}")
    pyarrow.parquet.write_table(pyarrow.table({"id": [1]}), file)
    for directory in list(file.parents)[:3]:
        with pytest.raises(ValueError, match="replaced or deleted") as raised:
            torchfs.parquet_records(directory)
        # A pattern would also match the checkpoints of the log.
        assert "*" not in str(raised.value) and len(torchfs.parquet_records([file])) == 1
