"""Samplers that repeat another one, so that workers never restart. Each pass may take a new seed, so none is known early."""

from __future__ import annotations

from typing import Any

from torch.utils.data import BatchSampler

from torchfs._datasets.attributes import codes_in

# Code with no other names passes the items on as they are.
_NAMES = frozenset(
    {"StopIteration", "chain", "count", "epoch", "from_iterable", "hasattr", "iter", "itertools", "next", "repeat", "set_epoch"}
)


def repeater_in(sampler: Any) -> tuple[Any, str] | None:
    """Such a sampler, also below a BatchSampler, and the name of its attribute with the other one."""
    outer = sampler.sampler if type(sampler) is BatchSampler else sampler
    code = getattr(getattr(type(outer), "__iter__", None), "__code__", None)
    if code is None or hasattr(type(outer), "__len__"):
        return None
    names = {name for each in codes_in(code) for name in each.co_names} - _NAMES
    name = names.pop() if len(names) == 1 else ""
    return (outer, name) if name.endswith("sampler") and name in getattr(outer, "__dict__", ()) else None
