"""`FrozenDirectory`: a dataset's directory in a snapshot. `IndexedListing`: rows of its index, which stay in the agent."""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import ClassVar, NamedTuple

from torchfs._client import url_reads
from torchfs._client.agent import NOWHERE, Agent
from torchfs._client.connection import Header, little_endian, os_error
from torchfs._client.listing import NAMES_AT_ONCE, spans
from torchfs._client.urls import url_of
from torchfs.notices import warn


class RowGroup(NamedTuple):
    """A class or an archive. `rows` is None for an archive whose members the index lacks."""

    name: str
    inode: int
    size: int
    rows: int | None
    bytes: int


class IndexRows(NamedTuple):
    offsets: array[int]
    sizes: array[int]
    text: bytes

    def names(self) -> list[str]:
        return self.text.decode(errors="surrogateescape").split("\0")[:-1]


@dataclass(frozen=True)
class FrozenDirectory:
    """Requests that are bound to it read this snapshot, or raise ESTALE within 10 seconds after its path has lost it."""

    agent: Agent
    path: str
    inode: int
    snapshot_id: str
    has_index: bool
    # Whether the index has no links, special files or unfinished uploads below it.
    is_plain: bool
    # As in agent-protocol.md.
    state_ids: tuple[str, ...] = ()

    @staticmethod
    def open(agent: Agent, path: str) -> FrozenDirectory | None:
        """None for live data, and for a path that leads to no directory."""
        try:
            answer = agent.answers({"op": "open_frozen", "path": path}, path=path, repeatable=True)[-1]
        except OSError as error:
            if error.errno not in NOWHERE:
                raise
            return None
        if answer["inode"] is None:
            return None
        if reason := answer["index_error"]:
            warn(f"{url_of(path)} is listed without its index: {reason}")
        index = answer["index"]
        is_plain = index is not None and not (index["links"] or index["special_files"] or index["has_uploads"])
        state_ids = tuple(answer["state_ids"] or ())
        return FrozenDirectory(agent, path, answer["inode"], answer["snapshot"], index is not None, is_plain, state_ids)

    def select(self, of: str, suffixes: Sequence[str] | None) -> tuple[IndexedListing, list[RowGroup]] | None:
        """Rows of the index and their groups, as `select` in agent-protocol.md. None if a walk may find others."""
        if not self.is_plain or not all(map(str.isascii, suffixes or ())):
            return None
        # The agent ignores the case of a suffix, and a dataset compares it with names in lower case.
        chosen = None if suffixes is None else tuple(each for each in suffixes if each == each.lower())
        header = {"op": "open_frozen", "path": self.path, "bound": self.inode, "select": {"of": of, "suffixes": chosen}}
        answers = self.agent.answers(header, path=self.path, repeatable=True)
        if answers[-1]["count"] is None:
            return None
        groups = [RowGroup(*each[:5]) for answer in answers for each in answer["groups"]]
        last = answers[-1]
        return IndexedListing(self, of, chosen, last["count"], last["bytes"], last["large"]), groups

    def select_large(self, of: str, suffixes: Sequence[str]) -> tuple[IndexedListing, list[RowGroup]] | None:
        """As `select`, if the files are so many that the library would leave them in the index."""
        found = self.select(of, suffixes)
        return found if found and found[0].count and found[0].is_large else None


@dataclass(frozen=True)
class IndexedListing:
    """Stands for a `Listing`. It takes no memory for its rows, and each use of them is a request."""

    directory: FrozenDirectory
    of: str
    suffixes: tuple[str, ...] | None
    count: int = field(compare=False)
    total_bytes: int = field(compare=False)
    # Whether the library would leave so many files in the index.
    is_large: bool = field(default=True, compare=False)

    is_indexed: ClassVar[bool] = True
    # An order may consist of indices.
    digest: ClassVar[str] = "index"

    def __len__(self) -> int:
        return self.count

    @property
    def fields(self) -> Header:
        """What names it in a request, beside its path."""
        return {"bound": self.directory.inode, "select": {"of": self.of, "suffixes": self.suffixes}}

    def rows(self, numbers: Iterable[int]) -> IndexRows:
        wanted, path = array("I", numbers), self.directory.path
        offsets, sizes, texts = array("Q"), array("Q"), []
        for start in range(0, len(wanted), NAMES_AT_ONCE):
            some = little_endian(wanted[start : start + NAMES_AT_ONCE])
            header = {"op": "index_rows", "path": path, "count": len(some), **self.fields}
            payload = self.directory.agent.request_payload(header, [some.tobytes()], path)
            offsets += little_endian(array("Q", payload[: 8 * len(some)]))
            sizes += little_endian(array("Q", payload[8 * len(some) : 16 * len(some)]))
            texts.append(payload[16 * len(some) :])
        return IndexRows(offsets, sizes, b"".join(texts))

    def names(self, numbers: Iterable[int]) -> list[str]:
        return self.rows(numbers).names()

    @cached_property
    def sizes(self) -> array[int]:
        return self.rows(range(self.count)).sizes

    def read(self, numbers: Iterable[int], *, with_names: bool) -> tuple[list[bytes], list[str]]:
        """The bytes of each file, and their names if they are wanted. Raises the first error."""
        wanted = array("I", numbers)
        agent = self.directory.agent
        path = self.directory.path
        fields = {"directory": path, **self.fields, **({"names": True} if with_names else {})}
        results: list[bytes] = []
        names: list[str] = []
        for some in map(wanted.__getitem__, spans(len(wanted))):
            found, answer = agent.read_indices(fields, some, path)
            if errors := answer["errors"]:
                raise os_error(errors[0], os.path.join(path, *self.names([some[errors[0]["index"]]])))
            results += found
            if url_reads.log is not None:
                rows = self.rows(some)
                agent.note_reads(rows.names(), rows.offsets, found, path)
            if with_names:
                names += answer["names"]
        return results, names
