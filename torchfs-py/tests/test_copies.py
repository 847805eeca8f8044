"""`copy` of fsspec shares the stored bytes of its source."""

import json
import random

import fsspec
import pytest
from urls import counted, new_directory

FILES = {"large": random.Random(2).randbytes(5 << 20), "empty": b"", **{f"d/{number}": b"x" * number for number in range(1, 200)}}


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def top(fs):
    top = new_directory(fs)
    fs.pipe({f"{top}/source/{name}": content for name, content in FILES.items()})
    fs.mkdir(f"{top}/source/nothing")
    return top


def stored_bytes(nodes):
    return json.loads(nodes.run("status", "--json"))["stored_bytes"]


def assert_has_files(fs, directory):
    assert fs.cat(directory, recursive=True) == {f"{directory}/{name}": content for name, content in FILES.items()}
    assert fs.isdir(f"{directory}/nothing")


def test_a_copy_moves_no_data_and_outlives_its_source(agent, fs, top, nodes):
    stored = stored_bytes(nodes)
    with counted(agent) as counts:
        fs.copy(f"{top}/source", f"{top}/copy", recursive=True)
        fs.cp_file(f"{top}/source/large", f"{top}/new/large")
    assert counts["requests"] < 30 and counts["bytes_read"] == counts["bytes_written"] == 0
    # Files of other tests may be collected meanwhile.
    assert stored_bytes(nodes) <= stored
    nodes.run("rm", "-r", "--now", f"{top}/source")
    assert_has_files(fs, f"{top}/copy")
    assert fs.cat(f"{top}/new/large") == FILES["large"]


def test_a_transaction_shares_the_version_of_its_call(agent, fs, top, nodes):
    stored = stored_bytes(nodes)
    with counted(agent) as counts, fs.transaction:
        fs.copy(f"{top}/source", f"{top}/copy", recursive=True)
        assert not fs.exists(f"{top}/copy/large")
    assert counts["bytes_read"] == counts["bytes_written"] == 0 and stored_bytes(nodes) <= stored
    assert_has_files(fs, f"{top}/copy")

    nodes.run("policy", "set", top, "--keep-deleted", "0")
    fs.pipe(f"{top}/model", b"old")
    with fs.transaction:
        fs.copy(f"{top}/model", f"{top}/backup")
        nodes.run("put", __file__, f"{top}/model")
    assert fs.cat(f"{top}/backup") == b"old"


def test_a_missing_source_fails_by_itself(fs, top):
    sources, targets = [f"{top}/missing", f"{top}/source/d/1"], [f"{top}/a", f"{top}/b"]
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.copy(sources, targets)
    fs.copy(sources, targets, on_error="ignore")
    assert not fs.exists(f"{top}/a") and fs.cat(f"{top}/b") == b"x"
