"""How ranks share an order. Those of a machine have one for `gather=`."""

from __future__ import annotations

from array import array
from typing import Any

from torchfs._samplers.rehearsal import layers_of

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


def side_by_side(orders: list[array[int]], batch_size: int) -> array[int]:
    """Merges orders that are read concurrently, by taking a batch of each in turn."""
    if len(orders) == 1:
        return orders[0]
    together = array("q")
    for start in range(0, max(map(len, orders), default=0), batch_size):
        for order in orders:
            together.extend(order[start : start + batch_size])
    return together
