"""A save to any form of a URL reaches the cluster or raises, and PyTorch's readers take each form."""

import os
from pathlib import Path

import fsspec
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import format_utils
from urls import new_directory

import torchfs
from torchfs.checkpoint import CheckpointReader, CheckpointWriter, FsspecReader, FsspecWriter

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
STATE = {"weight": torch.arange(4.0)}


@pytest.fixture(params=[str, Path, os.path.normpath])
def url(request, agent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield request.param(f"torchfs://{new_directory(fsspec.filesystem('torchfs'))}")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def loaded(**options):
    state = {"weight": torch.zeros(4)}
    dcp.load(state, **options)
    return state["weight"].tolist()


def test_writers_and_readers_take_each_form(url):
    writers = [{"checkpoint_id": url}, {"checkpoint_id": url, "storage_writer": CheckpointWriter("other")}]
    writers += [{"storage_writer": CheckpointWriter(url)}, {"storage_writer": FsspecWriter(url, sync_files=False)}]
    for step, options in enumerate(writers, 1):
        dcp.save({"weight": torch.full([4], step)}, **options)
        assert loaded(checkpoint_id=url) == [step] * 4
    for reader in CheckpointReader, FsspecReader, dcp.FileSystemReader:
        assert loaded(storage_reader=reader(url)) == [len(writers)] * 4


def test_a_load_by_checkpoint_id_gets_our_reader_only_for_a_url(url, tmp_path_factory, monkeypatch):
    readers, read_data = [], CheckpointReader.read_data
    monkeypatch.setattr(CheckpointReader, "read_data", lambda self, *args: readers.append(self) or read_data(self, *args))
    local = tmp_path_factory.mktemp("local")
    for path in url, local:
        dcp.save(STATE, checkpoint_id=path)
    assert loaded(checkpoint_id=local) == loaded(checkpoint_id=url, storage_reader=FsspecReader(url)) == [0, 1, 2, 3]
    assert not readers
    assert loaded(checkpoint_id=url) == [0, 1, 2, 3]
    torch.testing.assert_close(dcp.state_dict_loader._load_state_dict_from_keys(checkpoint_id=url), STATE)
    assert len(readers) == 2


def test_local_writers_refuse_each_form(url):
    from lightning.fabric.plugins import TorchCheckpointIO

    os.makedirs(url)
    for writer in dcp.FileSystemWriter(url), dcp.HuggingFaceStorageWriter(url), CheckpointWriter(os.path.abspath(url)):
        with pytest.raises(dcp.CheckpointException, match="torchfs: .* local"):
            dcp.save(STATE, storage_writer=writer)
    for save in torch.save, safetensors.torch.save_file, TorchCheckpointIO().save_checkpoint:
        os.makedirs(url, exist_ok=True)
        with pytest.raises(ValueError, match="torchfs: .* local"):
            save(STATE, Path(url, "model"))


def test_a_checkpoint_is_converted(url):
    dcp.save(STATE, checkpoint_id=url)
    format_utils.dcp_to_torch_save(url, Path(url, "model.pt"))
    with pytest.raises((FileNotFoundError, dcp.CheckpointException)):
        format_utils.dcp_to_torch_save(Path(url, "missing"), Path(url, "model.pt"))
    with fsspec.filesystem("torchfs").open(f"{url}/model.pt") as file:
        torch.testing.assert_close(torch.load(file), STATE)


def test_the_reader_of_hugging_face_gets_the_present_files(url):
    reader = dcp.HuggingFaceStorageReader(url)
    for step in 1.0, 2.0:
        torchfs.safetensors.save_file({"weight": torch.full([4], step)}, Path(url, "model.safetensors"))
        assert loaded(storage_reader=reader) == [step] * 4
