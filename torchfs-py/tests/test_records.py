"""Datasets of records against numpy, tarfile and webdataset, on a local disk and by URL."""

import gzip
import io
import pickle
import random
import tarfile

import numpy
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader
from webdataset.tariterators import group_by_keys, tar_file_expander

import torchfs

NOISE = numpy.random.default_rng(1)
TOKENS = [NOISE.integers(0, 50_000, count, "uint16") for count in (1000, 3, 0, 64)]
ARRAYS = {
    "images": NOISE.integers(0, 256, (9, 4, 3), "uint8"),
    "labels": numpy.arange(7),
    "no-rows": numpy.zeros((0, 3)),
    "no-columns": numpy.zeros((2, 0)),
    "swapped": NOISE.random((5, 2)).astype(">f4"),
    "fields": numpy.array([(row, *range(30)) for row in range(3)], [("标", "u1"), *((f"f{n}", "<i2") for n in range(30))]),
}
MEMBERS = {"a/1.jpg": 700, "a/1.cls": 1, f"{'long' * 40}/2.seg.PNG": 512, "ü.txt": 0, "plain": 5, "4.bin": 100_000, "4.cls": 2}
APPLE_DOUBLE = b"\0\5\x16\7\0\2\0\0Mac OS X        ".ljust(4096, b"\0")
FORMATS = {"gnu": tarfile.GNU_FORMAT, "pax": tarfile.PAX_FORMAT}


def write_tar(path, members, links=(), **options):
    with tarfile.open(path, **{"mode": "w", **options}) as archive:
        for name, size in members.items():
            member = tarfile.TarInfo(name)
            member.size = size
            archive.addfile(member, io.BytesIO(random.Random(name).randbytes(size)))
        for name, kind in links:
            member = tarfile.TarInfo(name)
            member.type, member.linkname = kind, "a/1.jpg"
            archive.addfile(member)


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    root = tmp_path_factory.mktemp("local") / "records"
    for name in ("tokens", "arrays", "tars", "bad"):
        (root / name).mkdir(parents=True)
    for number, tokens in enumerate(TOKENS):
        tokens.tofile(root / f"tokens/{number}.bin")
    numpy.save(root / "tokens/4.npy", TOKENS[0])
    (root / "tokens/README").write_text("odd")
    for name, array in ARRAYS.items():
        with open(root / f"arrays/{name}.npy", "wb") as file:
            numpy.lib.format.write_array(file, array, {"fields": (3, 0), "swapped": (2, 0)}.get(name))
    links = [("hard.jpg", tarfile.LNKTYPE), ("soft.jpg", tarfile.SYMTYPE), ("directory", tarfile.DIRTYPE)]
    for name, kind in FORMATS.items():
        write_tar(root / f"tars/{name}.tar", MEMBERS, links, format=kind)
    write_tar(root / "sparse-headers.tar", {f"{number}.bin": 200_000 for number in range(20)})
    write_tar(root / "bad/packed.tar", MEMBERS, mode="w:gz")
    whole = (root / "tars/gnu.tar").read_bytes()
    (root / "bad/cut.tar").write_bytes(whole[:50_000])
    (root / "bad/damaged.tar").write_bytes(whole[:1536] + b"x" * 512 + whole[2048:])
    numpy.save(root / "bad/columns.npy", numpy.asfortranarray(ARRAYS["images"]))
    numpy.save(root / "bad/objects.npy", numpy.array([None, 1]))
    numpy.save(root / "bad/scalar.npy", 1)
    (root / "bad/cut.npy").write_bytes((root / "arrays/images.npy").read_bytes()[:-1])
    (root / "bad/header.npy").write_bytes((root / "arrays/images.npy").read_bytes()[:30])
    (root / "bad/cut-between.tar").write_bytes(whole[:1536])
    write_tar(root / "bad/fields.tar", {"0.jpg": 1, "0.JPG": 2})
    numpy.savez(root / "bad/tokens.npz", TOKENS[0])
    (root / "bad/page.bin").write_text("<!DOCTYPE html>\n")
    torch.save(torch.arange(9), root / "bad/tokens.pt")
    torch.save(torch.arange(9), root / "bad/old.pt", _use_new_zipfile_serialization=False)
    (root / "bad/tokens.gz").write_bytes(gzip.compress(TOKENS[0].tobytes()))
    for name in ("tokens/._0.bin", "arrays/._labels.npy", "tars/._gnu.tar", "tokens/__MACOSX/0.bin"):
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_bytes(APPLE_DOUBLE)
    return root


@pytest.fixture(scope="module")
def url(nodes, agent, local):
    nodes.put(local)
    return "torchfs:///records"


@pytest.fixture(params=["url", "local"])
def root(request):
    return str(request.getfixturevalue(request.param))


