"""The two full shuffles: `KeyedPermutation` is computed for any place, and `stored_samples` is that of DistributedSampler.

Saved states refer to these orders, so their constants and their arithmetic must not change.
"""

from __future__ import annotations

import hashlib
import math
import struct
import weakref
from collections.abc import Iterator
from typing import Any

import torch

# A pair of rounds changes the row and then the column.
_ROUND_PAIRS = 3
# Odd, and below 2**31.
_FIRST_FACTOR, _SECOND_FACTOR = 0x5BD1E995, 0x6C8E9CF5

# So many places are computed or listed at a time. PyTorch starts no threads for them.
_PLACES_AT_ONCE = 4096

# The stored shares that are being read. A rehearsal and the real pass have the same one.
_shares: weakref.WeakValueDictionary[tuple[int, int, range], torch.Tensor] = weakref.WeakValueDictionary()


class KeyedPermutation:
    """A Feistel network over the cells of the smallest near-square that has `length` of them.

    A result beyond `length` goes through the network again (cycle walking). Less than one row of the cells is beyond it.
    It uses no generator of random numbers, and no value leaves int64. So it is the same with every version of PyTorch.
    """

    def __init__(self, length: int, seed: int, epoch: int) -> None:
        self._length = length
        self._columns = math.isqrt(max(length - 1, 0)) + 1
        self._rows = -(-length // self._columns)
        keys = hashlib.blake2b(f"{length} {int(seed)} {int(epoch)}".encode(), digest_size=8 * _ROUND_PAIRS).digest()
        self._keys = list(struct.iter_unpack("<II", keys))

    def samples(self, places: range) -> Iterator[int]:
        """The samples at `places`. Places beyond the end continue at the beginning."""
        for start in range(0, len(places), _PLACES_AT_ONCE):
            some = places[start : start + _PLACES_AT_ONCE]
            steps = torch.arange(len(some), dtype=torch.int64, device="cpu")
            yield from self.at((steps * some.step + some.start) % self._length).tolist()

    def at(self, places: torch.Tensor) -> torch.Tensor:
        """The samples at `places`, which are below the length."""
        samples = self._permuted(places)
        while (is_beyond := samples >= self._length).any():
            samples[is_beyond] = self._permuted(samples[is_beyond])
        return samples

    def at_one(self, place: int) -> int:
        while (place := self._permuted(place)) >= self._length:
            pass
        return place

    def _permuted(self, cells: Any) -> Any:
        row, column = cells // self._columns, cells % self._columns
        for row_key, column_key in self._keys:
            row = (row + _hashed(column ^ row_key)) % self._rows
            column = (column + _hashed(row ^ column_key)) % self._columns
        return row * self._columns + column


def stored_samples(length: int, seed: int, places: range) -> Iterator[int]:
    """The samples at `places` of `torch.randperm`. Places beyond the end continue at the beginning."""
    share = _shares.get((length, seed, places))
    if share is None:
        order = torch.randperm(length, generator=torch.Generator().manual_seed(seed), device="cpu")
        inside = order[places.start : places.stop : places.step]
        padding = [place % length for place in places[len(inside) :]]
        share = _shares[length, seed, places] = torch.cat([inside, order[padding]])
        del order, inside
    for start in range(0, len(share), _PLACES_AT_ONCE):
        yield from share[start : start + _PLACES_AT_ONCE].tolist()


def _hashed(values: Any) -> Any:
    """Takes 32 bits, and returns 39."""
    product = values * _FIRST_FACTOR
    return (((product ^ (product >> 32)) & 0xFFFFFFFF) * _SECOND_FACTOR) >> 24
