"""A writer and a reader for `torch.distributed.checkpoint`. They keep the format of PyTorch's own classes."""

from __future__ import annotations

import dataclasses
import io
import math
import mmap
import os
import pickle
import posixpath
import re
import struct
import sys
import uuid
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import IO, Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner, DefaultSavePlanner, async_save

# The pickled metadata of each checkpoint names `_StorageInfo`, so it is a part of the format.
from torch.distributed.checkpoint.filesystem import SerializationFormat, _StorageInfo
from torch.distributed.checkpoint.planner import LoadItemType, ReadItem, WriteItemType
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from torchfs._client.handles import Span
from torchfs._client.libraries import require_release
from torchfs._client.mount_table import MountTable
from torchfs._client.receiving import Buffer
from torchfs._client.urls import as_url
from torchfs._url_files import staged_states
from torchfs._url_files.file_objects import ReadableFile
from torchfs._url_files.pinned_memory import HostBuffers
from torchfs._url_files.tensor_archive import write_archive
from torchfs._url_files.tensor_bytes import is_plain, span_bytes
from torchfs._url_files.tensor_filling import filling
from torchfs._url_files.tensor_writer import TensorWriter
from torchfs.filesystem import TorchFileSystem

try:
    from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader, FsspecWriter
    from torch.distributed.checkpoint.fsspec_filesystem import _FileSystem as FileSystem
except ModuleNotFoundError:
    # Before PyTorch 2.15.
    from torch.distributed.checkpoint._fsspec_filesystem import FileSystem, FsspecReader, FsspecWriter

__all__ = ["CheckpointReader", "CheckpointWriter"]

_METADATA = ".metadata"
_NEW_METADATA = ".metadata.tmp"
_DATA_FILE = re.compile(r"__\d+_[0-9a-f_]+\.distcp")
# A save removes the files of unfinished saves that are so much older than its own.
_EXPIRY = timedelta(hours=1)

# A stored tensor is a ZIP archive. Its two ends describe it, and its middle has the elements.
_END_BYTES = 8 << 10
# The header before each member: its signature, and the lengths of the name and of the padding that follow.
_MEMBER_HEADER = struct.Struct("<4s22xHH")
# A part of a stored tensor is read alone if that saves this much.
_SAVED_BYTES_MIN = 64 << 10
# From this size on, reading the ends first costs less than copying the elements.
_DIRECT_BYTES_MIN = 512 << 10


