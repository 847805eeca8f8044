"""`RecordedReads`: a saved table of the ranges that each sample reads. It holds only the header, and no open file."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torchfs._client.agent import Agent, agent_for
from torchfs._client.urls import PREFIX, is_url, path_of, url_of
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.range_source import RangeSource
from torchfs._reads.table_io import TableError, absolute_location, decode_path, directory_of, encode_path, request, size_of
from torchfs.mount import PathLike
from torchfs.notices import warn
from torchfs.records import Record

# Each lookup for an order compares the sizes of these many files. Each costs a round trip.
_CHECKED_FILES_MAX = 8


class _TableFile(NamedTuple):
    path: str
    size: int
    # The offset and length of each range that belongs to no sample.
    ranges: list[list[int]]


class RecordedReads(RangeSource):
    """A table of recorded reads at a path or URL. Pass it to `announce` as `paths`.

    root: the directory or URL that now has the common directory of the files. By default, they are searched at the same
        path relative to the table, and then where they were recorded.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """

    def __init__(self, location: PathLike, dataset: Any = None, *, root: PathLike | None = None, meta: str | None = None) -> None:
        self.location: str = absolute_location(location)
        self._agent: Agent = agent_for(meta)
        self._has_warned = False
        self._datasets: IdentityMap[bool] = IdentityMap()
        if dataset is not None:
            self._datasets[dataset] = True

        header = self._request("describe")
        self._samples: int = header["samples"]
        self._identity: int = header["identity"]
        self._first_name = decode_path(header["first_file"][0]) if header["first_file"] else None
        self.range_count: int = header["ranges"]
        self.file_count: int = header["files"]
        self.table_bytes: int = header["bytes"]
        self.label, directory = self._parse_notes(header["notes"])
        self.root = self._find_root(decode_path(header["root"]), directory) if root is None else absolute_location(root)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_datasets": IdentityMap()}

    def __repr__(self) -> str:
        return f"RecordedReads({self.location!r})"

    def __len__(self) -> int:
        return self._samples

    def first_path(self) -> str | None:
        return None if self._first_name is None else _resolve(self.root, self._first_name)

    def describes(self, dataset: Any) -> bool:
        return bool(self._datasets.get(dataset))

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        """A file's own ranges precede the first sample that uses it. An error gives one warning, and no ranges."""
        try:
            files, samples = self._look_up(indices)
            changed = self._changed(files[:: len(files) // _CHECKED_FILES_MAX + 1])
        except (OSError, ValueError) as error:
            self._warn_once(f"recorded reads are not prefetched, but training continues: {error}")
            return [[] for _ in indices]
        if changed:
            self._warn_once(f"{self.location} is stale, because {changed[0]} has changed or is gone: remove it to record again")

        unused = {number: file for number, file in enumerate(files) if file.ranges}
        rows = []
        for ranges in samples:
            row: list[Record] = []
            for number, _, _ in ranges:
                if file := unused.pop(number, None):
                    row += [Record(file.path, offset, length) for offset, length in file.ranges]
            row += _records(files, ranges)
            rows.append([record for record in row if record.file not in changed] if changed else row)
        return rows

    def sample_rows(self, indices: Sequence[int]) -> list[list[Record]]:
        """Like `rows`, without the files' own ranges. It raises errors."""
        files, samples = self._look_up(indices)
        return [_records(files, ranges) for ranges in samples]

    def changed_files(self, indices: Sequence[int]) -> list[str]:
        """The files of these samples that are gone or have another size."""
        files, _ = self._look_up(indices)
        return self._changed(files)

    def relocate(self, index: int, files: Iterable[str]) -> bool:
        """Sets `root` from the paths or URLs that a sample reads now. Returns False if none fits the sample's recorded files."""
        observed = set(files)
        recorded = {record.file for record in self.sample_rows([index])[0]}
        if observed & recorded:
            return True
        roots = [root for old in recorded for new in observed if (root := _moved_root(self.root, old, new))]
        self.root = max(sorted(set(roots)), key=roots.count, default=self.root)
        return bool(roots)

    def _request(self, operation: str, **fields: Any) -> dict[str, Any]:
        in_cluster = is_url(self.location)
        path = encode_path(path_of(self.location) if in_cluster else self.location)
        return request(self._agent, self.location, operation, {"path": path, "in_cluster": in_cluster, **fields})

    def _look_up(self, indices: Sequence[int]) -> tuple[list[_TableFile], list[list[list[int]]]]:
        found = self._request("lookup", identity=self._identity, indices=list(map(int, indices)))
        files = [_TableFile(_resolve(self.root, decode_path(name)), size, ranges) for name, size, ranges in found["files"]]
        return files, found["samples"]

    def _changed(self, files: list[_TableFile]) -> list[str]:
        return [file.path for file in files if size_of(self._agent, file.path) != file.size]

    def _parse_notes(self, text: str) -> tuple[str, str]:
        """The label, and the directory in which the table was recorded."""
        try:
            notes = json.loads(text)
            return str(notes["label"]), str(notes["directory"])
        except (ValueError, KeyError, TypeError):
            error = TableError(errno.EIO, "the read table is damaged: its notes are invalid", self.location)
            error.problem = "damaged"
            raise error from None

    def _find_root(self, stored_root: str, recorded_directory: str) -> str:
        beside_table = _resolve(directory_of(self.location), stored_root)
        as_recorded = _resolve(recorded_directory, stored_root)
        if beside_table != as_recorded and self._first_name is not None:
            for root in (beside_table, as_recorded):
                # The place of the recording may be another user's mount, or a cluster that this machine does not reach.
                with suppress(OSError):
                    if size_of(self._agent, _resolve(root, self._first_name)) is not None:
                        return root
        return beside_table

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(message)


def _records(files: list[_TableFile], ranges: list[list[int]]) -> list[Record]:
    return [Record(files[number].path, offset, length) for number, offset, length in ranges]


def _resolve(directory: str, name: str) -> str:
    """`name` may be relative, absolute or a URL."""
    path = name if name.startswith(("/", PREFIX)) else f"{directory.removesuffix('/')}/{name}"
    return url_of(path) if path.startswith(PREFIX) else os.path.normpath(path)


def _moved_root(root: str, old_path: str, new_path: str) -> str | None:
    """Where `root` is after the move that turns `old_path` into `new_path`. None if that is no move of the whole root."""
    old = old_path.split("/")
    new = new_path.split("/")
    while old[-1] and old[-1] == new[-1]:
        old.pop()
        new.pop()
    names = root.split("/")
    return _resolve("/".join(new) + "/", "/".join(names[len(old) :])) if names[: len(old)] == old else None
