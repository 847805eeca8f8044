"""Reads TorchFS by `torchfs://` URL or through a mount, and announces the order in which PyTorch reads, so that training does
not wait for storage.

On a local disk, datasets and samplers still work as plain ones, with a warning. PyTorch is imported when `announce` or a
sampler is first used. The callbacks are in `torchfs.lightning`, `torchfs.pytorch_lightning` and `torchfs.transformers`.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, List

from torchfs._frameworks import adapters as _adapters, stray_files as _stray_files
from torchfs._datasets.array_records import npy_records, token_records
from torchfs._datasets.batches import read_many
from torchfs._datasets.concatenation import concat_dataset
from torchfs._datasets.line_records import jsonl_records, line_records
from torchfs._datasets.megatron_records import megatron_records
from torchfs._datasets.parquet_records import parquet_records
from torchfs.files import FileDataset, file_dataset, listing
from torchfs.mount import Mount, find_mount, stats
from torchfs.records import Record, RecordDataset, RecordIndex, record_dataset
from torchfs._datasets.tar_index import tar_records, webdataset_records
from torchfs._client.snapshots import Snapshot, snapshot, snapshots
from torchfs._client.write_back import sync
from torchfs._url_files.downloads import download
from torchfs._url_files.uploads import upload

if TYPE_CHECKING:
    from torchfs.image_folder import ImageFolder as ImageFolder
    from torchfs._orders.iterables import announce_order
    from torchfs._orders.loaders import announce as announce
    from torchfs._orders.packing import PackedLoader as PackedLoader
    from torchfs.reads import record_reads
    from torchfs.resumable import ResumableSampler as ResumableSampler
    from torchfs.sampler import ScheduledSampler

__version__ = "0.8.0"

# Names that need PyTorch, and their modules.
_LAZY = {
    "PackedLoader": "_orders.packing",
    "ResumableSampler": "resumable",
    "ScheduledSampler": "sampler",
    "announce": "_orders.loaders",
}

# Without ImageFolder, so that `import *` neither imports torchvision nor replaces its class.
__all__ = [
    "FileDataset", "Mount", "Record", "RecordDataset", "RecordIndex", "Snapshot", "announce_order", "concat_dataset", "download",
    "file_dataset", "find_mount", "jsonl_records", "line_records", "listing", "megatron_records", "npy_records",
    "parquet_records", "read_many", "record_dataset", "record_reads", "snapshot", "snapshots", "stats", "sync", "tar_records",
    "token_records", "upload", "webdataset_records",
]
if find_spec("torch"):
    __all__.extend(_LAZY)

_adapters.install()


def __dir__() -> List[str]:
    return sorted({*globals(), *__all__})


def __getattr__(name: str) -> Any:
    if name in _LAZY:
        return getattr(import_module(f"torchfs.{_LAZY[name]}"), name)
    if name == "announce_order":
        return import_module("torchfs._orders.iterables").announce_order
    if name == "record_reads":
        return import_module("torchfs.reads").record_reads
    if name == "ImageFolder":
        return import_module("torchfs.image_folder").ImageFolder
    if name in ("checkpoint", "filesystem", "lightning", "pytorch_lightning", "safetensors", "transformers"):
        return import_module(f"torchfs.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
