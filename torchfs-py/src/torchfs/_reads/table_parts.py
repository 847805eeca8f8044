"""`TableParts`: the parts of an unfinished table. Each is stored atomically, so any process can continue or join them."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import IO

from torchfs._client.agent import Agent, agent_for
from torchfs._client.urls import is_url, path_of
from torchfs._reads import table_io
from torchfs._reads.table import RecordedReads
from torchfs._reads.table_io import TableError
from torchfs.mount import PathLike

PARTS_MAX = 4096

# Only files with such names are removed.
_OWN_NAME = re.compile(r"[0-9a-f]{16}\.(\d+|begun|tmp)")

# The deadline of a join grows with its input.
_JOINED_BYTES_PER_SECOND_MIN = 100_000

_Ranges = Iterable[tuple[str, int, int]]


class TableParts:
    """Sample `i` is in part `i % count`. Parts with another `label`, `count` or number of samples are ignored."""

    def __init__(self, location: PathLike, samples: int, count: int, *, label: str = "", meta: str | None = None) -> None:
        if not 1 <= count <= PARTS_MAX:
            raise ValueError(f"a table has 1 to {PARTS_MAX} parts, not {count}")
        self.location = table_io.absolute_location(location)
        self.samples = samples
        self.count = count
        self.label = label
        self._agent = agent_for(meta)
        self._directory = f"{self.location}.parts"
        self._key = hashlib.sha256(json.dumps([samples, count, label]).encode()).hexdigest()[:16]

    def indices(self, number: int) -> range:
        return range(number, self.samples, self.count)

    def missing(self) -> list[int]:
        """A join removes the parts, so check `is_joined` after this."""
        found = {f"{self._directory}/{name}" for name in table_io.names_in(self._agent, self._directory)}
        return [number for number in range(self.count) if self._part(number) not in found]

    def is_joined(self) -> bool:
        """Whether a table with these samples and this label exists."""
        if table_io.size_of(self._agent, self.location) is None:
            return False
        try:
            table = RecordedReads(self.location, meta=self._agent.meta)
        except (FileNotFoundError, TableError):
            return False
        return len(table) == self.samples and table.label == self.label

    def has_part(self, number: int) -> bool:
        """Whether it is stored, alone or in the table."""
        return table_io.size_of(self._agent, self._part(number)) is not None or self.is_joined()

    def has_other_parts(self) -> bool:
        """Whether the table of another dataset is begun at this location."""
        names = filter(_OWN_NAME.fullmatch, table_io.names_in(self._agent, self._directory))
        return any(not name.startswith(self._key) and not name.endswith(".tmp") for name in names)

    def prepare(self) -> None:
        """Creates the directory of the parts, and marks it for `has_other_parts`."""
        table_io.create_directory(self._agent, self._directory, parents=True)
        with self._unless_joined():
            self._store(io.BytesIO(), f"{self._directory}/{self._key}.begun")

    def write(self, number: int, rows: Iterable[_Ranges], file_ranges: _Ranges = ()) -> None:
        """Stores the ranges of each of `indices(number)`, and those that belong to their files. Vanished files are left out."""
        samples = [list(row) for row in rows]
        if len(samples) != len(self.indices(number)):
            raise ValueError(f"part {number} has {len(self.indices(number))} samples, not {len(samples)}")
        own_ranges: dict[str, list[tuple[int, int]]] = {path: [] for row in samples for path, _, _ in row}
        for path, offset, length in file_ranges:
            own_ranges.setdefault(path, []).append((offset, length))

        files = list(self._stored_files(own_ranges))
        numbers = {path: position for position, (path, _, _) in enumerate(files)}
        fields = {
            "notes": json.dumps({"label": self.label, "directory": table_io.directory_of(self.location)}),
            "files": [(table_io.encode_path(name), size, own_ranges[path]) for path, name, size in files],
            "samples": [[(numbers[path], offset, length) for path, offset, length in row if path in numbers] for row in samples],
        }
        with self._unless_joined(), tempfile.TemporaryFile() as part:
            table_io.request(self._agent, self._part(number), "write", {**fields, "output": table_io.inherited_path(part)})
            self._store(part, self._part(number))

    def join(self) -> None:
        """Replaces the table, and removes the parts. Concurrent joins write the same bytes.

        It raises FileNotFoundError if a part is missing. Before it raises TableError, it removes the damaged parts.
        """
        with self._unless_joined():
            try:
                with self._joined(range(self.count)) as table:
                    self._store(table, self.location)
            except TableError:
                self._remove_damaged_parts()
                raise

        # The table is complete. Other ranks may still remove or add files here.
        with suppress(OSError):
            remove_parts(self._agent, self._directory)

    def _part(self, number: int) -> str:
        return f"{self._directory}/{self._key}.{number}"

    def _store(self, source: IO[bytes], location: str) -> None:
        table_io.store(self._agent, source, location, f"{self._directory}/{os.urandom(8).hex()}.tmp")

    def _stored_files(self, paths: Iterable[str]) -> Iterator[tuple[str, str, int]]:
        """The path, stored name and size of each existing file. On the file system of the table, names are relative to it."""
        directory = table_io.directory_of(self.location)
        device = None if is_url(directory) else os.stat(directory).st_dev
        for path in paths:
            with suppress(FileNotFoundError, NotADirectoryError):
                if is_url(path):
                    name = os.path.relpath(path_of(path), path_of(directory)) if is_url(directory) else path
                    yield path, name, self._agent.stat(path_of(path))["size"]
                else:
                    found = os.stat(path)
                    yield path, os.path.relpath(path, directory) if found.st_dev == device else path, found.st_size

    @contextmanager
    def _joined(self, numbers: Sequence[int]) -> Iterator[IO[bytes]]:
        with tempfile.TemporaryFile() as parts, tempfile.TemporaryFile() as table:
            lengths = [table_io.append_content(self._agent, self._part(number), parts) for number in numbers]
            fields = {"input": table_io.inherited_path(parts), "part_bytes": lengths, "output": table_io.inherited_path(table)}
            table_io.request(self._agent, self._directory, "join", fields, sum(lengths) / _JOINED_BYTES_PER_SECOND_MIN)
            yield table

    def _remove_damaged_parts(self) -> None:
        for number in range(self.count):
            try:
                # A join checks every block of its input.
                with self._joined([number]):
                    pass
            except TableError as error:
                if error.problem != "newer-version":
                    table_io.remove(self._agent, self._part(number))

    @contextmanager
    def _unless_joined(self) -> Iterator[None]:
        """Ignores that files vanish, if the join of another process is the cause."""
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE) or not self.is_joined():
                raise


def remove_parts(agent: Agent, directory: str) -> None:
    """Removes an unfinished table. Raises OSError if its directory has other files."""
    for name in filter(_OWN_NAME.fullmatch, table_io.names_in(agent, directory)):
        table_io.remove(agent, f"{directory}/{name}")
    table_io.remove_directory(agent, directory)
