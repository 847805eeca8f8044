"""Makes the ranks compare the dataset of an announced loader, if its sampler divides that among them."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from torchfs._datasets.fingerprints import fingerprint, needs_probes
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.inspection import inspect_dataset
from torchfs._samplers.agreement import DatasetClaim, DatasetIdentity
from torchfs._samplers.job_ranks import group_ranks
from torchfs._samplers.rehearsal import layers_of
from torchfs.resumable import ResumableSampler

# By dataset.
_claims: IdentityMap[DatasetClaim] = IdentityMap()


def publish_dataset(dataset: Any, sampler: Any) -> None:
    """Lets the other ranks compare early. Call it where all ranks make the loader."""
    if share := _share_of(dataset, sampler):
        _claim_of(dataset).publish(*share)


def verify_dataset(dataset: Any, sampler: Any) -> None:
    """Raises ValueError if other ranks divide another dataset."""
    if share := _share_of(dataset, sampler):
        _claim_of(dataset).verify(*share)


def _share_of(dataset: Any, sampler: Any) -> tuple[int, int] | None:
    """The rank of `sampler`, and the number of ranks. None if it does not divide the dataset, or compares it by itself."""
    if group_ranks() is None or not hasattr(type(dataset), "__len__"):
        return None
    for layer in layers_of(sampler):
        # The names of PyTorch and Lightning, and those of Accelerate.
        rank = getattr(layer, "rank", getattr(layer, "process_index", None))
        ranks = getattr(layer, "num_replicas", getattr(layer, "num_processes", None))
        if not (isinstance(rank, int) and isinstance(ranks, int) and ranks > 1):
            continue
        if isinstance(layer, ResumableSampler):
            return None
        # A sampler may derive from DistributedSampler only so that Lightning keeps it. An endless one has no length.
        with suppress(TypeError, NotImplementedError):
            if len(layer) >= len(dataset):
                continue
        return rank, ranks
    return None


def _claim_of(dataset: Any) -> DatasetClaim:
    claim = _claims.get(dataset)
    if claim is None or claim.identity.samples != len(dataset):
        claim = DatasetClaim.made_here(DatasetIdentity(len(dataset), _fingerprint_of(dataset)))
        _claims[dataset] = claim
    return claim


def _fingerprint_of(dataset: Any) -> int | None:
    try:
        tree = inspect_dataset(dataset)
        return fingerprint(tree, probed=needs_probes(tree))
    except Exception:
        # The files are a guess about the program's own class, and a failed guess must not end a job.
        return None
