"""`find_table`: decides between a saved table, a pass, and no table. A table is a hint, so no failure here ends a job."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

from torchfs._client.agent import agent_for
from torchfs._client.mount_table import MountTable
from torchfs._client.urls import is_url
from torchfs._reads import table_io
from torchfs._reads.claims import PassClaims
from torchfs._reads.keys import label_of
from torchfs._reads.observed_loader import LoaderSettings, SampleCrashError
from torchfs._reads.probe import BufferWaste, Probe
from torchfs._reads.rank_share import RankShare
from torchfs._reads.recording import PROBE_CLAIM, Recording, pass_claim
from torchfs._reads.sample_access import SampleAccess
from torchfs._reads.table import RecordedReads
from torchfs._reads.table_io import TableError
from torchfs._reads.variants import TableVariants
from torchfs.notices import warn

_DEFAULT_WORKERS_MAX = 8
# The parts of a killed pass may be stale. Then a second pass follows.
_PASSES_MAX = 2
# Shares of the bytes that repeat. Below the first there is a warning, and below the second no pass.
_REPEATED_SHARE_QUIET = 0.9
_REPEATED_SHARE_MIN = 0.5


class NoTableError(Exception):
    """No table can help this dataset. The message is the cause."""

    @property
    def warning(self) -> str:
        return f"no reads are prefetched, but training continues: {self}"


@contextmanager
def only_no_table_errors() -> Iterator[None]:
    """Turns each failure into a NoTableError, except a warning that the program has made an error."""
    if sys.platform != "linux":
        raise NoTableError("recording needs Linux")
    try:
        yield
    except (NoTableError, Warning):
        raise
    except Exception as error:
        raise NoTableError(f"recording failed: {str(error) or type(error).__name__}") from error


def length_of(dataset: Any) -> int | None:
    """None if it has no length. Raises NoTableError unless it takes keys."""
    if isinstance(dataset, getattr(sys.modules.get("torch.utils.data"), "IterableDataset", ())):
        raise NoTableError("an IterableDataset has no keys. If it streams shards, `announce` prefetches them without a table")
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):
        return None


def dataset_access(dataset: Any) -> SampleAccess:
    """Without a data loader, the keys are the numbers below the length."""
    length = length_of(dataset)
    if length is None:
        raise NoTableError(
            f"{type(dataset).__name__} has no length, so only its loader knows its keys: "
            "use `torchfs.announce(loader, record=PATH)`"
        )
    return SampleAccess(dataset, length)


def find_table(
    access: SampleAccess,
    location: str,
    *,
    timeout: float,
    workers: int | None = None,
    order: Callable[[], Sequence[int]] = tuple,
    meta: str | None = None,
) -> RecordedReads:
    """Opens or records the table of a dataset. `order` returns the first samples of this rank's sampler, if they are known."""
    if not access.count:
        raise NoTableError("the dataset is empty")
    if workers is None:
        workers = min(len(os.sched_getaffinity(0)), _DEFAULT_WORKERS_MAX)
    settings = LoaderSettings(access, MountTable().devices(), timeout)
    with closing(_TableRequest(settings, location, order, meta)) as request:
        return request.open_or_record(max(workers, 1))


