"""`SampleFiles`: the files of each sample of a dataset, and the mount that holds them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import chain, islice
from operator import index
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._client.frozen import SnapshotRoot
from torchfs._client.urls import is_url
from torchfs._datasets.bound_loaders import snapshot_roots
from torchfs._datasets.concatenation import ConcatenatedDataset
from torchfs._datasets.file_orders import FileLines, file_lines
from torchfs._datasets.guessed_paths import described
from torchfs._datasets.record_orders import RecordLines, RowLines, record_indexes
from torchfs._datasets.sample_paths import Paths, sample_paths
from torchfs._orders.orders import follows_names
from torchfs._samplers.indexed import is_indexed
from torchfs.agent_mount import AgentMount
from torchfs.files import _path, agent_of, first_path, name_files
from torchfs.mount import Mount, PathLike, find_mount
from torchfs.notices import warn
from torchfs.plan import EpochPlan, plan_of
from torchfs.records import Record

# The samples in a part of an order. A cache evicts best if it knows whole epochs.
_PART_INDICES, _PART_LINES, _PART_RECORDS = 1 << 22, 1 << 20, 1 << 16
# The agent looks up each sample of a dataset on an index, in about 50 microseconds. The first batch waits for the first part.
_FIRST_PART_INDEXED, _PART_INDEXED = 1 << 11, 1 << 16
# Two parts fit into one text.
_PART_TEXT_BYTES = 96 << 20


class SampleFiles:
    """`lines` has the text of each sample in an order, a line for each file. It is empty, after a warning, if there is no order.

    Raises TypeError if the dataset does not tell its paths.
    """

    # For `bind_loaders`.
    snapshot_roots: Sequence[SnapshotRoot] = ()
    # Whether an order takes long for each sample: on the index of a snapshot, and in a mix.
    is_indexed = False
    # The mean, rounded up.
    files_per_sample = 1

    def __init__(self, dataset: Any, paths: Paths | None = None, mount: PathLike | None = None) -> None:
        if isinstance(paths, (str, bytes, os.PathLike)):
            raise TypeError(f"paths= is the path of each sample, not one: {paths!r}")
        if dataset is None and paths is None:
            raise TypeError("the dataset is missing: pass it, or the path of each sample as paths=")
        is_mixed = isinstance(dataset, ConcatenatedDataset)
        dataset = described(dataset) if paths is None else dataset
        if is_mixed and paths is None and not record_indexes(dataset):
            _check_sources(dataset.datasets)
        rows = None if paths is None and record_indexes(dataset) else sample_paths(dataset, paths)
        samples = dataset if rows is None else list(map(_path, chain.from_iterable(rows)))
        self.lines: Any = []
        self.snapshot_roots = snapshot_roots(samples)
        self.is_indexed = is_mixed or is_indexed(samples)
        if record_indexes(samples):
            self._find_records(samples)
            return
        if rows:
            self.files_per_sample = max(-(-len(samples) // len(rows)), 1)
        if rows and any(isinstance(each, Record) and is_url(each.file) for row in rows for each in row):
            self.mount: Mount | None = mount if isinstance(mount, AgentMount) else AgentMount(agent_for())
            self.named, self.lines = True, RowLines(rows)
            return
        self.mount = _mount(mount, samples, agent_of(dataset) if paths is None else None)
        self.lines = (file_lines(samples, self.mount) or name_files(samples, self.mount)) if self.mount else []
        if rows and self.lines:
            each = iter(self.lines)
            self.lines = ["\n".join(filter(None, islice(each, len(row)))) or None for row in rows]
        # Whether the mount follows an order for each loader.
        self.named = isinstance(self.mount, AgentMount) or (self.mount is not None and follows_names(self.mount))
        if self.mount and not self.lines:
            warn("the dataset is empty, so no order is announced")
        elif self.mount and not any(self.lines):
            self.refuse(f"no sample is below {self.mount.point}, so no order is announced")

    @classmethod
    def none(cls, warning: str) -> SampleFiles:
        files = cls.__new__(cls)
        files.mount, files.named = None, False
        files.refuse(warning)
        return files

    @property
    def label(self) -> str:
        """The directory that holds the files, as a name for their orders."""
        lines = self.lines
        paths = lines.files if isinstance(lines, RecordLines) else lines.extremes() if isinstance(lines, FileLines) else lines
        plain = [line for line in paths if line and line[0] != '"'] or [""]
        return os.path.dirname(os.path.commonprefix(plain).partition("\n")[0]) or "loader"

    @property
    def first_part_samples(self) -> int:
        """How many samples a named order announces before its first batch. Later parts grow to `part_samples`."""
        return _FIRST_PART_INDEXED if self.is_indexed else self.part_samples

    @property
    def part_samples(self) -> int:
        """How many samples a named order announces at a time."""
        if self.is_indexed:
            return _PART_INDEXED
        if isinstance(self.lines, RecordLines):
            return max(_PART_RECORDS // self.files_per_sample, 1)
        return _PART_INDICES if isinstance(self.lines, FileLines) and self.lines.digest else part_lines(self.lines)

    @property
    def plan(self) -> EpochPlan:
        assert self.mount is not None
        return plan_of(self.mount)

    def refuse(self, warning: str) -> None:
        self.lines = []
        warn(warning)

    def _find_records(self, dataset: Any) -> None:
        self.mount, self.named = None, False
        remote = [each for each in record_indexes(dataset) if each.files and all(map(is_url, each.files))]
        if not len(dataset):
            warn("the dataset is empty, so no order is announced")
        elif not remote:
            warn("records are prefetched only from files with torchfs:// URLs, so no order is announced")
        else:
            agent = remote[0]._agent
            self.mount, self.named, self.lines = AgentMount(agent), True, RecordLines(dataset, agent)
            self.files_per_sample = max(each._ranges_per_record for each in remote)
            if self.lines.is_partial:
                warn("the dataset mixes records with other samples, and only the records of one cluster are announced")


def _check_sources(sources: list[Any]) -> None:
    for number, source in enumerate(sources):
        try:
            if sample_paths(source, None) is None:
                first_path(source)
        except TypeError as error:
            advice = "pass the files of all samples as paths=, with [] for those without any, or leave out announce"
            raise TypeError(f"source {number}, a {type(source).__name__}, does not tell its files: {advice}") from error


def part_lines(lines: Sequence[str | None]) -> int:
    """How many of these lines a text announces at a time."""
    some = lines[:: len(lines) // 256 + 1]
    text = "".join(f"{line or ''}\n" for line in some).encode()
    return min(_PART_TEXT_BYTES * len(some) // len(text), _PART_LINES)


def whole(name: str, number: Any, least: int) -> int | None:
    """Checks an optional integer argument."""
    if number is None:
        return None
    try:
        checked = index(number)
    except TypeError:
        raise TypeError(f"{name} is a whole number, not {number!r}") from None
    if checked < least:
        raise ValueError(f"{name} is at least {least}, not {checked}")
    return checked


def _mount(given: PathLike | None, samples: Any, agent: Agent | None) -> Mount | None:
    path = first_path(samples) if given is None else given
    if path is None:
        warn("the dataset is empty, so no order is announced")
        return None
    found = AgentMount(agent) if agent is not None and is_url(path) else find_mount(path)
    if found is None:
        warn(f"{os.fspath(path)} is {'no' if given is not None else 'not on a'} TorchFS mount, so no order is announced")
    return given if found and isinstance(given, Mount) else found
