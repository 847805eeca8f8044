"""`AgentDataset`: lines or tar members that the agent has found, once for all processes of its machine."""

from __future__ import annotations

import errno
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import accumulate
from operator import sub
from typing import Any
from weakref import WeakValueDictionary

from torchfs._client import url_reads
from torchfs._client.agent import NOWHERE, Agent, path_column
from torchfs._client.connection import Header, little_endian, os_error
from torchfs._client.frozen import StaleFileError
from torchfs._client.listing import spans
from torchfs._client.urls import PREFIX, is_url, path_of
from torchfs._datasets.indexed_files import IndexedFile, explained, file_version, refuse_live_files
from torchfs._datasets.line_scan import ScannedLines, ScanProgress
from torchfs._datasets.splits import has_splits
from torchfs.notices import warn

Versions = list[tuple[str, IndexedFile]]

# The errors of a request whose files or arguments the agent does not take.
REFUSALS = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.E2BIG, *NOWHERE})

# The ids in one request.
DROPPED_MAX = 256


@dataclass(eq=False, repr=False)
class AgentDataset:
    """Its requests raise EBADF if the running agent does not have it."""

    agent: Agent
    select: Header
    files: Versions
    # The position behind the last record of each file.
    ends: list[int]
    id: str = ""
    # Whether the index of a snapshot has any of its files.
    is_indexed: bool = True
    snapshot_id: str | None = None
    state_ids: tuple[str, ...] = ()
    has_skipped: bool = False
    # A text for each archive in which later members replace earlier ones.
    warnings: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        _alive[id(self)] = self

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _alive[id(self)] = self

    @staticmethod
    def open(agent: Agent, urls: list[str], select: Header) -> AgentDataset:
        header: Header = {"op": "open_dataset", "count": len(urls), "select": select, "dropped": _take_dropped()}
        payload = [path_column(list(map(path_of, urls)))]
        with closing(ScanProgress(0, f"finding {select['of']}")) as bar:
            answer = agent.request_with_progress(header, payload, lambda it: bar.show(it["scanned_bytes"], it["total_bytes"]))

        files = []
        counts = []
        for path, inode, version, size, mtime_ns, count, *_ in answer["files"]:
            files.append((PREFIX + path, IndexedFile(inode, size, mtime_ns, version=version)))
            counts.append(count)
        dataset = AgentDataset(
            agent,
            select,
            files,
            ends=list(accumulate(counts)),
            id=answer["dataset"],
            is_indexed=answer["indexed"],
            snapshot_id=answer["snapshot"],
            state_ids=tuple(answer["state_ids"] or ()),
            has_skipped=answer["skipped"] > 0,
            warnings=answer["warnings"],
        )
        _opened.add(dataset.id)
        return dataset

    def reopen(self) -> None:
        """Raises ESTALE unless all files still have their versions."""
        try:
            again = AgentDataset.open(self.agent, [file for file, _ in self.files], self.select)
        except OSError as error:
            if error.errno in REFUSALS:
                self._check_versions()
            raise
        if again.ends != self.ends or [it.key for _, it in again.files] != [it.key for _, it in self.files]:
            self._check_versions()
            raise explained(OSError(errno.ESTALE, ""), self.files[0][0])
        # Snapshots share their unchanged files.
        if self.snapshot_id and again.snapshot_id not in (None, self.snapshot_id):
            raise StaleFileError(errno.ESTALE, "the snapshot was replaced, so make the dataset again", self.files[0][0])
        self.id = again.id

    def counts(self) -> list[int]:
        return list(map(sub, self.ends, [0, *self.ends]))

    def rows(self, positions: Iterable[int]) -> ScannedLines:
        """A member of an archive has the number 0."""
        found = ScannedLines(array("q"), array("I"), array("I"))
        for count, payload in self._columns(positions, names=False):
            found.offsets.extend(little_endian(array("q", payload[: 8 * count])))
            found.lengths.extend(little_endian(array("I", payload[8 * count : 12 * count])))
            found.numbers.extend(little_endian(array("I", payload[12 * count :])))
        return found

    def names(self) -> list[str]:
        texts = (text.decode(errors="surrogateescape") for _, text in self._columns(range(self.ends[-1]), names=True))
        return [name for text in texts for name in text.split("\0")[:-1]]

    def read(self, positions: Iterable[int]) -> tuple[list[bytes], list[Any]]:
        """The bytes of records, and the bounds of their fields if they have any. Raises the first error."""
        request = {"dataset": self.id, "fields": self.select["of"] == "samples"}
        contents: list[bytes] = []
        bounds: list[Any] = []
        for some in self._parts(positions):
            found, answer = self.agent.read_indices(request, some, self._path_of(some[0]))
            if errors := answer["errors"]:
                path = self._path_of(some[errors[0]["index"]])
                raise explained(os_error(errors[0], path), PREFIX + path)
            if url_reads.log is not None:
                rows = self.rows(some)
                for position, offset, length in zip(some, rows.offsets, rows.lengths):
                    url_reads.note(self._path_of(position), offset, length)
            contents += found
            bounds += answer.get("fields", ())
        return contents, bounds

    def _columns(self, positions: Iterable[int], *, names: bool) -> Iterator[tuple[int, bytes]]:
        for some in self._parts(positions):
            header = {"op": "dataset_rows", "dataset": self.id, "count": len(some), "names": names}
            path = self._path_of(some[0])
            yield len(some), self.agent.request_payload(header, [little_endian(some).tobytes()], path)

    def _parts(self, positions: Iterable[int]) -> Iterator[array[int]]:
        wanted = array("I", map(range(self.ends[-1]).__getitem__, positions))
        return (wanted[span] for span in spans(len(wanted)))

    def _path_of(self, position: int) -> str:
        return self.files[bisect_right(self.ends, position)][0][len(PREFIX) :]

    def _check_versions(self) -> None:
        for file, version in self.files:
            try:
                if file_version(self.agent, file).key != version.key:
                    raise OSError(errno.ESTALE, "")
            except OSError as error:
                raise explained(error, file) from None


