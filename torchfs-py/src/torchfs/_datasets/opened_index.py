"""`OpenedIndex`: records that are read and announced by their indices, as long as the agent has their dataset.

The rows of a scan are copied from the agent, so neither a new agent nor a saved index needs another scan. Those of a
snapshot's index stay there.
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

from torchfs._client.frozen import StaleFileError
from torchfs._client.listing import spans
from torchfs._datasets.agent_dataset import AgentDataset
from torchfs.records import Range, Record, RecordIndex

_Result = TypeVar("_Result")


class OpenedIndex(RecordIndex):
    _dataset: AgentDataset | None = None
    # Whether only `_dataset` has the rows.
    _is_indexed = False
    _state_ids: tuple[str, ...] = ()

    def __iter__(self) -> Iterator[Record]:
        found = (each for span in spans(len(self)) for each in self._ranges(range(len(self))[span]))
        return (Record(self.files[number], offset, length) for number, offset, length in found)

    def _attach(self, dataset: AgentDataset, file_numbers: Sequence[int]) -> None:
        """`file_numbers` has the position in `files` of each file of the dataset."""
        self._dataset = dataset
        self._file_numbers = file_numbers
        self._opened_files = self.files
        self._snapshot_id = dataset.snapshot_id
        self._state_ids = dataset.state_ids
        self._is_indexed = True
        if not dataset.is_indexed:
            self._ask(self._copy_rows)
            self._is_indexed = False

    def _copy_rows(self, dataset: AgentDataset) -> None:
        raise NotImplementedError

    def _own_ranges(self, positions: Sequence[int]) -> list[Range]:
        return RecordIndex._ranges(self, positions)

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        wanted = list(positions)

        def ask(dataset: AgentDataset) -> list[Range]:
            rows = dataset.rows(wanted)
            places = map(range(len(self)).__getitem__, wanted)
            return list(zip((self._file_numbers[bisect_right(dataset.ends, at)] for at in places), rows.offsets, rows.lengths))

        found = self._ask(ask) if self._is_indexed else None
        return self._own_ranges(wanted) if found is None else found

    def _dataset_id(self) -> str | None:
        # A program may have pointed `files` at a mount.
        dataset = self._dataset
        return dataset.id if dataset and self.files is self._opened_files else None

    def _contents(self, positions: Sequence[int]) -> tuple[list[bytes], list[Any]]:
        """As `AgentDataset.read`. The bounds may be missing."""
        found = None if self._dataset_id() is None else self._ask(lambda dataset: dataset.read(positions))
        return found or (self._read(self._ranges(positions)), [])

    def _ask(self, request: Callable[[AgentDataset], _Result]) -> _Result | None:
        """None if the agent cannot answer. This process then has the rows."""
        if (dataset := self._dataset) is None:
            return None
        try:
            return request(dataset)
        except OSError as error:
            if error.errno == errno.ESTALE and not isinstance(error, StaleFileError):
                raise StaleFileError(error.errno, str(error.strerror).rpartition(": ")[2], error.filename) from None
            if error.errno != errno.EBADF:
                raise

        if self._is_indexed:
            dataset.reopen()
            return request(dataset)
        self._dataset = None
        return None
