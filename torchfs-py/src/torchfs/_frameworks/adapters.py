"""Adapts other libraries to `torchfs://`, mounts, `ResumableSampler` and `PackedLoader`. Other uses are not affected."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import islice
from types import ModuleType
from typing import Any

from torchfs._client.libraries import SAMPLER_POSITIONS, URL_CHECKPOINTS, require_release
from torchfs._client.urls import PREFIX, url_of
from torchfs._frameworks import checkpoint_paths, trainer_mounts
from torchfs._frameworks.mount_saves import save_atomically
from torchfs._frameworks.stray_files import refuse_mangled
from torchfs._frameworks.write_checks import path_on_mount, read_mounts, refuse_ended_mount
from torchfs.notices import package_of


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


@URL_CHECKPOINTS.adapter
def _adapt_lightning(module: ModuleType) -> None:
    """For `ckpt_path="last"`, it drops the scheme of listed checkpoints, misses them on the local disk, and trains anew."""
    find = module.ModelCheckpoint._find_last_checkpoints

    @wraps(find)
    def find_urls(callback: Any, trainer: Any) -> set[str]:
        found = find(callback, trainer)
        return set(map(url_of, found)) if callback._fs.protocol == "torchfs" else found

    module.ModelCheckpoint._find_last_checkpoints = find_urls


@URL_CHECKPOINTS.adapter
def _adapt_lightning_saves(module: ModuleType) -> None:
    """It ignores a PermissionError while it saves. After a token is revoked, training would go on without checkpoints."""
    from torchfs._frameworks.worker_signals import delaying_worker_errors

    save = module._atomic_save
    save_checkpoint = module.TorchCheckpointIO.save_checkpoint
    read_mounts()

    @wraps(save)
    def save_or_raise(checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        refuse_mangled("the checkpoint", filepath)
        refuse_ended_mount(filepath)
        path = path_on_mount(filepath)
        if path is None and not os.fspath(filepath).startswith(PREFIX):
            return save(checkpoint, filepath, *args, **kwargs)
        import torch

        from torchfs.filesystem import TorchFileSystem

        # A checkpoint that cannot be pickled must store nothing.
        content = io.BytesIO()
        torch.save(checkpoint, content)
        if path is not None:
            return save_atomically(path, content.getbuffer())
        fs = TorchFileSystem()
        with fs.transaction, fs.open(filepath, "wb") as file:
            file.write(content.getbuffer())

    @wraps(save_checkpoint)
    def save_despite_workers(plugin: Any, checkpoint: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        # The SIGTERM that has caused this save may be ending them.
        with delaying_worker_errors():
            if os.fspath(path).startswith(PREFIX) or path_on_mount(path):
                return save_checkpoint(plugin, checkpoint, path, *args, **kwargs)
        return save_checkpoint(plugin, checkpoint, path, *args, **kwargs)

    module._atomic_save = save_or_raise  # type: ignore[attr-defined]
    module.TorchCheckpointIO.save_checkpoint = save_despite_workers


@SAMPLER_POSITIONS.adapter
def _adapt_lightning_loop(module: ModuleType) -> None:
    from torchfs._frameworks import lightning_positions

    require_release(package_of(module.__name__), SAMPLER_POSITIONS.purpose)
    lightning_positions.adapt(module._FitLoop)


def _adapt_datasets(module: ModuleType) -> None:
    """`load_dataset` knows a download by its URL alone, and would give the old rows of a file that was replaced."""
    download = module.DownloadManager.download

    @wraps(download)
    def download_current(manager: Any, url_or_urls: Any) -> Any:
        if PREFIX in repr(url_or_urls):
            manager.download_config = manager.download_config.copy()
            manager.download_config.use_etag = True
        return download(manager, url_or_urls)

    module.DownloadManager.download = download_current


@SAMPLER_POSITIONS.adapter
def _adapt_stateful_loader(module: ModuleType) -> None:
    from torchfs._frameworks import stateful_loaders

    stateful_loaders.adapt(module.StatefulDataLoader)


def _adapt_masks(module: ModuleType) -> None:
    from torchfs._frameworks import packed_attention

    packed_attention.adapt(module)


def _adapt_models(module: ModuleType) -> None:
    from torchfs._frameworks import packed_attention

    packed_attention.refuse_own_masks(module)


def _adapt_trainer(module: ModuleType) -> None:
    from torchfs._frameworks import trainer_epochs

    trainer_epochs.adapt(module.CallbackHandler)


def _adapt_trainer_loop(module: ModuleType) -> None:
    """To resume, it rebuilds its loader as a DataLoader. Only recent releases let a subclass change that."""
    trainer_mounts.adapt_saves(module)
    skip = getattr(module, "skip_first_batches", None)
    # Without Accelerate, it cannot train.
    if skip is None:
        return

    @wraps(skip)
    def skip_packed_batches(dataloader: Any, num_batches: int = 0) -> Any:
        from torchfs._orders.packing import PackedLoader

        if not isinstance(dataloader, PackedLoader):
            return skip(dataloader, num_batches)
        for _ in islice(dataloader, num_batches):
            pass
        return dataloader

    module.skip_first_batches = skip_packed_batches  # type: ignore[attr-defined]


_ADAPTERS = {
    "datasets.download.download_manager": _adapt_datasets,
    "lightning.fabric.plugins.io.torch_io": _adapt_lightning_saves,
    "lightning_fabric.plugins.io.torch_io": _adapt_lightning_saves,
    "lightning.pytorch.callbacks.model_checkpoint": _adapt_lightning,
    "pytorch_lightning.callbacks.model_checkpoint": _adapt_lightning,
    "lightning.pytorch.loops.fit_loop": _adapt_lightning_loop,
    "pytorch_lightning.loops.fit_loop": _adapt_lightning_loop,
    "safetensors.torch": checkpoint_paths.adapt_safetensors,
    "torch.distributed.checkpoint._fsspec_filesystem": checkpoint_paths.adapt_fsspec_storage,
    "torch.distributed.checkpoint.filesystem": checkpoint_paths.adapt_local_storage,
    "torch.distributed.checkpoint.format_utils": checkpoint_paths.adapt_conversion,
    "torch.distributed.checkpoint.fsspec_filesystem": checkpoint_paths.adapt_fsspec_storage,
    "torch.distributed.checkpoint.hf_storage": checkpoint_paths.adapt_hugging_face_reader,
    "torch.distributed.checkpoint.state_dict_loader": checkpoint_paths.adapt_default_reader,
    "torch.distributed.checkpoint.state_dict_saver": checkpoint_paths.adapt_default_writer,
    "torch.serialization": checkpoint_paths.adapt_torch_save,
    "torchdata.stateful_dataloader.stateful_dataloader": _adapt_stateful_loader,
    "transformers.masking_utils": _adapt_masks,
    "transformers.modeling_utils": _adapt_models,
    "transformers.trainer": _adapt_trainer_loop,
    "transformers.trainer_callback": _adapt_trainer,
    "transformers.trainer_jit_checkpoint": trainer_mounts.adapt_sigterm_save,
    "transformers.trainer_utils": trainer_mounts.adapt_search,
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