def samples(records):
    """All samples, which are the same one by one, as a batch, and after pickling."""
    dataset = pickle.loads(pickle.dumps(torchfs.record_dataset(records)))
    found = dataset.__getitems__(range(len(dataset)))
    assert list(map(repr, found)) == list(map(repr, dataset)) and repr(found[-1]) == repr(dataset[-1])
    return found


def test_any_ranges_are_samples(root):
    content = TOKENS[0].tobytes()
    records = [(f"{root}/tokens/0.bin", offset, length) for offset, length in ((5, 10), (0, 2000), (2000, 0), (5, 10))]
    assert samples(iter(records)) == [content[offset : offset + length] for _, offset, length in records]
    dataset = torchfs.record_dataset(records, lambda content, index: (len(content), index))
    assert list(dataset.records) == records and dataset.records[1:3] == records[1:3]
    assert dataset.__getitems__([1, -1]) == [(2000, 1), (10, 3)]
    with pytest.raises(OSError, match="ends before the record of 2 bytes at offset 1999") as raised:
        torchfs.record_dataset([(f"{root}/tokens/0.bin", 1999, 2)])[0]
    assert raised.value.filename == f"{root}/tokens/0.bin"


@pytest.mark.parametrize("record", [("a", -1, 1), ("a", 0, -1), ("a", 0, 2**32), ("a", 0.5, 1), ("a", 1), "abc"])
def test_a_bad_record_is_named(record):
    with pytest.raises(ValueError, match="number 1 is"):
        torchfs.record_dataset([("a", 0, 1), record])


@pytest.mark.parametrize("length, stride", [(64, None), (65, 64), (3, 100)])
def test_tokens_are_those_of_numpy(length, stride, root):
    found = samples(torchfs.token_records(f"{root}/tokens", length, "uint16", stride=stride))
    windows = (each[start : start + length] for each in [*TOKENS, TOKENS[0]] for start in range(0, len(each), stride or length))
    assert [each.tolist() for each in found] == [each.tolist() for each in windows if len(each) == length]
    assert found[0].dtype == "uint16" and found[0].flags.writeable


def test_token_files_are_chosen_by_patterns_and_may_have_a_header(root):
    records = torchfs.token_records([f"{root}/tok*/[03].bin", f"{root}/tokens/4.npy"], 30, "uint16", header_bytes=8)
    assert records.files == [f"{root}/tokens/{name}" for name in ("0.bin", "3.bin", "4.npy")]
    assert records[33] == (f"{root}/tokens/3.bin", 8, 60) and records[35].offset == 128
    (batch, *_) = DataLoader(torchfs.record_dataset(records), 2)
    assert batch.tolist() == TOKENS[0][4:64].reshape(2, 30).tolist()


def test_an_index_of_a_billion_sequences_is_small(tmp_path):
    with open(tmp_path / "tokens.bin", "wb") as file:
        file.truncate(4 * 10**9)
    dataset = torchfs.record_dataset(torchfs.token_records(tmp_path, 2, "uint16"))
    assert len(dataset) == 10**9 and dataset[-1].tolist() == [0, 0] and len(pickle.dumps(dataset)) < 2000


def test_rows_are_those_of_numpy(root):
    expected = [row for name in sorted(ARRAYS) for row in ARRAYS[name]]
    found = samples(torchfs.npy_records(f"{root}/arrays"))
    assert [(type(row), row.dtype, row.shape, row.tobytes()) for row in found] == [
        (type(row), row.dtype, row.shape, row.tobytes()) for row in expected
    ]


@pytest.mark.parametrize("name", FORMATS)
def test_members_are_those_of_tarfile_and_samples_those_of_webdataset(name, root, local):
    with tarfile.open(local / f"tars/{name}.tar") as archive:
        expected = [(each.name, archive.extractfile(each).read()) for each in archive if each.isreg() or each.islnk()]
    records = torchfs.tar_records(f"{root}/tars/{name}.tar")
    assert list(zip(records.names, samples(records))) == expected
    assert torchfs.tar_records(f"{root}/tars", suffixes=".JPG").names == ["a/1.jpg", "hard.jpg"] * 2
    with open(local / f"tars/{name}.tar", "rb") as stream:
        grouped = list(group_by_keys(tar_file_expander([{"url": "", "stream": stream}])))
    records = torchfs.webdataset_records(f"{root}/tars/{name}.tar")
    assert samples(records) == [{key: value for key, value in each.items() if key != "__url__"} for each in grouped]
    assert records.names == [each["__key__"] for each in grouped]


