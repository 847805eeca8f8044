"""Predicts the next order of a sampler without changing the sampler or its random numbers."""

import copy
from typing import Any, List, Optional

import torch
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler
from torch.utils.data.distributed import DistributedSampler

_RANDOM = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


def next_time(sampler: Any, epochs: int) -> Optional[Any]:
    """A sampler that yields the next order of `sampler` now, or None if the order is unpredictable. Deprecated.

    The order is predictable if it depends on a seed and an epoch number, which grows by `epochs`, or on a generator that only
    the sampler uses. It is unpredictable with PyTorch's global generator, which the model uses, too, and for subclasses,
    which may behave differently.
    """
    kind = type(sampler)
    if kind is SequentialSampler:
        return sampler
    if kind is DistributedSampler:
        ahead = copy.copy(sampler)
        ahead.set_epoch(sampler.epoch + epochs)
        return ahead
    if kind in _RANDOM and sampler.generator is not None:
        ahead = copy.copy(sampler)
        ahead.generator = torch.Generator(device=sampler.generator.device)
        ahead.generator.set_state(sampler.generator.get_state())
        return ahead
    if kind is BatchSampler:
        inner = next_time(sampler.sampler, epochs)
        if inner is not None:
            return BatchSampler(inner, sampler.batch_size, sampler.drop_last)
    return None


def innermost(sampler: Any) -> Any:
    """The sampler inside of a BatchSampler; other samplers are returned unchanged."""
    while type(sampler) is BatchSampler:
        sampler = sampler.sampler
    return sampler


def epoch_of(sampler: Any) -> Optional[int]:
    """The epoch number set by `set_epoch`. Deprecated."""
    epoch = getattr(innermost(sampler), "epoch", None)
    return epoch if isinstance(epoch, int) else None


def draws_from(sampler: Any) -> Optional[int]:
    """The number of samples that a sampler chooses from, if it is known."""
    inner = innermost(sampler)
    source = inner.dataset if isinstance(inner, DistributedSampler) else getattr(inner, "data_source", None)
    return len(source) if hasattr(source, "__len__") else None


def of_ranks_after(sampler: Any, count: int) -> Optional[List[Any]]:
    """The samplers of the next `count` ranks of the same training, or None if they are unknown."""
    kind = type(sampler)
    if kind is DistributedSampler:
        others = [copy.copy(sampler) for _ in range(count)]
        for after, other in enumerate(others, 1):
            other.rank = sampler.rank + after
        return others
    if kind is BatchSampler:
        others = of_ranks_after(sampler.sampler, count)
        return others and [BatchSampler(other, sampler.batch_size, sampler.drop_last) for other in others]
    return None
