"""`RecordDataset`: samples that are byte ranges of large files. Its index holds arrays, so forked workers share its memory."""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from operator import index
from typing import Any, NamedTuple

from torchfs._client.agent import agent_for
from torchfs._client.urls import is_url, refuse_other_url, url_of
from torchfs._datasets.batches import ReadsBatches
from torchfs._datasets.indexed_files import (
    IndexedFile,
    add_checksums,
    file_version,
    listed_versions,
    note_mounts,
    read_indexed,
    refuse_live_files,
)
from torchfs.mount import PathLike

# The number of a file in its index, an offset and a length.
Range = tuple[int, int, int]

# An order has 32 bits for a length.
RECORD_BYTES_MAX = 2**32 - 1


class Record(NamedTuple):
    """The location of a sample: `length` bytes at `offset` in `file`, which is a path or URL."""

    file: str
    offset: int
    length: int


class RecordIndex(Sequence[Record]):
    """A sequence of `(file, offset, length)` in 16 bytes each. It can be pickled. `files` has each path or URL once.

    It remembers the version of each file. A record of a file that has changed since raises OSError with ESTALE.

    meta: the metadata nodes of the cluster, as for `--meta`.
    """

    # The most that `_all_ranges` has for one record.
    _ranges_per_record = 1

    def __init__(self, records: Iterable[tuple[PathLike, int, int]] = (), *, meta: str | None = None) -> None:
        self._fill(records, meta, {})
        if not len(self):
            raise ValueError("the index has no records, because none were given. An iterator yields its records only once")

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if "_versions" not in state:
            raise ValueError("this index was saved without the versions of its files, which may have changed: make it again")

    def _fill(self, records: Iterable[tuple[PathLike, int, int]], meta: str | None, known: dict[str, IndexedFile]) -> None:
        self._agent = agent_for(meta)
        self._numbers, self._offsets, self._lengths = array("I"), array("q"), array("I")
        numbers: dict[Any, int] = {}
        for record in records:
            try:
                file, offset, length = record
                if offset < 0:
                    raise ValueError
                self._offsets.append(offset)
                self._lengths.append(length)
                self._numbers.append(numbers.setdefault(file, len(numbers)))
            except (TypeError, ValueError, OverflowError):
                rule = "a record is (file, offset, length), with whole numbers of 0 or more and a length below 4 GiB"
                raise ValueError(f"{rule}, but number {len(self._numbers)} is {record!r}") from None
        self.files = list(map(absolute, numbers))
        self._take_versions(known)

    def _take_versions(self, known: dict[str, IndexedFile]) -> None:
        """Files that are not `known` count as they are now. One that is missing counts as it is at its first read."""
        note_mounts(self.files)
        # By the numbers of the files.
        self._versions = {number: known[file] for number, file in enumerate(self.files) if file in known}
        others = [(number, file) for number, file in enumerate(self.files) if file not in known]
        listed = listed_versions(self._agent, (file for _, file in others))
        for number, file in others:
            with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError):
                self._versions[number] = listed.get(file) or file_version(self._agent, file)
        taken = [(file, self._versions[number]) for number, file in others if number in self._versions]
        add_checksums(taken)
        refuse_live_files(self._agent, taken)

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [self[each] for each in range(len(self))[position]]
        ((number, offset, length),) = self._ranges([position])
        return Record(self.files[number], offset, length)

    def __repr__(self) -> str:
        return f"<RecordIndex of {len(self)} records in {len(self.files)} files>"

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        numbers, offsets, lengths = self._numbers, self._offsets, self._lengths
        return [(numbers[each], offsets[each], lengths[each]) for each in positions]

    def _all_ranges(self, positions: Iterable[int]) -> Sequence[Range | list[Range]]:
        """What `_samples` reads for each record."""
        return self._ranges(positions)

    def _dataset_id(self) -> str | None:
        """Its name in the agent, if an order may consist of its indices."""
        return None

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        ranges = self._ranges(positions)
        return list(map(self._decode, [each[0] for each in ranges], self._read(ranges)))

    def _decode(self, number: int, content: bytes) -> Any:
        """The sample for the content of a record in the file with this number."""
        return content

    def _read(self, ranges: Sequence[Range]) -> list[bytes]:
        """The content of records, from the versions that were indexed."""
        if not ranges:
            return []
        numbers, offsets, lengths = zip(*ranges)
        if len(self._versions) < len(self.files):
            for number in set(numbers).difference(self._versions):
                self._versions.setdefault(number, file_version(self._agent, self.files[number]))
        files = list(map(self.files.__getitem__, numbers))
        found = read_indexed(self._agent, files, list(map(self._versions.__getitem__, numbers)), offsets, lengths)
        if tuple(map(len, found)) != lengths:
            file, offset, length, _ = next(each for each in zip(files, offsets, lengths, found) if each[2] != len(each[3]))
            raise OSError(errno.EIO, f"the file ends before the record of {length} bytes at offset {offset} does", file)
        return found

    def _layout(self) -> list[bytes]:
        """What tells these records from others in the same files, for `fingerprint`."""
        return [each.tobytes() for each in (self._numbers, self._offsets, self._lengths)]

    def _payload(self, number: int, content: bytes) -> bytes:
        """The part of a record that makes its sample, for `fingerprint`."""
        return content


class RecordDataset(ReadsBatches):
    """A map-style dataset whose samples are the records of `records`. Created by `record_dataset`."""

    def __init__(self, records: RecordIndex, transform: Callable[[Any, int], Any] | None) -> None:
        self.records = records
        self.transform = transform

    def __len__(self) -> int:
        return len(self.records)

    def __getitem__(self, index: int) -> Any:
        return self._samples_at_once([index])[0]

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        records = self.records
        samples = records._samples(indices)
        if self.transform is None:
            return samples
        return [self.transform(sample, index(each) % len(records)) for sample, each in zip(samples, indices)]


def record_dataset(
    records: Iterable[tuple[PathLike, int, int]], transform: Callable[[Any, int], Any] | None = None
) -> RecordDataset:
    """Byte ranges of files as a map-style dataset. Only these bytes are read.

    records: `(file, offset, length)` of each sample, or the result of a function such as `token_records`, `tar_records` or
        `jsonl_records`. A file is a URL or a path.
    transform: makes the sample from the content of a record and its index in the dataset.
    """
    if isinstance(records, (str, bytes, os.PathLike)):
        raise TypeError(f"record_dataset takes records, not a path: make them with a function such as npy_records({records!r})")
    return RecordDataset(records if isinstance(records, RecordIndex) else RecordIndex(records), transform)


def absolute(path: PathLike) -> str:
    if is_url(path):
        return url_of(path)
    refuse_other_url(path)
    return os.path.abspath(os.fsdecode(path))
