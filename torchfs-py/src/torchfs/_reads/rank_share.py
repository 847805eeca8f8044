"""`RankShare`: the parts and samples that one rank of a job loads first. No other rank has the same."""

from __future__ import annotations

import math
import os
import random
import sys
from collections.abc import Sequence

from torchfs._reads.table_parts import PARTS_MAX

_PART_SAMPLES_MIN = 32


class RankShare:
    def __init__(self, samples: int) -> None:
        rank, self.ranks = _rank_and_count()
        self.rank = rank % self.ranks
        self._samples = samples
        # It balances the work that a kill loses against the cost of storing each part.
        self.part_count = max(min(math.isqrt(samples), samples // _PART_SAMPLES_MIN, PARTS_MAX), 1)
        self.own_parts = range(self.rank, self.part_count, self.ranks)

    def part_order(self) -> list[int]:
        """The rank's own parts, and then the last ones of the others. Each rank takes those in another order."""
        others = [number for number in range(self.part_count) if number not in self.own_parts]
        random.Random(self.rank).shuffle(others)
        return [*self.own_parts, *sorted(others, key=lambda number: -(number // self.ranks))]

    def own_samples(self, order: Sequence[int]) -> Sequence[int]:
        """Those for a probe. `order` has samples of the rank's sampler, which a framework may not have divided yet."""
        own = [index for index in dict.fromkeys(order) if index % self.ranks == self.rank]
        return own or order or range(self.rank % self._samples, self._samples, self.ranks)


def _rank_and_count() -> tuple[int, int]:
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    # Lightning starts its ranks without RANK.
    for names in (("RANK", "WORLD_SIZE"), ("SLURM_PROCID", "SLURM_NTASKS"), ("LOCAL_RANK", "WORLD_SIZE")):
        rank, ranks = (os.environ.get(name, "") for name in names)
        if rank.isdecimal() and ranks.isdecimal() and int(ranks):
            return int(rank), int(ranks)
    return 0, 1
