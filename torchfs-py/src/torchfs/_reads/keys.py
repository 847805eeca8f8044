"""`KeyedReads`: the table of a dataset whose keys are not the numbers 0 to n. The sorted keys are numbered."""

from __future__ import annotations

import hashlib
import io
import operator
import pickle
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torchfs._datasets.range_source import RangeSource
from torchfs._reads.table import RecordedReads
from torchfs.records import Record


def pickled_key(key: Any) -> bytes:
    """Equal keys give equal bytes, also in another run. Many keys have no hash, and their `repr` omits parts."""
    with suppress(TypeError):
        key = operator.index(key)
    output = io.BytesIO()
    pickler = pickle.Pickler(output, 4)
    # Otherwise the bytes show which equal parts are one object.
    pickler.fast = True
    pickler.dump(key)
    return output.getvalue()


def label_of(keys: Sequence[bytes] | None) -> str:
    """Distinguishes the tables of one length."""
    return "" if keys is None else _digest(b"".join(map(_digest, keys))).hex()


class KeyedReads(RangeSource):
    """One further sample without ranges stands for all keys that were not recorded."""

    def __init__(self, table: RecordedReads, keys: Sequence[bytes], *, has_batches: bool) -> None:
        self._table = table
        self._agent = table._agent
        self._numbers = {_digest(key): number for number, key in enumerate(keys)}
        self._has_batches = has_batches
        self.location = table.location

    def __len__(self) -> int:
        return len(self._table) + 1

    def first_path(self) -> str | None:
        return self._table.first_path()

    def describes(self, dataset: Any) -> bool:
        return False

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        unknown = len(self._table)
        found = iter(self._table.rows([index for index in indices if index != unknown]))
        return [[] if index == unknown else next(found) for index in indices]

    def numbered(self, item: Any) -> int | list[int]:
        """The number of the key that a sampler yields, or those of a batch."""
        # A batch without a length may be an iterator, which only the loader may consume.
        return list(map(self._number, item)) if self._has_batches and hasattr(item, "__len__") else self._number(item)

    def _number(self, key: Any) -> int:
        try:
            return self._numbers[_digest(pickled_key(key))]
        except Exception:
            # Pickling runs the program's code.
            return len(self._table)


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=8).digest()
