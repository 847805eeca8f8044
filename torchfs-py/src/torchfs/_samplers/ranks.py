"""One order for all ranks of a machine, for `gather=` and for mounts that follow only one sequence of epochs."""

from __future__ import annotations

import os
from array import array
from typing import Any

from torchfs._samplers.rehearsal import Draw
from torchfs.prediction import innermost, of_ranks_after


def read_here(sampler: Any, own: array[int]) -> list[array[int]] | None:
    """The concurrent orders of all processes on this machine, or None if another process announces them."""
    size, rank = int(os.environ.get("LOCAL_WORLD_SIZE", "1")), int(os.environ.get("LOCAL_RANK", "0"))
    others = of_ranks_after(sampler, size - 1) if size > 1 else None
    if others is None:
        return [own]
    return None if rank else [own, *(Draw(other).indices for other in others)]


def ranks_clash(sampler: Any) -> bool:
    """Whether other ranks may read on this machine and their orders are unknown."""
    size = os.environ.get("LOCAL_WORLD_SIZE")
    if size is None:
        return getattr(innermost(sampler), "num_replicas", 1) > 1
    return int(size) > 1 and of_ranks_after(sampler, 1) is None


def side_by_side(orders: list[array[int]], batch_size: int) -> array[int]:
    """Merges orders that are read concurrently, by taking a batch of each in turn."""
    if len(orders) == 1:
        return orders[0]
    together = array("q")
    for start in range(0, max(map(len, orders), default=0), batch_size):
        for order in orders:
            together.extend(order[start : start + batch_size])
    return together