class _TableRequest:
    def __init__(self, settings: LoaderSettings, location: str, order: Callable[[], Sequence[int]], meta: str | None) -> None:
        self._settings = settings
        self._access = settings.access
        self._order = order
        self._meta = meta
        self._agent = agent_for(meta)
        self._label = label_of(self._access.keys)
        self._share = RankShare(self._access.count)
        self._variants = TableVariants(location, self._access.count, self._share.part_count, self._label, meta)

        has_ranks = self._share.ranks > 1
        self._claims = PassClaims(self._agent, f"{location}.claims" if has_ranks else None, self._variants.name)
        own_samples = self._share.own_samples(order() if has_ranks else ())
        self._probe = Probe(settings, own_samples, self._share.ranks, self._claims.renew)
        self._process = os.urandom(8).hex()
        # Why the newest table of the dataset is not used.
        self._mismatch: str | None = None
        # A dataset without a table gets only one warning, so these wait until it has one or its pass begins.
        self._warnings: dict[str, bool] = {}

    def close(self) -> None:
        self._claims.close()

    def open_or_record(self, workers: int) -> RecordedReads:
        is_fresh = False
        for passes in range(_PASSES_MAX + 1):
            # While this claim is held, no other rank begins a pass. Where it cannot be stored, none can.
            with suppress(OSError):
                self._claims.take(PROBE_CLAIM + self._process)
            serial, parts = self._variants.new_table(self._share.ranks)
            # A pass of other ranks may be loading the samples of the probe. It shows that a pass helps.
            is_running = any(name.startswith(pass_claim(serial)) for name in self._claims.of_others())
            if passes == _PASSES_MAX or not (is_running and self._probe.can_observe()):
                if (table := self._search(is_new=passes > 0)) is not None:
                    self._warn()
                    return table
                if is_fresh or passes == _PASSES_MAX:
                    break
                self._check_pass_helps()
                serial, parts = self._variants.new_table(self._share.ranks)

            try:
                parts.prepare()
            except OSError as error:
                raise NoTableError(f"cannot write {parts.location}: {error.strerror}") from None
            self._warn()
            is_fresh = len(parts.missing()) == parts.count
            self._claims.take(pass_claim(serial) + self._process)
            self._claims.release(PROBE_CLAIM + self._process)
            Recording(self._settings, parts, self._share, self._claims, workers).run()
            self._claims.release(pass_claim(serial) + self._process)
            self._claims.remove_abandoned(pass_claim(serial))
            self._variants.trim(self._share.ranks)
        raise NoTableError(f"the new {self._mismatch}" if self._mismatch else f"another program has removed {parts.location}")

    def _search(self, *, is_new: bool) -> RecordedReads | None:
        """The newest table that fits."""
        self._check_samples_read()
        mismatches = []
        for location in self._variants.candidates():
            try:
                table = RecordedReads(location, self._access.dataset, meta=self._meta)
                if len(table) != self._access.count or table.label != self._label:
                    continue
                if (difference := self._difference(table, is_new=is_new)) is None:
                    return table
                mismatches.append(f"table {location} is stale: {difference}")
            except TableError as error:
                if error.problem not in ("damaged", "truncated", "replaced"):
                    raise NoTableError(f"{location} is unchanged: {error.strerror}") from None
                mismatches.append(f"table {location} cannot be used: {error.strerror}")
                if error.problem != "replaced":
                    # The pass reports a directory that cannot be written.
                    with suppress(OSError):
                        table_io.remove(self._agent, location)
            except FileNotFoundError:
                continue
            except OSError as error:
                raise NoTableError(f"cannot read the table: {error}") from None

        self._mismatch = next(iter(mismatches), None)
        if self._mismatch:
            self._note(f"the {self._mismatch}")
        return None

    def _difference(self, table: RecordedReads, *, is_new: bool) -> str | None:
        if difference := self._probe.changed_data(table):
            return difference
        difference = self._probe.changed_reads(table, is_new=is_new)
        # Reads that do not repeat differ from any table.
        return difference if difference and self._check_repetition() >= _REPEATED_SHARE_QUIET else None

    def _check_samples_read(self) -> None:
        result = self._probe.result
        name = type(self._access.dataset).__name__
        if result.failure:
            cause = f"the samples of {name} fail in the processes that record them: {result.failure}"
            if isinstance(result.failure, SampleCrashError) and self._access.start_method == "fork":
                cause += '. If it does not work after a fork, give its loader workers and multiprocessing_context="spawn"'
            raise NoTableError(cause)
        if not result.rows and not result.refusal:
            raise NoTableError(f"the samples of {name} read nothing from a TorchFS mount or URL")

    def _check_pass_helps(self) -> None:
        if refusal := self._probe.result.refusal:
            reason = f"reads on mounts cannot be observed here: {refusal}"
            if not self._probe.result.rows:
                raise NoTableError(f"{reason}. A table that was recorded elsewhere works")
            self._note(f"only reads by URL are recorded, because {reason}")
        self._check_repetition()

        order = self._order()
        if waste := self._probe.buffer_waste(order and self._share.own_samples(order)):
            self._note(_buffer_warning(waste))

    def _check_repetition(self) -> float:
        """The share of the bytes that repeat."""
        share = self._probe.repeated_share
        finding = f"the samples' reads are nondeterministic, as with random crops: {1 - share:.0%} of the bytes differ"
        if share < _REPEATED_SHARE_MIN:
            raise NoTableError(finding)
        if share < _REPEATED_SHARE_QUIET:
            self._note(f"{finding}, and only the others are prefetched")
        return share

    def _note(self, warning: str) -> None:
        self._warnings.setdefault(warning, True)

    def _warn(self) -> None:
        for warning, is_due in self._warnings.items():
            if is_due:
                self._warnings[warning] = False
                warn(warning)


def _buffer_warning(waste: BufferWaste) -> str:
    if is_url(waste.file):
        buffer = "the buffer of an fsspec file"
        remedy = 'Open it with `cache_type="none"`, or use `torchfs.read_many`'
    else:
        buffer = "the buffer of Python's `open`"
        remedy = "Open it in binary mode with `buffering=0`, or use `os.pread`"
    return (
        f"the samples read through {buffer}, which fetches {waste.fetched_bytes >> 10:,} KiB where a sample needs "
        f"{waste.used_bytes >> 10:,} KiB, as from {waste.file}. {remedy}"
    )
