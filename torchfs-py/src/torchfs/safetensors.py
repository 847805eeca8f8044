"""The functions of `safetensors.torch` for `torchfs://` URLs. Bytes move between the tensors and the cluster without a disk.

Any other path is passed to that library. `meta` names the metadata nodes of another cluster than the default one.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import partial
from importlib import import_module
from typing import Any

import torch

from torchfs._client.agent import agent_for
from torchfs._client.handles import OpenFile, Span
from torchfs._client.urls import is_url, path_of, refuse_other_url, url_of
from torchfs._url_files import safetensors_header
from torchfs._url_files.tensor_bytes import TensorBuffers, is_plain, span_bytes
from torchfs.filesystem import TorchFileSystem

__all__ = ["load_file", "load_metadata", "load_model", "save_file", "save_model"]


def save_file(
    tensors: Mapping[str, torch.Tensor],
    filename: str | os.PathLike[str],
    metadata: Mapping[str, str] | None = None,
    *,
    meta: str | None = None,
) -> None:
    """Replaces the file in one step, durably. Tensors need not be contiguous. Those that share memory are each stored."""
    if not is_url(filename):
        _library(filename).save_file(tensors, filename, metadata)
        return
    if not isinstance(tensors, Mapping):
        raise TypeError(f"save_file takes a dict of tensors, not a {type(tensors).__name__}; save_model takes a model")
    header, ordered = safetensors_header.encode(tensors, metadata)
    fs, buffers = TorchFileSystem(meta=meta), TensorBuffers()
    fs._agent.check_room(path_of(filename), len(header) + sum(each.numel() * each.element_size() for each in ordered))
    with fs._agent.durable(), fs.open(path_of(filename), "wb") as file:
        file.write(header)
        for tensor in ordered:
            file.writelines(buffers.of(tensor))


def load_file(filename: str | os.PathLike[str], device: Any = "cpu", *, meta: str | None = None) -> dict[str, torch.Tensor]:
    """New tensors on `device`. A damaged file raises ValueError."""
    if not is_url(filename):
        return _library(filename).load_file(filename, device)
    return _load(filename, {}, device, meta)


def load_metadata(filename: str | os.PathLike[str], *, meta: str | None = None) -> dict[str, str]:
    """The `metadata` of the save. It reads no tensor."""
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
    aliases = _aliases(state, state)
    own = {name: tensor for name, tensor in state.items() if name not in aliases}
    save_file(own, filename, {**aliases, **(metadata or {})} or metadata, meta=meta)


def load_model(
    model: torch.nn.Module, filename: str | os.PathLike[str], strict: bool = True, device: Any = "cpu", *, meta: str | None = None
) -> tuple[set[str], list[str]]:
    """Loads straight into the tensors of a model, so after an error they are undefined.

    Returns the names that the file lacks, and those that the model lacks. With `strict`, either raises RuntimeError.
    """
    if not is_url(filename):
        return _library(filename).load_model(model, filename, strict, device)
    state = model.state_dict()
    loaded = _load(filename, state, device, meta)
    # It runs the hooks of the model. Copying a tensor to itself costs nothing.
    absent, unexpected = model.load_state_dict(loaded, strict=False)
    missing = set(absent) - _aliases(state, loaded).keys()
    if strict and (missing or unexpected):
        differences = f"missing keys: {sorted(missing)}; unexpected keys: {sorted(unexpected)}"
        raise RuntimeError(f"{url_of(filename)} does not fit {type(model).__name__}: {differences}")
    return missing, unexpected


def _library(path: str | os.PathLike[str]) -> Any:
    refuse_other_url(path)
    return import_module("safetensors.torch")


def _load(url: str | os.PathLike[str], targets: Mapping[str, Any], device: Any, meta: str | None) -> dict[str, torch.Tensor]:
    """All tensors of a file. Each is one of `targets` if that has its name and size."""
    tensors, spans, buffers = {}, [], TensorBuffers()
    with closing(OpenFile(agent_for(meta), path_of(url))) as file:
        for name, (offset, stored) in safetensors_header.read(file)[0].items():
            target: Any = targets.get(name)
            if not is_plain(target) or target.is_meta or target.size() != stored.size():
                target = torch.empty(stored.size(), dtype=stored.dtype, device=device)
            tensors[name] = target
            if not target.is_meta:
                spans.append(Span(offset, span_bytes(stored), partial(buffers.filling, target, stored)))
        file.read_spans(spans)
    return tensors


def _aliases(state: Mapping[str, Any], stored: Iterable[str]) -> dict[str, str]:
    """For each tensor that lies within another one, the first `stored` name whose tensor has all of that memory."""
    dense = {name: tensor for name, tensor in state.items() if is_plain(tensor) and tensor.numel() and not tensor.is_meta}
    storages = {name: (tensor.device, tensor.untyped_storage().data_ptr()) for name, tensor in dense.items()}
    owners: dict[tuple[Any, int], str] = {}
    for name in sorted(dense.keys() & stored):
        tensor = dense[name]
        if tensor.numel() * tensor.element_size() == span_bytes(tensor) == tensor.untyped_storage().nbytes():
            owners.setdefault(storages[name], name)
    return {name: owners[storage] for name, storage in storages.items() if owners.get(storage, name) != name}
