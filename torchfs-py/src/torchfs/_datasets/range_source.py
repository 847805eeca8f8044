"""`RangeSource`: the byte ranges that the samples of a foreign dataset read. An order looks them up one part at a time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torchfs._client.agent import Agent
from torchfs.records import Record


class RangeSource:
    """An implementation can be pickled. Its ranges are hints, so they never decide what a sample contains."""

    # The agent for its URLs, unless that is the default one.
    _agent: Agent | None = None
    # The path or URL of its table, if it has one.
    location: str | None = None
    # The warning that has told why it has no ranges at all.
    warning: str | None = None

    def __len__(self) -> int:
        """The number of samples."""
        raise NotImplementedError

    def first_path(self) -> str | None:
        """Any of its files, which identifies the mount or the agent. None if it has no files."""
        raise NotImplementedError

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        """The ranges of each of up to 65,536 samples, with absolute paths or URLs. Any thread may call it."""
        raise NotImplementedError

    def describes(self, dataset: Any) -> bool:
        """Whether it was made for this object."""
        raise NotImplementedError


class SharedPages(Record):
    """Whole pages that many samples share, so the page cache tends to have them. They are advised, but no order names them."""

    __slots__ = ()
