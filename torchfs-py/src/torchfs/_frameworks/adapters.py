"""Teaches `torchfs://` to libraries for which the entry point of fsspec is not enough. Other URLs and paths are not affected."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

from torchfs._client.urls import url_of


def install() -> None:
    """Adapts each library now, or when it is imported. Importing them here would take seconds."""
    sys.meta_path.insert(0, _AdaptingFinder())
    for name, adapt in _ADAPTERS.items():
        if name in sys.modules:
            adapt(sys.modules[name])


def _adapt_webdataset(module: ModuleType) -> None:
    """It does not use fsspec, and has a table of schemes."""
    getattr(module, "gopen_schemes", {}).setdefault("torchfs", _open_shard)


def _open_shard(url: str, mode: str = "rb", bufsize: int = 0, **_: Any) -> Any:
    from torchfs.filesystem import TorchFileSystem

    return TorchFileSystem().open(url, mode, block_size=1 << 20)


def _adapt_lightning(module: ModuleType) -> None:
    """For `ckpt_path="last"`, it drops the scheme of listed checkpoints, misses them on the local disk, and trains anew."""
    find = getattr(getattr(module, "ModelCheckpoint", None), "_find_last_checkpoints", None)
    if find is None:
        return

    @wraps(find)
    def find_urls(callback: Any, trainer: Any) -> set[str]:
        found = find(callback, trainer)
        return set(map(url_of, found)) if callback._fs.protocol == "torchfs" else found

    module.ModelCheckpoint._find_last_checkpoints = find_urls


_ADAPTERS = {
    "lightning.pytorch.callbacks.model_checkpoint": _adapt_lightning,
    "pytorch_lightning.callbacks.model_checkpoint": _adapt_lightning,
    "webdataset.gopen": _adapt_webdataset,
}


class _AdaptingFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _ADAPTERS else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _AdaptingLoader(name, spec.loader.path)
        return spec


class _AdaptingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _ADAPTERS[self.name](module)
