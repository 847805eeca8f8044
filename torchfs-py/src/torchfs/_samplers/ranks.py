"""How ranks share an order. Those of a machine have one for `gather=`, and on mounts that follow only one sequence of epochs."""

from __future__ import annotations

import os
from array import array
from typing import Any

from torchfs._samplers.rehearsal import Draw, layers_of
from torchfs.prediction import innermost, of_ranks_after

# The samplers with which Accelerate and Lightning divide another one, and their attribute for the number of ranks.
_DIVIDERS = {"BatchSamplerShard": "num_processes", "DistributedSamplerWrapper": "num_replicas"}


def refuse_divided_twice(sampler: Any) -> None:
    """Raises ValueError if a framework divides what is already one rank's share. Another number of shares may be folds."""
    ranks, divider = 1, ""
    for layer in layers_of(sampler):
        name = type(layer).__name__
        if ranks > 1 and getattr(layer, "num_replicas", None) == ranks:
            raise ValueError(
                f"the loader is divided among {ranks} ranks twice, by {name} and by {divider}, so an epoch would have "
                f"1/{ranks} of the samples: keep it out of Accelerate's prepare, or give Lightning use_distributed_sampler=False"
            )
        if name in _DIVIDERS:
            ranks, divider = getattr(layer, _DIVIDERS[name], 1), name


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
