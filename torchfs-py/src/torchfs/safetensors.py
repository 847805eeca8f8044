"""The functions of `safetensors.torch` for `torchfs://` URLs. Bytes move between the tensors and the cluster without a disk.

Any other path is passed to that library. `meta` names the metadata nodes of another cluster than the default one.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from typing import Any

import torch
from fsspec.implementations.local import LocalFileSystem

from torchfs._client.agent import agent_for
from torchfs._client.handles import OpenFile, Span
from torchfs._client.urls import as_url, is_url, path_of, refuse_other_url, url_of
from torchfs._url_files import safetensors_header
from torchfs._url_files.model_shards import ModelShards
from torchfs._url_files.model_state import aliases_of, apply_tensors, has_hooks, separate_tensors
from torchfs._url_files.pinned_memory import HostBuffers
from torchfs._url_files.tensor_bytes import span_bytes
from torchfs._url_files.tensor_filling import filling
from torchfs._url_files.tensor_writer import TensorWriter
from torchfs.filesystem import TorchFileSystem

__all__ = ["load", "load_file", "load_metadata", "load_model", "save", "save_file", "save_model"]


def save(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None) -> bytes:
    """Serializes tensors to bytes, by calling `safetensors.torch.save`."""
    return import_module("safetensors.torch").save(tensors, metadata)


def load(data: bytes) -> dict[str, torch.Tensor]:
    """Deserializes tensors from bytes, by calling `safetensors.torch.load`."""
    return import_module("safetensors.torch").load(data)


def save_file(
    tensors: Mapping[str, torch.Tensor],
    filename: str | os.PathLike[str],
    metadata: Mapping[str, str] | None = None,
    *,
    meta: str | None = None,
) -> None:
    """Saves tensors to a file, atomically and durably. They need not be contiguous. Those that share memory are each stored."""
    if not is_url(filename):
        _library(filename).save_file(tensors, filename, metadata)
        return
    if not isinstance(tensors, Mapping):
        raise TypeError(f"save_file takes a dict of tensors, not a {type(tensors).__name__}; save_model takes a model")
    header, ordered = safetensors_header.encode(tensors, metadata)
    fs = TorchFileSystem(meta=meta)
    fs._agent.check_room(path_of(filename), len(header) + sum(each.numel() * each.element_size() for each in ordered))
    with fs._agent.durable(), fs.open(path_of(filename), "wb") as file, TensorWriter(file) as writer:
        writer.write(header)
        for tensor in ordered:
            writer.write_tensor(tensor)


def load_file(
    filename: str | os.PathLike[str], device: Any = "cpu", *, backend: str = "mmap", meta: str | None = None
) -> dict[str, torch.Tensor]:
    """Loads a safetensors file into new tensors on `device`. A damaged file raises ValueError.

    filename: a file, the index of a model in several files, or the directory of either.
    backend: how the library reads a local file. It has no effect on a URL.
    """
    options = _backend_options(backend)
    if is_url(filename):
        return _load(filename, {}, device, meta)
    library = _library(filename)
    shards = ModelShards(LocalFileSystem(), os.fspath(filename))
    parts = [library.load_file(file, device, **options) for file in shards.files]
    shards.check(parts)
    return {name: tensor for part in parts for name, tensor in part.items()}


def load_metadata(filename: str | os.PathLike[str], *, meta: str | None = None) -> dict[str, str]:
    """Returns the `metadata` that the file was saved with. It reads no tensor."""
    if not is_url(filename):
        with _library(filename).safe_open(filename, "pt") as local:
            return local.metadata() or {}
    with closing(OpenFile(agent_for(meta), path_of(filename))) as file:
        return safetensors_header.read(file)[1]


def save_model(
    model: torch.nn.Module,
    filename: str | os.PathLike[str],
    metadata: Mapping[str, str] | None = None,
    force_contiguous: bool = True,
    *,
    meta: str | None = None,
) -> None:
    """`save_file` for the state of a model. Of tied weights, it stores one."""
    if not is_url(filename):
        _library(filename).save_model(model, filename, metadata, force_contiguous)
        return
    state = model.state_dict()
    aliases = aliases_of(state, state)
    own = {name: tensor for name, tensor in state.items() if name not in aliases}
    save_file(own, filename, {**aliases, **(metadata or {})} or metadata, meta=meta)


def load_model(
    model: torch.nn.Module,
    filename: str | os.PathLike[str],
    strict: bool = True,
    device: Any = "cpu",
    *,
    backend: str = "mmap",
    meta: str | None = None,
) -> tuple[set[str], list[str]]:
    """Loads what `load_file` takes straight into the tensors of a model, so after an error they are undefined.

    A model with hooks for its state gets new tensors on `device` first, as from the library.
    Returns the names that the files lack, and those that the model lacks. With `strict`, either raises RuntimeError.
    """
    options = _backend_options(backend)
    if is_url(filename):
        loaded = _load(filename, {} if has_hooks(model) else model.state_dict(), device, meta)
    elif os.path.isdir(filename) or os.fspath(filename).endswith(".json"):
        loaded = load_file(filename, device, backend=backend)
    else:
        return _library(filename).load_model(model, filename, strict, device, **options)

    missing, unexpected = apply_tensors(model, loaded)
    if strict and (missing or unexpected):
        differences = f"missing keys: {sorted(missing)}; unexpected keys: {sorted(unexpected)}"
        if tied := sorted(model.state_dict().keys() & unexpected):
            differences += f". The model ties {tied[0]!r} to another tensor, and the checkpoint does not"
        elif hasattr(model, "from_pretrained"):
            differences += ". If its library renames stored weights, use from_pretrained(torchfs.download(url))"
        raise RuntimeError(f"{as_url(filename) or filename} does not fit {type(model).__name__}: {differences}")
    return missing, unexpected


def _backend_options(backend: str) -> dict[str, str]:
    if backend not in ("mmap", "pread"):
        raise ValueError(f"backend is 'mmap' or 'pread', not {backend!r}")
    # Older versions of the library lack the argument.
    return {} if backend == "mmap" else {"backend": backend}


def _library(path: str | os.PathLike[str]) -> Any:
    refuse_other_url(path)
    return import_module("safetensors.torch")


def _load(url: str | os.PathLike[str], state: Mapping[str, Any], device: Any, meta: str | None) -> dict[str, torch.Tensor]:
    """All stored tensors. Each is that of `state` if it can be. None is changed before all headers are checked."""
    shards = ModelShards(TorchFileSystem(meta=meta), url_of(url))
    with ExitStack() as opened:
        files = [opened.enter_context(closing(OpenFile(agent_for(meta), path_of(each)))) for each in shards.files]
        headers = [safetensors_header.read(file)[0] for file in files]
        shards.check(headers)

        targets = separate_tensors(state, {name for header in headers for name in header})
        tensors = {}
        buffers = HostBuffers()
        for file, header in zip(files, headers):
            spans = []
            for name, (offset, stored) in header.items():
                target = targets.get(name)
                if target is None or target.size() != stored.size():
                    target = torch.empty(stored.size(), dtype=stored.dtype, device=device)
                tensors[name] = target
                if not target.is_meta:
                    spans.append(Span(offset, span_bytes(stored), partial(filling, target, stored, buffers)))
            file.read_spans(spans)
    return tensors
