"""`SampleFiles`: the files of each sample of a dataset, and the mount that holds them."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, islice
from operator import index
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._client.frozen import SnapshotRoot
from torchfs._client.urls import is_url
from torchfs._datasets.bound_loaders import snapshot_roots
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.concatenation import ConcatenatedDataset
from torchfs._datasets.inspection import given_rows, inspect_dataset
from torchfs._datasets.order_lines import FileLines, file_lines, path_lines, relative_paths
from torchfs._datasets.range_source import RangeSource
from torchfs._datasets.record_orders import RecordLines, RowLines, has_several_listings
from torchfs._datasets.sample_paths import Paths
from torchfs._datasets.source_lines import SourceLines, other_paths, probe_rows, source_paths
from torchfs._datasets.tree import Concatenation, Leaf, Node, Resized, Row, Selection, as_listed, entry_path, spread
from torchfs._orders.source_trees import announced_tree, given_sources
from torchfs.agent_mount import AgentMount
from torchfs.mount import Mount, PathLike, find_mount
from torchfs.notices import warn
from torchfs.records import Record

# The samples in a part of an order. A cache evicts best if it knows whole epochs.
_PART_INDICES, _PART_LINES, _PART_RECORDS = 1 << 22, 1 << 20, 1 << 16
# The agent looks up each sample of a dataset on an index, in about 50 microseconds. The first batch waits for the first part.
_FIRST_PART_INDEXED, _PART_INDEXED = 1 << 11, 1 << 16
# Two parts fit into one text.
_PART_TEXT_BYTES = 96 << 20

# So many samples of each node show whether a dataset has changed between two epochs.
_CHANGE_PROBES = 64


class SampleFiles:
    """`lines` has the text of each sample in an order, a line for each file. It is empty, after a warning, if there is no order.

    Raises TypeError for invalid arguments. With `strict`, an exception takes the place of the warning.
    """

    # For `bind_loaders`.
    snapshot_roots: Sequence[SnapshotRoot] = ()
    # Whether an order takes long for each sample: on the index of a snapshot, in a mix, and with a range source.
    is_indexed = False
    # The mean, rounded up.
    files_per_sample = 1
    mount: Mount | None = None
    strict = False
    # Replaces the keys in an item of a sampler by the numbers of their samples, unless they are these numbers.
    numbering: Callable[[Any], Any] | None = None
    # None if the files are not from an inspection.
    _probes: list[Any] | None = None
    _last_warning: str | None = None
    _given_sources: Sequence[RangeSource] = ()

    def __init__(self, dataset: Any, paths: Paths | None = None, mount: PathLike | None = None, *, strict: bool = False) -> None:
        if isinstance(paths, (str, bytes, os.PathLike)):
            raise TypeError(f"paths= is the path of each sample, not one: {paths!r}")
        if dataset is None and paths is None:
            raise TypeError("the dataset is missing: pass it, or the path of each sample as paths=")
        self.lines: Any = []
        self.strict = strict
        self._given_mount = mount if mount is None or isinstance(mount, Mount) else os.fspath(mount)
        self._given_sources = given_sources(paths)
        if self._given_sources and all(source.warning for source in self._given_sources):
            self._last_warning = self._given_sources[0].warning
            self.refuse(self._last_warning or "")
            return
        self._find(dataset, None if paths is None or self._given_sources else given_rows(dataset, paths))

    def __getstate__(self) -> dict[str, Any]:
        # A copy of a table does not recognise its dataset, so another inspection might confuse those of equal length.
        return {**vars(self), "_probes": None} if self._given_sources else vars(self)

    @property
    def table_locations(self) -> list[str]:
        """Those of its recorded reads."""
        return [source.location for source in self._given_sources if source.location]

    def loaded_inodes(self) -> set[int]:
        """The files of which the lookups for an order read pages themselves. The mount counts these reads as unnamed."""
        inodes = set()
        for path in list(self.lines.loaded_files) if isinstance(self.lines, SourceLines) else ():
            with suppress(OSError):
                inodes.add(os.stat(path).st_ino)
        return inodes

    def refresh(self, dataset: Any, *, thorough: bool = False) -> None:
        """Follows a dataset that draws other files for each epoch. Unless `thorough`, a few samples decide."""
        if self._probes is not None and (thorough or (self.lines and self._has_changed(dataset))):
            self._find(dataset, None)
        elif thorough and not self.lines and self._last_warning:
            self.refuse(self._last_warning)

    @classmethod
    def none(cls, warning: str | None) -> SampleFiles:
        files = cls.__new__(cls)
        files.lines = []
        if warning:
            files.refuse(warning)
        return files

    @classmethod
    def for_keys(
        cls, source: RangeSource, numbering: Callable[[Any], Any], mount: PathLike | None, *, strict: bool
    ) -> SampleFiles:
        """For a dataset whose keys are not indices. Its length and attributes say nothing about the samples of `source`."""
        files = cls(None, source, mount, strict=strict)
        files.numbering = numbering
        files._probes = None
        return files

    @cached_property
    def key(self) -> tuple[Any, ...]:
        """Recognises the files of a dataset that was made again. `refresh` does not change it."""
        return len(self.lines), *self.lines[:1], *self.lines[-1:]

    @property
    def label(self) -> str:
        """The directory that holds the files, as a name for their orders."""
        lines = self.lines
        paths = lines.extremes() if isinstance(lines, FileLines) else lines
        paths = lines.outline() if isinstance(lines, RecordLines) else paths
        plain = [line for line in paths if line and line[0] != '"'] or [""]
        return os.path.dirname(common_prefix(plain).partition("\n")[0]) or "loader"

    @property
    def first_part_samples(self) -> int:
        """How many samples an order announces before its first batch. Later parts grow to `part_samples`."""
        if isinstance(self.lines, SourceLines):
            return self.lines.first_part_samples
        return _FIRST_PART_INDEXED if self.is_indexed else self.part_samples

    @property
    def part_samples(self) -> int:
        """How many samples an order announces at a time."""
        if isinstance(self.lines, SourceLines):
            return self.lines.part_samples
        if self.is_indexed:
            return _PART_INDEXED
        if isinstance(self.lines, RecordLines):
            return max(_PART_RECORDS // self.files_per_sample, 1) if self.lines.files else _PART_LINES
        return _PART_INDICES if isinstance(self.lines, FileLines) and self.lines.digest else part_lines(self.lines)

    def refuse(self, warning: str) -> None:
        self.lines = []
        if self.strict:
            raise ValueError(warning)
        self._warn_once(warning)

    def _has_changed(self, dataset: Any) -> bool:
        has_sources = isinstance(self.lines, SourceLines)
        tree = announced_tree(dataset, self._given_sources) if has_sources else inspect_dataset(dataset)
        return self._probes != _probes_of(as_listed(tree))

    def _warn_once(self, warning: str) -> None:
        if warning != self._last_warning:
            self._last_warning = warning
            warn(warning)

    def _find(self, dataset: Any, rows: Sequence[Row] | None) -> None:
        try:
            if rows is None:
                self._inspect(dataset)
            else:
                self.is_indexed = isinstance(dataset, ConcatenatedDataset)
                self._find_rows(rows, None)
            if self.lines and self.mount and (obstacle := self.mount._obstacle()):
                self.refuse(f"no order is announced: {obstacle}")
        except Exception as error:
            self.lines = []
            if self.strict or isinstance(error, Warning):
                raise
            self._warn_once(f"no order is announced: {error}")

    def _inspect(self, dataset: Any) -> None:
        earlier = self._probes
        self._probes = []
        tree = _listed_tree(announced_tree(dataset, self._given_sources))
        if tree.range_sources():
            self._probes = _probes_of(tree)
            if earlier == self._probes and isinstance(self.lines, SourceLines):
                self.lines.follow(tree)
                return
            if self._find_ranges(tree):
                return
            tree = _listed_tree(inspect_dataset(dataset))

        if not tree.record_indexes():
            _check_leaves(tree)
        self._probes = _probes_of(tree)
        agent = tree.first_agent()
        has_sources = tree.record_indexes() or (agent and has_several_listings(tree))
        if earlier == self._probes and isinstance(self.lines, RecordLines) and has_sources:
            # New lines would not equal those of the predicted epoch.
            return

        self.is_indexed = (isinstance(tree, Concatenation) and tree.is_mix) or tree.is_indexed()
        if has_sources:
            self._find_sources(tree)
        elif any(leaf.read_rows for leaf in tree.leaves()):
            self._find_rows(tree.rows(range(len(tree))), agent)
        else:
            self._find_files(tree)

    def _find_ranges(self, tree: Node) -> bool:
        """Returns False if Arrow tables are on one mount, and the other files elsewhere in TorchFS. Those take precedence."""
        if all(leaf.obstacle for leaf in tree.leaves()):
            _check_leaves(tree)
        paths = source_paths(tree)
        if not len(tree) or not paths:
            reason = "the table of reads names no file" if len(tree) else "the dataset is empty"
            self.refuse(f"{reason}, so no order is announced")
            return True

        probes = probe_rows(tree)
        mount = self._first_mount(paths, tree)
        if mount and not self._given_sources:
            other = self._first_mount(other_paths(tree, probes), tree)
            if (other and other.point != mount.point) or not any(relative_paths(paths, mount.point)):
                return False
        if mount is None:
            self.refuse(f"{self._given_mount or paths[0]} is not on a TorchFS mount, so no order is announced")
        else:
            self.mount = mount
            self.snapshot_roots = snapshot_roots(tree)
            self.is_indexed = True
            self.lines = SourceLines(tree, mount.point, probes)
            self.files_per_sample = self.lines.ranges_per_sample
            if self.lines.is_partial:
                self._warn_once(f"some sources are not prefetched: their files are unknown, or not below {mount.point}")
        return True

    def _first_mount(self, paths: Sequence[str], tree: Node) -> Mount | None:
        if (given := self._given_mount) is not None:
            return given if isinstance(given, Mount) else find_mount(given)
        agent = tree.first_agent()
        return next(filter(None, (AgentMount(agent) if agent and is_url(path) else find_mount(path) for path in paths)), None)

    def _find_rows(self, rows: Sequence[Row], agent: Agent | None) -> None:
        paths = list(map(entry_path, chain.from_iterable(rows)))
        files = Leaf("list", len(paths), entries=paths, agent=agent)
        self.files_per_sample = max(-(-len(paths) // max(len(rows), 1)), 1)
        if any(isinstance(each, Record) and is_url(each.file) for row in rows for each in row):
            self.snapshot_roots = snapshot_roots(files)
            self.mount = self._given_mount if isinstance(self._given_mount, AgentMount) else AgentMount(agent_for())
            self.lines = RowLines(rows)
            return
        self._find_files(files)
        has_ranges = any(isinstance(each, Record) for row in rows for each in row)
        if self.lines and has_ranges and self.mount:
            self.lines = RowLines(rows, self.mount.point)
        elif self.lines:
            each = iter(self.lines)
            self.lines = ["\n".join(filter(None, islice(each, len(row)))) or None for row in rows]

    def _find_files(self, tree: Node) -> None:
        given = self._given_mount
        path = tree.first_path() if given is None else given
        if path is None:
            self.refuse("the dataset is empty, so no order is announced")
            return
        agent = tree.first_agent()
        found = AgentMount(agent) if agent is not None and is_url(path) else find_mount(path)
        if found is None:
            self.refuse(f"{os.fspath(path)} is {'not on a' if given is None else 'no'} TorchFS mount, so no order is announced")
            return

        self.mount = mount = given if isinstance(given, Mount) else found
        self.snapshot_roots = snapshot_roots(tree)
        self.lines = file_lines(tree.listed_files(), mount) or path_lines(tree.paths(), mount)
        if not self.lines:
            self.refuse("the dataset is empty, so no order is announced")
        elif not any(self.lines):
            self.refuse(f"no sample is below {mount.point}, so no order is announced")

    def _find_sources(self, tree: Node) -> None:
        self.snapshot_roots = snapshot_roots(tree)
        mount = self._mount_of_sources(tree)
        if not len(tree):
            self.refuse("the dataset is empty, so no order is announced")
        elif mount is None:
            self.refuse("records are prefetched only from files with torchfs:// URLs or on a mount, so no order is announced")
        else:
            self.mount = mount
            self.lines = RecordLines(tree, getattr(mount, "agent", None), mount.point)
            self.files_per_sample = max((each._ranges_per_record for each in tree.record_indexes()), default=1)
            if self.lines.is_partial:
                self._warn_once(f"some sources are not prefetched: their files are unknown, or not below {mount.point}")

    def _mount_of_sources(self, tree: Node) -> Mount | None:
        """That of the first source by URL, or else of the first one on a mount."""
        firsts: list[tuple[str, Agent | None]] = [(each.files[0], each._agent) for each in tree.record_indexes() if each.files]
        firsts += [(leaf.listed.prefix, leaf.agent) for leaf in tree.leaves() if leaf.listed]
        for path, agent in firsts:
            if is_url(path):
                return AgentMount(agent or agent_for())
        if (given := self._given_mount) is not None:
            return given if isinstance(given, Mount) else find_mount(given)
        return next(filter(None, (find_mount(path) for path, _ in firsts)), None)


def _listed_tree(tree: Node) -> Node:
    """Raises TypeError if samples lie beyond the list of a dataset. `announce` also refuses a list that is too long."""
    for node in tree.walk():
        if isinstance(node, Resized) and len(node) > len(node.whole) and not any(leaf.obstacle for leaf in node.leaves()):
            raise TypeError(f"a dataset has {len(node)} samples and {len(node.whole)} paths: name the files of each with paths=")
    return as_listed(tree)


def _check_leaves(tree: Node) -> None:
    """Raises TypeError unless the files of all samples are known."""
    for number, source in enumerate(tree.parts if isinstance(tree, Concatenation) else [tree]):
        for leaf in (leaf for leaf in source.leaves() if leaf.obstacle):
            if source is tree:
                raise TypeError(leaf.obstacle)
            advice = "paths= covers all sources, with [] for a sample without files"
            raise TypeError(f"source {number}, a {leaf.class_name}: {leaf.obstacle}. {advice}")


def _probes_of(tree: Node) -> list[Any]:
    probes: list[Any] = []
    for node in tree.walk():
        positions = spread(len(node), _CHANGE_PROBES)
        probes.append(len(node))
        if isinstance(node, Selection):
            probes.append([int(node.indices[each]) for each in positions])
        elif isinstance(node, Leaf) and node.source is not None:
            probes.append(node.source)
        elif isinstance(node, Leaf) and node.records is not None:
            probes.append(node.records)
        elif isinstance(node, Leaf) and node.listed is not None:
            probes.append(node.listed.prefix)
        elif isinstance(node, Leaf) and not node.obstacle:
            probes.append(node.rows(positions))
    return probes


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