# The datasets of this process, and the ids that an agent holds for it.
_alive: WeakValueDictionary[int, AgentDataset] = WeakValueDictionary()
_opened: set[str] = set()


def _take_dropped() -> list[str]:
    """The ids of some datasets that this process no longer has. The agent may then free their scans."""
    # Other threads may open datasets meanwhile.
    opened, alive = list(_opened), _alive.valuerefs()
    kept = {dataset.id for reference in alive if (dataset := reference()) is not None}
    dropped = [each for each in opened if each not in kept][:DROPPED_MAX]
    _opened.difference_update(dropped)
    return dropped


def open_records(
    agent: Agent, paths: list[str], select: Header, walk: Callable[[list[str]], Versions], scan: Callable[[Versions], object]
) -> tuple[Versions, AgentDataset | None]:
    """The files of `named_paths`, and their dataset unless the caller must scan them.

    `walk` and `scan` are what the caller does with local files. They explain whatever the agent skips or refuses, so
    a URL gives the exceptions of a local copy.
    """
    if not paths or not all(map(is_url, paths)):
        return walk(paths), None

    try:
        dataset = AgentDataset.open(agent, paths, select)
    except OSError as error:
        if error.errno not in REFUSALS:
            raise
        found = walk(paths)
        if _is_about_content(error, found, scan):
            return found, None
        # The walk knows more of the program's choice, such as its suffixes.
        try:
            dataset = AgentDataset.open(agent, [file for file, _ in found], select)
        except OSError as again:
            if not _is_about_content(again, found, scan):
                raise
            return found, None
    else:
        # An agent of 0.7 refuses neither splits nor live files.
        if dataset.has_skipped or has_splits(paths, (file for file, _ in dataset.files)):
            walk(paths)
        else:
            refuse_live_files(agent, dataset.files)
    return dataset.files, dataset


def _is_about_content(error: OSError, files: Versions, scan: Callable[[Versions], object]) -> bool:
    """Whether the agent refuses one of these files. `scan` usually raises its own error for it."""
    reason = str(error.strerror)
    named = (each for each in files if error.errno == errno.EINVAL and reason.startswith(f"{path_of(each[0])}: "))
    if refused := next(named, None):
        scan([refused])
        warn(f"each process scans these files, because the agent refuses {reason}")
    return refused is not None
