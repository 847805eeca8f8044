"""What a load must know of a model: which of its tensors are tied, and which can receive their stored bytes in place."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import nn

from torchfs._url_files.tensor_bytes import is_plain, span_bytes

_HOOKS = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks", "_state_dict_pre_hooks", "_state_dict_hooks")
_METHODS = ("load_state_dict", "_load_from_state_dict", "set_extra_state", "state_dict", "_save_to_state_dict")
# The norms only add or drop the statistics of old checkpoints.
_PLAIN_CLASSES = (nn.Module, nn.BatchNorm1d, nn.InstanceNorm1d)


def has_hooks(model: nn.Module) -> bool:
    """Whether its own code takes part in a load. That may use any stored tensor, and any tensor of the model."""
    plain = [getattr(kind, name) for kind in _PLAIN_CLASSES for name in _METHODS]
    return any(
        any(getattr(module, name, None) for name in _HOOKS)
        or any(getattr(getattr(module, name), "__func__", None) not in plain for name in _METHODS)
        for module in model.modules()
    )


def separate_tensors(state: Mapping[str, Any], stored: Collection[str]) -> dict[str, torch.Tensor]:
    """Those with a stored name that overlap no other such tensor. For the others, the order of the copies matters."""
    tensors = {name: tensor for name, tensor in _dense(state).items() if name in stored}
    runs: list[list[str]] = []
    end = 0
    for start, name in sorted((tensor.data_ptr(), name) for name, tensor in tensors.items()):
        if start >= end:
            runs.append([])
        runs[-1].append(name)
        end = max(end, start + span_bytes(tensors[name]))
    return {name: tensors[name] for name, *others in runs if not others}


def aliases_of(state: Mapping[str, Any], stored: Collection[str]) -> dict[str, str]:
    """For each tensor that lies within another one, the first name whose tensor has all of that memory. `stored` come first."""
    dense = _dense(state)
    storages = {name: (tensor.device, tensor.untyped_storage().data_ptr()) for name, tensor in dense.items()}
    owners: dict[tuple[Any, int], str] = {}
    for name in sorted(dense, key=lambda name: (name not in stored, name)):
        tensor = dense[name]
        if tensor.numel() * tensor.element_size() == span_bytes(tensor) == tensor.untyped_storage().nbytes():
            owners.setdefault(storages[name], name)
    return {name: owners[storage] for name, storage in storages.items() if owners.get(storage, name) != name}


def apply_tensors(model: nn.Module, loaded: Mapping[str, torch.Tensor]) -> tuple[set[str], list[str]]:
    """Returns the missing and the unexpected names. A second name of a tied tensor is unexpected, unless both values agree."""
    state = model.state_dict()
    aliases = aliases_of(state, loaded)
    may_rename = has_hooks(model)
    # Copying a tensor to itself costs nothing.
    absent, unexpected = model.load_state_dict(loaded, strict=False)

    def is_kept(name: str) -> bool:
        return name in loaded and torch.equal(loaded[name].to(state[name]), state[name])

    for alias, owner in aliases.items():
        was_loaded = alias not in absent and (may_rename or alias in loaded)
        if was_loaded and not (is_kept(alias) and is_kept(owner)):
            unexpected.append(alias)
    return set(absent) - aliases.keys(), unexpected


def _dense(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {name: tensor for name, tensor in state.items() if is_plain(tensor) and tensor.numel() and not tensor.is_meta}