class CheckpointWriter(FsspecWriter):
    """Saves a checkpoint of `torch.distributed.checkpoint` (DCP) to a URL.

    Use it as in `dcp.save(state, storage_writer=CheckpointWriter("torchfs:///run/step-100"))`.

    A checkpoint at the same URL stays whole until the new one is complete: data files get new names, and one rename
    replaces the metadata. Of overlapping saves, the last to finish stays. The options are those of `FileSystemWriter`,
    and of the file system.

    With `dcp.async_save`, it copies the tensors of a GPU into pinned memory, which later saves reuse.
    """

    def __init__(self, path: str | os.PathLike[str], **options: Any) -> None:
        require_release("torch", "CheckpointWriter")
        # The agent makes the files durable. With `sync_files`, PyTorch would sync all local disks.
        super().__init__(as_url(path) or path, **{**options, "sync_files": False})
        self.fs: Any = _AtomicFiles(self.fs.fs)
        self._has_extensions = bool(options.get("_extensions"))

    def stage(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Copies the state to the host, and returns when the copy is complete."""
        # Otherwise PyTorch's loop would wait for the GPU's stream in the background.
        self.per_thread_copy_ahead = 0
        stage_by_pytorch = super().stage
        # Any other caller may use the copy again after a save.
        is_for_one_save = sys._getframe(1).f_globals.get("__name__") == async_save.__module__
        return staged_states.stage(
            state_dict, lambda value: stage_by_pytorch({"value": value})["value"], is_for_one_save=is_for_one_save
        )

    def write_data(self, plan: Any, planner: Any) -> Future:
        names = dataclasses.replace(plan.storage_data, prefix=f"{plan.storage_data.prefix}{uuid.uuid4().hex[:12]}_")
        is_plain_format = self.serialization_format == SerializationFormat.TORCH_SAVE and not self._has_extensions
        with self._durable():
            if is_plain_format and self.single_file_per_rank and self.thread_count == 1:
                future = Future()
                future.set_result(self._write_file(f"{names.prefix}0.distcp", plan.items, planner))
            else:
                future = super().write_data(dataclasses.replace(plan, storage_data=names), planner)
        # PyTorch only prints the errors of its further threads.
        if len(future.value()) != len(plan.items):
            raise OSError(f"{self.path}: only {len(future.value())} of {len(plan.items)} items were written")
        if isinstance(state := getattr(planner, "state_dict", None), dict):
            staged_states.note_written(state.values())
        return future

    def finish(self, metadata: Any, results: Any) -> None:
        own = {result.storage_data.relative_path for of_rank in results for result in of_rank}
        self._check_present(own)
        # Without collectives, each rank has metadata of its own.
        is_alone = not self.use_collectives and self.rank is not None
        data_file = re.compile(rf"__{self.rank}_[0-9a-f_]+\.distcp") if is_alone else _DATA_FILE
        replaced = self._names_in(_METADATA, _DATA_FILE)
        if is_alone:
            replaced |= self._names_in(f"__{self.rank}{_METADATA}", data_file)

        with self._durable():
            super().finish(metadata, results)
            if is_alone:
                # A reader would prefer it. Another rank may remove it first.
                with suppress(FileNotFoundError):
                    self.fs.fs.rm_file(posixpath.join(self.path, _METADATA))

        for name in self._names() - own:
            path = posixpath.join(self.path, name)
            is_of_a_save = data_file.fullmatch(name) or name.endswith(_NEW_METADATA)
            # Another save may remove it first. Not all file systems have times.
            with suppress(FileNotFoundError, NotImplementedError):
                if name in replaced or (is_of_a_save and own and self._has_expired(path, min(own))):
                    self.fs.fs.rm_file(path)

    def _write_file(self, name: str, items: list[Any], planner: Any) -> list[WriteResult]:
        """PyTorch would copy, checksum and write in turn, and keep the copies of all tensors until the end."""
        results = []
        may_reuse_tensors = _overrides(planner, DefaultSavePlanner, ("resolve_data", "lookup_object", "transform_object"))
        with self.fs.create_stream(self.fs.concat_path(self.path, name), "wb") as file, TensorWriter(file) as writer:
            for item in items:
                offset = writer.position
                if item.type == WriteItemType.BYTE_IO:
                    writer.write(planner.resolve_data(item).getvalue())
                else:
                    write_archive(writer, planner.resolve_data(item).detach())
                if may_reuse_tensors:
                    writer.flush()
                length = writer.position - offset
                results.append(WriteResult(item.index, length, _StorageInfo(name, offset, length)))
        return results

    def _names(self) -> set[str]:
        return {posixpath.basename(path) for path in self.fs.ls(self.path)}

    def _names_in(self, metadata_name: str, data_file: re.Pattern[str]) -> set[str]:
        """The data files that stored metadata names. Unpickling it would run its code, and fail if it is damaged."""
        try:
            return set(data_file.findall(self.fs.fs.cat_file(posixpath.join(self.path, metadata_name)).decode("latin-1")))
        except FileNotFoundError:
            return set()

    def _has_expired(self, path: str, own_name: str) -> bool:
        """A recent file may belong to a save that still runs. The clock is that of the file system."""
        return self.fs.fs.modified(posixpath.join(self.path, own_name)) - self.fs.fs.modified(path) > _EXPIRY

    def _check_present(self, own: set[str]) -> None:
        """On a local disk, each machine may have only the files of its ranks."""
        path = os.fspath(self.path)
        is_shared = isinstance(self.fs.fs, TorchFileSystem) or ("://" not in path and MountTable().mount_of(path))
        if is_shared and (missing := own - self._names()):
            raise OSError(f"{self.path}: the checkpoint is unchanged, because {min(missing)} was removed during this save")

    def _durable(self) -> AbstractContextManager[None]:
        """Waits for the queue of a directory with write-back, as fsync(2) would."""
        return self.fs.fs._agent.durable() if isinstance(self.fs.fs, TorchFileSystem) else nullcontext()


class CheckpointReader(FsspecReader):
    """Loads a checkpoint of `torch.distributed.checkpoint` (DCP) from a URL.

    Use it as in `dcp.load(state, storage_reader=CheckpointReader("torchfs:///run/step-100"))`.

    A rank reads the byte ranges that its plan needs straight into its tensors, so after an error these are undefined.
    Of a stored tensor that it needs in part, it reads from the first needed element to the last. Small tensors and other
    values pass through `batch_bytes` of memory. Other options are those of the file system.
    A plain path, or a URL of another file system, is read as by `FileSystemReader`.
    """

    def __init__(self, path: str | os.PathLike[str], *, batch_bytes: int = 64 << 20, **options: Any) -> None:
        require_release("torch", "CheckpointReader")
        super().__init__(as_url(path) or path, **options)
        self.fs: Any = _AtomicFiles(self.fs.fs)
        self._batch_bytes = batch_bytes
        self._stored_values: dict[str, Any] = {}
        self._fetched: dict[tuple[int, int], bytes] = {}

    def set_up_storage_reader(self, metadata: Any, *args: Any, **kwargs: Any) -> None:
        super().set_up_storage_reader(metadata, *args, **kwargs)
        self._stored_values = metadata.state_dict_metadata

    def read_data(self, plan: Any, planner: Any) -> Future:
        if not isinstance(self.fs.fs, TorchFileSystem):
            return super().read_data(plan, planner)
        by_file = defaultdict(list)
        buffers = HostBuffers()
        for item in plan.items:
            by_file[self.storage_data[item.storage_index].relative_path].append(item)
        for name, items in by_file.items():
            with self.fs.fs.open(posixpath.join(self.path, name)) as file:
                located = self._locate(file, items)
                bare = [each for each in located if each.part is not None]
                file._content.read_spans([Span(it.offset, it.length, partial(_filling, it, planner, buffers)) for it in bare])
                for batch in self._batches([each for each in located if each.part is None]):
                    self._load(file, batch, plan, planner)
        done = Future()
        done.set_result(None)
        return done

    def _locate(self, file: ReadableFile, items: list[ReadItem]) -> list[_ItemRange]:
        """The range of each item, in the order of the file."""
        whole: list[_ItemRange] = []
        bare: list[_ItemRange] = []
        for item in items:
            stored = self.storage_data[item.storage_index]
            if (end := stored.offset + stored.length) > file.size:
                raise OSError(f"{file.path} has {file.size} bytes, but the metadata of the checkpoint expects at least {end}")
            (bare if self._is_worth_narrowing(item, stored) else whole).append(_ItemRange(item, stored.offset, stored.length))
        starts = [start for each in bare for start in (each.offset, each.offset + each.length - _END_BYTES)]
        ends = file.read_ranges([(start, _END_BYTES) for start in starts])
        narrowed = map(_narrow, bare, ends[::2], ends[1::2])
        return sorted([*whole, *narrowed], key=lambda each: each.offset)

    def _is_worth_narrowing(self, item: ReadItem, stored: Any) -> bool:
        if item.type != LoadItemType.TENSOR or getattr(stored, "transform_descriptors", None):
            return False
        needed = math.prod(item.lengths) * self._stored_values[item.storage_index.fqn].properties.dtype.itemsize
        return needed > 0 and stored.length >= min(needed + _SAVED_BYTES_MIN, _DIRECT_BYTES_MIN)

    def _batches(self, ranges: list[_ItemRange]) -> Iterator[list[_ItemRange]]:
        batch: list[_ItemRange] = []
        size = 0
        for each in ranges:
            if batch and size + each.length > self._batch_bytes:
                yield batch
                batch, size = [], 0
            batch.append(each)
            size += each.length
        if batch:
            yield batch

    def _load(self, file: ReadableFile, batch: list[_ItemRange], plan: Any, planner: Any) -> None:
        ranges = list(dict.fromkeys((each.offset, each.length) for each in batch))
        # With a further range, a lone one stays out of the cache too.
        self._fetched = dict(zip(ranges, file.read_ranges([*ranges, (0, 0)])))
        try:
            super().read_data(dataclasses.replace(plan, items=[each.item for each in batch]), planner)
        finally:
            self._fetched = {}

    def _slice_file(self, file: Any, stored: Any) -> IO[bytes]:
        if not isinstance(self.fs.fs, TorchFileSystem):
            return super()._slice_file(file, stored)
        return io.BytesIO(self._fetched[stored.offset, stored.length])


@dataclasses.dataclass
class _ItemRange:
    """The bytes to read for an item. With `part`, they are the bare elements of a tensor with that type, size and strides."""

    item: ReadItem
    offset: int
    length: int
    part: Any = None


def _narrow(whole: _ItemRange, head: bytes, tail: bytes) -> _ItemRange:
    """The range of the needed elements, or `whole` if the two ends of the archive describe no plain tensor."""
    # The pages between the ends take no memory.
    with mmap.mmap(-1, whole.length, flags=mmap.MAP_PRIVATE) as archive:
        archive[: len(head)], archive[-len(tail) :] = head, tail
        if (elements_offset := _elements_offset(archive)) is None:
            return whole
        archive.seek(0)
        try:
            # Before 2.11, PyTorch would copy the elements even for this device.
            with torch.serialization.skip_data():
                part = torch.load(archive, map_location="meta", weights_only=True)
        except (RuntimeError, pickle.UnpicklingError):
            return whole
    if not is_plain(part):
        return whole
    for dimension, (start, length) in enumerate(zip(whole.item.storage_offsets, whole.item.lengths)):
        part = part.narrow(dimension, start, length)
    offset, length = elements_offset + part.storage_offset() * part.element_size(), span_bytes(part)
    return _ItemRange(whole.item, whole.offset + offset, length, part) if offset + length <= whole.length else whole


def _elements_offset(archive: Any) -> int | None:
    """Where the one storage of an archive begins. None if its bytes there are not those of memory."""
    try:
        members = {member.filename.partition("/")[2]: member for member in zipfile.ZipFile(archive).infolist()}
    except zipfile.BadZipFile:
        return None

    starts = {}
    for name, member in members.items():
        signature, name_bytes, extra_bytes = _MEMBER_HEADER.unpack_from(archive, member.header_offset)
        if signature == b"PK\3\4" and member.compress_type == zipfile.ZIP_STORED:
            starts[name] = member.header_offset + _MEMBER_HEADER.size + name_bytes + extra_bytes

    # An archive that does not name its byte order is little-endian.
    is_big_endian = "byteorder" in starts and archive[starts["byteorder"] : starts["byteorder"] + 3] == b"big"
    is_native = is_big_endian == (sys.byteorder == "big")
    return starts.get("data/0") if is_native and "data/1" not in members else None


def _filling(bare: _ItemRange, planner: Any, buffers: HostBuffers) -> Iterator[Buffer]:
    """As with PyTorch's reader, a planner with its own tensors gets each back before it is asked for the next."""
    target = planner.resolve_tensor(bare.item).detach()
    if target.size() != bare.part.size():
        raise ValueError(f"{bare.item.storage_index}: expected {target.size()}, found {bare.part.size()}")
    yield from filling(target, bare.part, buffers)
    # The default planner lends the tensors of the state, and does nothing when it gets them back.
    if _overrides(planner, DefaultLoadPlanner, ("resolve_tensor", "commit_tensor")):
        # A plain buffer waits for the deferred ones.
        yield memoryview(b"")
        planner.commit_tensor(bare.item, target)


def _overrides(planner: Any, default: type, methods: tuple[str, ...]) -> bool:
    return any(getattr(getattr(planner, name, None), "__func__", None) is not getattr(default, name) for name in methods)


class _AtomicFiles(FileSystem):
    """PyTorch's access to files, without the steps that lose an old file or the options of the file system."""

    def __init__(self, fs: Any) -> None:
        self.fs = fs

    def init_path(self, path: Any, **_: Any) -> Any:
        """`checkpoint_id=` replaces the path of a writer or reader."""
        if (url := as_url(path)) and not isinstance(self.fs, TorchFileSystem):
            self.fs = TorchFileSystem()
        return url or path

    def concat_path(self, path: Any, suffix: str) -> Any:
        """Overlapping saves must not share the temporary name of their metadata."""
        return super().concat_path(path, f".{uuid.uuid4().hex[:12]}{suffix}" if suffix.endswith(_NEW_METADATA) else suffix)

    def rm_file(self, path: str) -> None:
        """PyTorch removes a file after a failed write, and before it renames another one to it. Neither is needed."""
