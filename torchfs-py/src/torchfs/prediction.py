"""What a sampler of PyTorch draws from."""

from typing import Any, Optional

from torch.utils.data import BatchSampler
from torch.utils.data.distributed import DistributedSampler


def innermost(sampler: Any) -> Any:
    """The sampler inside of a BatchSampler; other samplers are returned unchanged."""
    while type(sampler) is BatchSampler:
        sampler = sampler.sampler
    return sampler


def draws_from(sampler: Any) -> Optional[int]:
    """The number of samples that a sampler chooses from, if it is known."""
    inner = innermost(sampler)
    source = inner.dataset if isinstance(inner, DistributedSampler) else getattr(inner, "data_source", None)
    return len(source) if hasattr(source, "__len__") else None
