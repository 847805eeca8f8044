"""The positions of the training loaders in a checkpoint of Lightning: one for each loader of each process.

If a count of batches determines the rest of a pass, the sampler's state is the position. Otherwise the loader's state is.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.utils.data import DataLoader

from torchfs._frameworks.stateful_loaders import has_yielded, is_replayed, sampler_of, sampler_state_in
from torchfs._orders.packing import PackedLoader
from torchfs._samplers.mix import Mix, _without_snapshot
from torchfs.notices import package_of
from torchfs.resumable import ResumableSampler


class LoaderPosition(NamedTuple):
    # Unless `is_counted`, it only tells the dataset, and where a mix is after the epoch.
    sampler: dict[str, Any] | None = None
    is_counted: bool = False
    loader: Any = None

    @classmethod
    def of_state(cls, loader: Any, state: Any) -> LoaderPosition:
        """What `state` tells about `loader`. A checkpoint of release 0.7 has only that."""
        if not is_stateful(loader):
            return cls()
        if order_of(loader) is None:
            return cls(loader=state)
        if isinstance(loader, PackedLoader):
            own = state.get(loader._key) or state.get("rank 0") if isinstance(state, Mapping) else None
            return cls(json.loads(own)["cursor"]["sampler"], loader=state) if own else cls()
        # After `fit`, a loader has the state of a new pass.
        return cls(sampler_state_in(state), loader=state) if has_yielded(state) else cls()

    def is_exact(self) -> bool:
        return self.is_counted or self.loader is not None

    def refusal(self, sampler: ResumableSampler) -> ValueError | None:
        """Why `sampler` cannot resume here."""
        try:
            if self.sampler is not None:
                copy.copy(sampler).load_state_dict(self.sampler)
        except ValueError as error:
            return error
        return None

    def shares_source(self, sampler: ResumableSampler) -> bool:
        """Whether `sampler` is a mix whose next epoch depends on what this position has taken of a source."""
        mix = sampler._mix
        if not (mix and self.sampler and "mix" in self.sampler):
            return False
        if len(mix.sources) == 1 and mix.epoch_samples == mix.sources[0].samples:
            return False
        saved = Mix.parse(self.sampler["mix"], self.sampler["samples"])
        return not {_without_snapshot(each.id) for each in saved.sources}.isdisjoint(
            _without_snapshot(each.id) for each in mix.sources
        )


def saved_positions(loaders: list[Any], positions: list[LoaderPosition]) -> dict[str, Any]:
    """What a checkpoint stores for this process."""
    return {"ranks": _ranks(loaders), "positions": [each._asdict() for each in positions]}


def gather_positions(trainer: Any, loaders: list[Any], own: dict[str, Any]) -> list[dict[str, Any]]:
    """Those of each process, or only `own` if all share them. Lightning saves on all processes together."""
    has_group = trainer.world_size > 1 and dist.is_available() and dist.is_initialized()
    is_shared = all(ranks == trainer.world_size for _, ranks in own["ranks"]) and not _has_packed(loaders)
    if is_shared or not has_group:
        return [own]
    processes: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(processes, own)
    return processes


def select_positions(trainer: Any, loaders: list[Any], processes: list[dict[str, Any]]) -> list[LoaderPosition]:
    """Those of this process. They are empty if the checkpoint has other loaders, or does not tell which are its own."""
    if len(processes) == trainer.world_size:
        candidates = [processes[trainer.global_rank]]
    else:
        candidates = [each for each in processes if each["ranks"] == _ranks(loaders)] or processes
    samplers = [[position["sampler"] for position in each["positions"]] for each in candidates]
    if samplers.count(samplers[0]) < len(samplers):
        if _has_packed(loaders):
            raise ValueError(f"the state is of {len(processes)} ranks, and cannot resume with {trainer.world_size}")
    elif len(samplers[0]) == len(loaders):
        positions = [LoaderPosition(**each) for each in candidates[0]["positions"]]
        # The program may have another kind of loader now.
        return [each._replace(loader=LoaderPosition.of_state(its, each.loader).loader) for its, each in zip(loaders, positions)]
    return [LoaderPosition()] * len(loaders)


def order_of(loader: Any) -> ResumableSampler | None:
    """The sampler that the program has made for a loader whose position the checkpoint keeps."""
    if isinstance(loader, PackedLoader):
        return None if loader._is_validation else loader._original
    return sampler_of(loader)


def is_stateful(loader: Any) -> bool:
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def has_own_state(loader: Any) -> bool:
    """Whether its state has more than the position of its sampler."""
    is_standard = package_of(type(loader).__module__) == "torchdata" and not hasattr(loader.dataset, "state_dict")
    return is_stateful(loader) and not is_standard


def batch_size_of(loader: Any) -> int | None:
    """None unless the position of its sampler determines the remaining batches."""
    if not isinstance(loader, DataLoader) or not getattr(loader, "in_order", True) or is_replayed(loader):
        return None
    batches: Any = loader.batch_sampler
    if batches is None:
        return 1
    # A subclass may group the samples in any way.
    return batches.batch_size if package_of(type(batches).__module__) in ("torch", "torchdata") else None


def _ranks(loaders: list[Any]) -> list[list[int]]:
    return [[int(each.rank), int(each.num_replicas)] for each in map(order_of, loaders) if each is not None]


def _has_packed(loaders: list[Any]) -> bool:
    return any(isinstance(each, PackedLoader) for each in loaders)
