"""`RankPartition`: gives each rank a contiguous part of a pass, although the ranks take their places in turn.

Saved states refer to this order, so its arithmetic must not change.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence


class RankPartition:
    """When the number of ranks changes, the unread ends of all parts are joined and partitioned again.

    history: the place from which each number of ranks applies, in ascending order. The first is not above 0.
    """

    def __init__(self, length: int, history: Sequence[tuple[int, int]]) -> None:
        ranks_by_place = {max(place, 0): ranks for place, ranks in history if place < length}
        self._length = length
        self._starts = list(ranks_by_place)
        self._ranks = list(ranks_by_place.values())
        # For each stage but the last: what it left unread before each part.
        self._unread = [
            [_before(length - start, ranks, part) - _before(end - start, ranks, part) for part in range(ranks)]
            for start, end, ranks in zip(self._starts, self._starts[1:], self._ranks)
        ]

    def position(self, place: int) -> int:
        starts = self._starts
        stage = bisect_right(starts, place) - 1
        step, part = divmod(place - starts[stage], self._ranks[stage])
        position = _before(self._length - starts[stage], self._ranks[stage], part) + step
        for earlier in reversed(range(stage)):
            parts = bisect_right(self._unread[earlier], position)
            position += _before(starts[earlier + 1] - starts[earlier], self._ranks[earlier], parts)
        return position


def _before(places: int, ranks: int, part: int) -> int:
    """How many of the first places belong to the parts before this one."""
    return part * (places // ranks) + min(part, places % ranks)
