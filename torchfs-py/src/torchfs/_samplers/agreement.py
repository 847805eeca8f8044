"""`DatasetClaim`: checks that the ranks which divide a dataset all have the same one.

Each rank appends a line to a key in the store of the process group. That needs no collective, so a rank that makes no such
loader blocks no other. The key stands for the place in the program that made the claim, because paths may differ by machine.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.utils.data import get_worker_info

from torchfs._datasets.fingerprints import is_probed
from torchfs._samplers.job_ranks import group_ranks
from torchfs.notices import LIBRARIES, package_of

# The first pass waits so long for the other ranks. One that comes later still finds the difference.
_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.01

# Their frames differ between the ranks of one program.
_SKIPPED_PACKAGES = LIBRARIES | {"multiprocessing", "rich", "runpy", "tqdm"}

_OWN_FILES_ADVICE = (
    "If each rank has its own files on purpose, do not divide them: give the sampler num_replicas=1 and rank=0, "
    "keep the loader out of Accelerate's prepare, or give Lightning use_distributed_sampler=False"
)


class DatasetIdentity(NamedTuple):
    """None is unknown, and equals any value."""

    samples: int
    fingerprint: int | None
    seed: int | None = None


class _Share(NamedTuple):
    """The line of one process."""

    process: int
    rank: int
    ranks: int
    identity: DatasetIdentity

    @staticmethod
    def parse(line: bytes) -> _Share:
        process, rank, ranks, identity = json.loads(line)
        return _Share(process, rank, ranks, DatasetIdentity(*identity))


@dataclass(frozen=True)
class DatasetClaim:
    """Its progress is in this module, so that neither a copy nor a rehearsal of a sampler repeats it."""

    site: str
    number: int
    identity: DatasetIdentity

    @staticmethod
    def made_here(identity: DatasetIdentity) -> DatasetClaim:
        site = hashlib.blake2b(repr(list(_program_frames())).encode(), digest_size=8).hexdigest()
        _claims_by_site[site] += 1
        return DatasetClaim(site, _claims_by_site[site], identity)

    def publish(self, rank: int, ranks: int) -> None:
        """Tells the other processes that this one reads the share `rank`. Further calls change nothing."""
        if ranks == 1 or self in _open or self in _differences or not _has_store():
            return
        # torchrun may keep its store when it restarts the ranks.
        key = f"torchfs/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}/{self.site}/{self.number}/{ranks}"
        share = _Share(dist.get_rank(), rank, ranks, self.identity)
        _open[self] = key, share
        with suppress(RuntimeError):
            _store().append(key, json.dumps(share) + "\n")
            _store().add(f"{key}/count", 1)

    def verify(self, rank: int, ranks: int) -> None:
        """Raises ValueError if other ranks divide another dataset."""
        self.publish(rank, ranks)
        if self in _open and _has_store():
            self._compare(0 if self.site in _waited_in_vain else _WAIT_SECONDS)
            if self in _open:
                _waited_in_vain.add(self.site)
        if difference := _differences.get(self):
            raise ValueError(difference)

    def _compare(self, wait_seconds: float) -> None:
        key, own = _open[self]
        processes = dist.get_world_size()
        deadline = time.monotonic() + wait_seconds
        try:
            while (count := _store().add(f"{key}/count", 0)) < processes and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
            # A later process group has another store, which would wait for the key.
            lines = _store().get(key).splitlines() if count else []
        except RuntimeError:
            # MPI has no store, and that of rank 0 ends with its process. Neither is a fault of this rank.
            self._close(None)
            return

        shares = list(map(_Share.parse, lines))
        is_complete = len(shares) >= processes
        # With fewer shares than processes, each machine may divide its own files. Missing lines could show that.
        is_conclusive = is_complete or own.ranks == processes or (wait_seconds > 0 and _has_no_whole_dataset(shares, own.ranks))
        difference = _first_difference(own, shares) if is_conclusive else None
        if difference or is_complete:
            self._close(difference)

    def _close(self, difference: str | None) -> None:
        del _open[self]
        _differences[self] = difference


def _has_no_whole_dataset(shares: list[_Share], ranks: int) -> bool:
    """Whether each share has a reader, but no dataset has all. With model parallelism, the other processes never read."""
    readers = Counter(identity for identity, _ in {(share.identity, share.rank) for share in shares})
    return len({share.rank for share in shares}) == ranks and max(readers.values()) < ranks


def _first_difference(own: _Share, shares: list[_Share]) -> str | None:
    """A dataset is divided wrongly if one of its shares is read only from other datasets."""
    readers: dict[DatasetIdentity, list[_Share]] = defaultdict(list)
    for share in sorted(shares, key=lambda share: share.process):
        readers[share.identity].append(share)

    # All ranks raise, also those whose own dataset has all its readers.
    for identity in sorted(readers, key=lambda identity: identity != own.identity):
        covered = {share.rank for other in readers if not _contrast(identity, other) for share in readers[other]}
        for share in shares:
            if share.rank not in covered:
                first = readers[identity][0].process
                return f"ranks {first} and {share.process} divide one dataset, but {_contrast(identity, share.identity)}"
    return None


def _contrast(one: DatasetIdentity, other: DatasetIdentity) -> str | None:
    remedy = (
        "so an epoch would skip some samples and repeat others. Give all ranks files with the same names and order: "
        f"read a snapshot, mount a bucket again on all machines, and seed each random split. {_OWN_FILES_ADVICE}"
    )
    if one.samples != other.samples:
        return f"have {one.samples} and {other.samples} samples, {remedy}"
    # The same snapshot has another kind of fingerprint with an index than without.
    is_same_kind = is_probed(one.fingerprint) == is_probed(other.fingerprint)
    if is_same_kind and None not in (one.fingerprint, other.fingerprint) and one.fingerprint != other.fingerprint:
        return f"have other samples, or have them in another order, {remedy}"
    if None not in (one.seed, other.seed) and one.seed != other.seed:
        return f"shuffle it with the seeds {one.seed} and {other.seed}, so their shares overlap: pass the same seed= on all"
    return None


def _has_store() -> bool:
    """A forked worker shares the connection of its parent, and must not use it."""
    return group_ranks() is not None and get_worker_info() is None


def _store() -> Any:
    return dist.distributed_c10d._get_default_store()


def _program_frames() -> Iterator[tuple[str, int]]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if package_of(frame.f_globals.get("__name__")) not in _SKIPPED_PACKAGES:
            yield frame.f_code.co_name, frame.f_lineno
        frame = frame.f_back


def _compare_before_fork() -> None:
    """A sampler inside of an IterableDataset begins its passes in workers, which inherit the result."""
    for claim in list(_open) if _has_store() else ():
        claim._compare(0)


def _leave_to_parent() -> None:
    for claim in list(_open):
        claim._close(None)


_claims_by_site: Counter[str] = Counter()
# The claims that are published and undecided, with their key and their line.
_open: dict[DatasetClaim, tuple[str, _Share]] = {}
# Those that are decided. None if the ranks agree.
_differences: dict[DatasetClaim, str | None] = {}
# The places where only some ranks make a loader.
_waited_in_vain: set[str] = set()

os.register_at_fork(before=_compare_before_fork, after_in_child=_leave_to_parent)
