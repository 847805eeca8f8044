"""The header of a safetensors file: its length in 8 bytes, then JSON with the type, shape and byte range of each tensor."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Mapping
from typing import Any

import torch

from torchfs._client.handles import OpenFile
from torchfs._client.urls import url_of

# The limit of the library.
_HEADER_BYTES_MAX = 100_000_000
_METADATA = "__metadata__"

# Files have their tensors in this order, which aligns each.
_TORCH_NAMES = {
    "U64": "uint64", "I64": "int64", "F64": "float64", "C64": "complex64", "F32": "float32", "U32": "uint32", "I32": "int32",
    "BF16": "bfloat16", "F16": "float16", "U16": "uint16", "I16": "int16", "F8_E5M2FNUZ": "float8_e5m2fnuz",
    "F8_E4M3FNUZ": "float8_e4m3fnuz", "F8_E8M0": "float8_e8m0fnu", "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2",
    "I8": "int8", "U8": "uint8", "F4": "float4_e2m1fn_x2", "BOOL": "bool",
}  # fmt: skip
# The format is little-endian, and elements are not converted.
TYPES = {code: getattr(torch, name) for code, name in _TORCH_NAMES.items() if hasattr(torch, name) and sys.byteorder == "little"}
_CODES = {dtype: code for code, dtype in TYPES.items()}


def encode(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None) -> tuple[bytes, list[torch.Tensor]]:
    """The start of a file, and the tensors in the order in which they follow it."""
    if metadata is not None and not _is_text_map(metadata):
        raise TypeError("the keys and values of the metadata must be strings")
    for name, tensor in tensors.items():
        if not isinstance(name, str) or name == _METADATA:
            raise ValueError(f"{name!r} cannot be the name of a tensor")
        if not isinstance(tensor, torch.Tensor):
            raise TypeError(f"{name!r} has the type {type(tensor).__name__}, and safetensors stores only tensors")
        if tensor.layout != torch.strided or tensor.dtype not in _CODES:
            cause = tensor.layout if tensor.dtype in _CODES else tensor.dtype
            raise ValueError(f"safetensors cannot store {name!r}, which has {cause}")
        if tensor.is_meta or (tensor.numel() and not tensor.data_ptr()):
            raise ValueError(f"{name!r} has no elements of its own: save sharded tensors with torchfs.checkpoint")
    ranks = {dtype: rank for rank, dtype in enumerate(_CODES)}
    names = sorted(tensors, key=lambda name: (ranks[tensors[name].dtype], name))
    header: dict[str, Any] = {} if metadata is None else {_METADATA: dict(metadata)}
    end = 0
    for name in names:
        tensor = tensors[name]
        code, shape, start, end = _CODES[tensor.dtype], list(tensor.size()), end, end + tensor.numel() * tensor.element_size()
        if code == "F4":
            # PyTorch counts pairs.
            shape[-1:] = [2 * math.prod(shape[-1:])]
        header[name] = {"dtype": code, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    if len(text) > _HEADER_BYTES_MAX:
        raise ValueError(f"the header would have {len(text):,} bytes, and safetensors allows {_HEADER_BYTES_MAX:,}")
    return len(text).to_bytes(8, "little") + text, [tensors[name].detach() for name in names]


def read(file: OpenFile) -> tuple[dict[str, tuple[int, torch.Tensor]], dict[str, str]]:
    """The offset of each tensor with a stand-in on the device `meta`, in the order of the file; and the metadata."""
    try:
        return _read(file)
    except ValueError as error:
        raise ValueError(f"{url_of(file.path)} is no valid safetensors file: {error}") from None


def _read(file: OpenFile) -> tuple[dict[str, tuple[int, torch.Tensor]], dict[str, str]]:
    size, start = file.attributes["size"], file.read_uncached(0, 8)
    length = int.from_bytes(start, "little")
    if length > min(size - 8, _HEADER_BYTES_MAX):
        if size < 8:
            raise ValueError(f"it has {size} bytes, too few for a header")
        if start.startswith(b"PK\3\4"):
            raise ValueError("it is a ZIP archive, as torch.save writes them")
        if start == b"version ":
            raise ValueError("it is a pointer of Git LFS")
        raise ValueError(f"it has {size:,} bytes, and announces a header of {length:,}")
    try:
        header = json.loads(file.read_uncached(8, length).decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"its header is no JSON: {error}") from None
    if type(header) is not dict or not _is_text_map(metadata := header.pop(_METADATA, None) or {}):
        raise ValueError("its header is no object, or its metadata is no object of strings")
    entries = {name: _entry(name, entry) for name, entry in header.items()}
    found, position = {}, 0
    for name, (first, end, tensor) in sorted(entries.items(), key=lambda item: item[1][:2]):
        if first != position:
            raise ValueError(f"{name!r} begins at byte {first:,} of the data, but what precedes it ends at {position:,}")
        found[name], position = (8 + length + first, tensor), end
    if 8 + length + position != size:
        raise ValueError(f"it has {size:,} bytes, and its header describes {8 + length + position:,}")
    return found, metadata


def _entry(name: str, entry: Any) -> tuple[int, int, torch.Tensor]:
    code, shape, offsets = (entry.get(key) if type(entry) is dict else None for key in ("dtype", "shape", "data_offsets"))
    shape, offsets = _counts(name, "shape", shape), _counts(name, "data_offsets", offsets)
    if type(code) is not str or code not in TYPES:
        raise ValueError(f"{name!r} has the dtype {code!r}, which is invalid or newer than this PyTorch")
    size = [*shape[:-1], math.prod(shape[-1:]) // 2] if code == "F4" else shape
    is_possible = math.prod(filter(None, size)) < 1 << 60 and (code != "F4" or math.prod(shape[-1:]) % 2 == 0)
    if not is_possible or len(offsets) != 2 or offsets[1] - offsets[0] != math.prod(size) * TYPES[code].itemsize:
        raise ValueError(f"{name!r} has the shape {shape} of {code}, which does not fit its data_offsets {offsets}")
    return offsets[0], offsets[1], torch.empty(size, dtype=TYPES[code], device="meta")


def _counts(name: str, field: str, value: Any) -> list[int]:
    if type(value) is not list or len(value) > 64 or not all(type(each) is int and each >= 0 for each in value):
        raise ValueError(f"{name!r} needs a list of {'up to 64' if field == 'shape' else 'two'} whole numbers as its {field}")
    return value


def _is_text_map(value: Any) -> bool:
    return isinstance(value, Mapping) and all(isinstance(each, str) for item in value.items() for each in item)
