"""The ranks of the job. Only the process group says which they are, because launchers also start independent programs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice

import torch.distributed as dist

# The number of processes that torchrun, srun, Open MPI and MPICH have started. SLURM_NTASKS is also set without srun.
_SIZE_VARIABLES = ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")

_SAMPLES_PER_CHECK = 16


def group_ranks() -> tuple[int, int] | None:
    """The rank of this process and the number of ranks, if there is a process group."""
    return (dist.get_rank(), dist.get_world_size()) if dist.is_available() and dist.is_initialized() else None


def refuse_several_processes() -> None:
    """For a sampler that needs its ranks now, and has none."""
    for name in _SIZE_VARIABLES:
        size = os.environ.get(name, "")
        if size.isdecimal() and int(size) > 1:
            raise ValueError(
                f"there are several ranks, but no process group yet ({name} is {size}), so all would get the same samples: "
                "call init_process_group before the loader is used, or pass num_replicas= and rank= to the sampler"
            )


def while_alone(samples: Iterator[int]) -> Iterator[int]:
    """The samples of a pass that has begun without ranks."""
    while some := list(islice(samples, _SAMPLES_PER_CHECK)):
        if (ranks := group_ranks()) and ranks[1] > 1:
            raise RuntimeError(
                "torchfs: this pass began before the process group, so all ranks would get the same samples: "
                "call init_process_group first, or pass num_replicas= and rank= to the sampler"
            )
        yield from some
