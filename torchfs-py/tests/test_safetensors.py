"""safetensors by URL, beside the real library."""

import json
from pathlib import Path

import fsspec
import pytest
import safetensors.torch as library
import torch
from urls import counted, new_directory

from torchfs import safetensors as ours
from torchfs._url_files import pinned_memory
from torchfs._url_files.safetensors_header import TYPES

CUBE = torch.arange(7 * 50 * 30.0).reshape(7, 50, 30)


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def url(fs, monkeypatch):
    monkeypatch.setattr(pinned_memory, "BUFFER_BYTES", 4096)
    return f"torchfs://{new_directory(fs)}/new/model.safetensors"


def tied(dtype=torch.float32):
    model = torch.nn.Sequential(torch.nn.Embedding(90, 40), torch.nn.Linear(40, 90), torch.nn.Conv2d(8, 20, 3))
    model.to(dtype, memory_format=torch.channels_last)[1].weight = model[0].weight
    return model


def test_files_have_the_bytes_of_the_library_for_each_type(fs, url):
    tensors = {code: (torch.arange(48, dtype=torch.uint8) % 2).reshape(3, 16).view(dtype) for code, dtype in TYPES.items()}
    tensors |= {"empty": torch.zeros(3, 0), 'sca"lär\n': torch.tensor(2.5), "large": torch.arange(600_000)}
    for given, metadata in ((tensors, {"format": "pt"}), ({}, None)):
        ours.save_file(given, url, metadata)
        assert fs.cat(url) == library.save(given, metadata) == library.save(ours.load_file(Path(url)), metadata)
        assert ours.load_metadata(url) == (metadata or {})


def test_views_and_shared_tensors_are_stored_with_their_values(fs, url):
    views = [CUBE, CUBE.permute(2, 0, 1), CUBE[None, 1:, ::2], CUBE[0, 0].expand(99, 30)]
    views += [(CUBE * 1j).conj(), torch.nn.Parameter(CUBE)]
    ours.save_file({str(number): view for number, view in enumerate(views)}, url)
    loaded = library.load(fs.cat(url))
    assert all(torch.equal(loaded[str(number)], view) for number, view in enumerate(views))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_model_with_tied_weights_loads_in_place(fs, url, tmp_path, dtype):
    source, target = tied(), tied(dtype)
    ours.save_model(source, url)
    ours.save_model(source.to(memory_format=torch.contiguous_format), str(tmp_path / "by the library"))
    assert fs.cat(url) == (tmp_path / "by the library").read_bytes()
    assert ours.load_model(target, url) == (set(), [])
    assert all(torch.equal(a.to(dtype), b) for a, b in zip(source.parameters(), target.parameters()))
    target[0].weight.untyped_storage().resize_(0)
    with pytest.raises((ValueError, RuntimeError), match="storage"):
        ours.load_model(target, url)


def test_a_model_that_does_not_fit_is_named(url):
    ours.save_file({"weight": torch.ones(2, 2), "other": CUBE}, url)
    assert ours.load_model(torch.nn.Linear(2, 2), url, strict=False) == ({"bias"}, ["other"])
    with pytest.raises(RuntimeError, match=r"missing keys: \['bias'\]; unexpected keys: \['other'\]"):
        ours.load_model(torch.nn.Linear(2, 2), url)
    with pytest.raises(RuntimeError, match="size mismatch for weight"):
        ours.load_model(torch.nn.Linear(1, 4), url)


def test_a_load_is_one_plan_and_fills_no_cache(agent, url, no_collection):
    ours.save_file({str(number): CUBE for number in range(120)}, url)
    before = agent.stats()["cache"]["unkept_bytes"]
    with counted(agent) as counts:
        assert torch.equal(ours.load_file(url)["77"], CUBE)
    assert counts["requests"] < 10 and agent.stats()["cache"]["unkept_bytes"] - before >= counts["bytes_read"] > 120 * CUBE.nbytes


def test_a_refused_save_leaves_the_old_file(url):
    ours.save_file({"a": CUBE}, url)
    for value in (7, CUBE.to("meta"), CUBE.to_sparse(), CUBE.to(torch.complex128)):
        with pytest.raises((TypeError, ValueError), match="'b'"):
            ours.save_file({"a": -CUBE, "b": value}, url)
    with pytest.raises(TypeError, match="metadata"):
        ours.save_file({}, url, {"step": 7})
    assert torch.equal(ours.load_file(url)["a"], CUBE)


def with_header(text):
    return len(text).to_bytes(8, "little") + text + bytes(8)


def with_entry(**changes):
    return with_header(json.dumps({"w": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8], **changes}}).encode())


def test_a_damaged_file_is_named_with_its_fault(fs, url):
    for content, cause in (
        (b"", "has 0 bytes"),
        (b"\xff" * 99, "announces a header"),
        (b"PK\3\4\0\0\10\10", "torch.save"),
        (b"version https://", "Git LFS"),
        (with_header(b"\xff{}"), "no JSON"),
        (with_header(b"[" * 100_000), "no JSON"),
        (with_header(b"[]"), "no object"),
        (with_header(b'{"__metadata__": {"a": 1}}'), "metadata"),
        (with_header(b'{"w": 1}'), "'w' needs"),
        (with_entry()[:-1], "header describes"),
        (with_entry() + b"x", "header describes"),
        (with_entry(dtype=["F32"]), "dtype"),
        (with_entry(shape=[-1, -2]), "whole numbers"),
        (with_entry(shape=[3]), "does not fit"),
        (with_entry(shape=[0, 2**70], data_offsets=[0, 0]), "does not fit"),
        (with_entry(shape=[1], data_offsets=[4, 8]), "begins at byte 4"),
    ):
        fs.pipe(url, content)
        with pytest.raises(ValueError, match=f"{url} is no valid safetensors file: .*{cause}"):
            ours.load_file(url)