@pytest.mark.parametrize("protocol", range(6))
def test_a_pickle_of_any_protocol_is_not_taken_for_tokens(protocol, tmp_path):
    path, tokens = tmp_path / "tokens.bin", TOKENS[0]
    for value in [tokens, tokens.tolist(), {"ids": tokens}, [tokens], (tokens, tokens)][: {0: 2, 1: 1}.get(protocol)]:
        path.write_bytes(pickle.dumps(value, protocol))
        with pytest.raises(ValueError, match="is a pickle"):
            torchfs.token_records(path, 2, "uint8")
    # The first token has the bytes with which such a pickle begins.
    path.write_bytes(bytes([0x80, protocol]) + b"c\1" + tokens.tobytes())
    assert len(torchfs.token_records(path, 2, "uint16")) == 501


def test_a_header_of_python_2_is_read(tmp_path):
    rows = numpy.zeros((6, 4), [("f1L", "u1")])
    header = "{'descr': [('f1L', '|u1')], 'fortran_order': False, 'shape': (6L, 4L), }".ljust(117).encode() + b"\n"
    (tmp_path / "old.npy").write_bytes(b"\x93NUMPY\1\0\x76\0" + header + rows.tobytes())
    assert [(row.dtype, row.shape) for row in samples(torchfs.npy_records(tmp_path))] == [(rows.dtype, (4,))] * 6


def test_folders_from_macos_have_the_samples_of_clean_ones(nodes, agent, tmp_path):
    root = tmp_path / "from-macos"
    for name in ("cat/._0.png", "cat/.DS_Store", "__MACOSX/cat/._0.png"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(APPLE_DOUBLE)
    Image.new("RGB", (2, 2)).save(root / "cat/0.png")
    nodes.put(root)
    for folder in (root, "torchfs:///from-macos"):
        assert torchfs.ImageFolder(folder).samples == [(f"{folder}/cat/0.png", 0)]
        assert torchfs.file_dataset(folder).paths == [f"{folder}/cat/0.png"]


def test_the_index_of_large_members_reads_only_their_headers(agent, url):
    before = agent.stats()["traffic"]["received_bytes"]
    assert len(torchfs.tar_records(f"{url}/sparse-headers.tar")) == 20
    assert 0 < agent.stats()["traffic"]["received_bytes"] - before < 20 * 16384


@pytest.mark.parametrize("make, name, reason", [
    (torchfs.tar_records, "bad/packed.tar", "compressed"),
    (torchfs.tar_records, "bad/cut.tar", "unexpected end"),
    (torchfs.tar_records, "bad/damaged.tar", "damaged header at offset 1536"),
    (torchfs.tar_records, "bad/cut-between.tar", "truncated"),
    (torchfs.tar_records, "bad/tokens.npz", "zip archive"),
    (torchfs.webdataset_records, "bad/fields.tar", "0.jpg and 0.JPG are the same field"),
    (torchfs.npy_records, "bad/tokens.npz", "zip archive"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "bad/tokens.npz", "numpy.savez"),
    (lambda path: torchfs.token_records(path, 2, "uint16"), "bad/page.bin", "a web page"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "bad/tokens.pt", "torch.save"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "bad/old.pt", "pickle"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "bad/tokens.gz", "gzip"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "tars/gnu.tar", "tar archive"),
    (lambda path: torchfs.token_records(path, 2, "uint8"), "tokens/._0.bin", "macOS"),
    (torchfs.npy_records, "bad/columns.npy", "Fortran"),
    (torchfs.npy_records, "bad/objects.npy", "pickled"),
    (torchfs.npy_records, "bad/scalar.npy", "no rows"),
    (torchfs.npy_records, "bad/cut.npy", "needs 236"),
    (torchfs.npy_records, "bad/header.npy", "damaged"),
    (torchfs.npy_records, "tokens/0.bin", "not in the format"),
    (torchfs.npy_records, "tars", "no file in the directory"),
    (torchfs.npy_records, "*/*.npx", "no file matches"),
    (torchfs.npy_records, "absent.npy", "Errno 2"),
    (lambda path: torchfs.token_records(path, 2), "tokens/0.bin", "dtype="),
    (lambda path: torchfs.token_records(path, 2, "uint32"), "tokens/1.bin", "whole tokens"),
    (lambda path: torchfs.token_records(path, 2, "uint32"), "tokens/4.npy", "holds uint16"),
])
def test_a_file_that_cannot_be_indexed_is_named(make, name, reason, root):
    with pytest.raises((ValueError, FileNotFoundError), match=reason) as raised:
        make(f"{root}/{name}")
    assert f"{root}/{name}" in str(raised.value)


def test_records_on_a_local_disk_are_read_with_a_warning(local):
    loader = DataLoader(torchfs.record_dataset(torchfs.npy_records(local / "arrays/labels.npy")), 7)
    with pytest.warns(RuntimeWarning, match="only from files with torchfs:// URLs"):
        torchfs.announce(loader)
    assert [batch.tolist() for batch in loader] == [list(range(7))]
