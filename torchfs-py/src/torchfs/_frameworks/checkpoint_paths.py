"""Adapts the checkpoints of PyTorch and safetensors: a save to a URL reaches the cluster or raises. Other paths are unaffected.

Each function takes the module that `adapters` names.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from torchfs._client.libraries import URL_CHECKPOINTS
from torchfs._client.urls import as_url
from torchfs._frameworks.stray_files import refuse_local_save, refuse_mangled
from torchfs._url_files.downloads import download


def _around(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replaces a function of a module or class. The decorated one gets the original as its first argument."""

    def replace(replacement: Callable[..., Any]) -> None:
        original = getattr(owner, name)
        setattr(owner, name, wraps(original)(lambda *args, **kwargs: replacement(original, *args, **kwargs)))

    return replace


@URL_CHECKPOINTS.adapter
def adapt_torch_save(module: ModuleType) -> None:
    """After `os.makedirs(url)`, `torch.save` would succeed."""

    @_around(module, "_check_save_filelike")
    def check(original: Any, f: Any) -> Any:
        refuse_local_save("torch.save", f, 'Pass it a file from `fsspec.open(url, "wb")`')
        return original(f)


@URL_CHECKPOINTS.adapter
def adapt_safetensors(module: ModuleType) -> None:
    """`save_pretrained` and Accelerate write their weights through it."""

    @_around(module, "serialize_file")
    def serialize(original: Any, tensor_dict: Any, filename: Any, *args: Any, **kwargs: Any) -> Any:
        refuse_local_save("safetensors", filename, "Pass the URL to torchfs.safetensors")
        return original(tensor_dict, filename, *args, **kwargs)


@URL_CHECKPOINTS.adapter
def adapt_default_writer(module: ModuleType) -> None:
    """PyTorch's writer for `checkpoint_id=url` overwrites the files of an older checkpoint, and removes them after an error."""

    @_around(module, "_storage_setup")
    def choose(original: Any, storage: Any, checkpoint_id: Any, *args: Any, **kwargs: Any) -> Any:
        if storage is None and (url := as_url(checkpoint_id)):
            from torchfs.checkpoint import CheckpointWriter

            storage = CheckpointWriter(url)
        return original(storage, checkpoint_id, *args, **kwargs)


@URL_CHECKPOINTS.adapter
def adapt_default_reader(module: ModuleType) -> None:
    """PyTorch's reader for `checkpoint_id=url` reads whole stored tensors, one at a time, and copies each."""

    @_around(module, "_storage_setup")
    def choose(original: Any, storage: Any, checkpoint_id: Any, *args: Any, **kwargs: Any) -> Any:
        if storage is None and (url := as_url(checkpoint_id)):
            from torchfs.checkpoint import CheckpointReader

            storage = CheckpointReader(url)
        return original(storage, checkpoint_id, *args, **kwargs)


@URL_CHECKPOINTS.adapter
def adapt_local_storage(module: ModuleType) -> None:
    """Its writers refuse a URL when a save begins, because those for fsspec share their constructor. Its reader takes one."""

    @_around(module.FileSystem, "mkdir")
    def mkdir(original: Any, files: Any, path: Any) -> Any:
        refuse_local_save("this storage writer", path, "Pass the URL to torchfs.checkpoint.CheckpointWriter")
        return original(files, path)

    @_around(module.FileSystemReader, "read_metadata")
    def read_metadata(original: Any, reader: Any, *args: Any, **kwargs: Any) -> Any:
        if (url := as_url(reader.path)) and isinstance(reader.fs, module.FileSystem):
            from torchfs.checkpoint import CheckpointReader

            reader.fs = CheckpointReader(url).fs
            reader.path = url
        return original(reader, *args, **kwargs)


@URL_CHECKPOINTS.adapter
def adapt_fsspec_storage(module: ModuleType) -> None:
    """fsspec takes pathlib's form of a URL for a local path."""
    # PyTorch 2.15 has renamed the module and this class.
    file_system = getattr(module, "_FileSystem", None) or module.FileSystem

    @_around(file_system, "init_path")
    def init_path(original: Any, files: Any, path: Any, **options: Any) -> Any:
        return original(files, as_url(path) or path, **options)

    @_around(file_system, "mkdir")
    def mkdir(original: Any, files: Any, path: Any) -> Any:
        refuse_mangled("the checkpoint", path)
        return original(files, path)


@URL_CHECKPOINTS.adapter
def adapt_hugging_face_reader(module: ModuleType) -> None:
    """It maps local files into memory, so each load gets a current copy."""

    @_around(module.HuggingFaceStorageReader, "read_metadata")
    def read_metadata(original: Any, reader: Any, *args: Any, **kwargs: Any) -> Any:
        if url := as_url(reader.path) or getattr(reader, "_torchfs_urls", {}).get(reader.path):
            reader.path = Path(download(url))
            reader._torchfs_urls = {reader.path: url}
        return original(reader, *args, **kwargs)


@URL_CHECKPOINTS.adapter
def adapt_conversion(module: ModuleType) -> None:
    """It passes its target to `torch.save`, which also takes an open file."""

    @_around(module, "dcp_to_torch_save")
    def convert(original: Any, dcp_checkpoint_dir: Any, torch_save_path: Any) -> Any:
        if (url := as_url(torch_save_path)) is None:
            return original(dcp_checkpoint_dir, torch_save_path)
        from torchfs.filesystem import TorchFileSystem

        fs = TorchFileSystem()
        with fs._agent.durable(), fs.open(url, "wb") as file:
            return original(dcp_checkpoint_dir, file)
