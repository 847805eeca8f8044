"""`snapshot_ids`: the snapshots that a dataset reads. It takes one request for each cluster, and fails no training."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._client.mount_table import MountTable
from torchfs._client.snapshots import Snapshot, snapshots_of
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.indexed_files import CANDIDATES_MAX
from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.record_orders import _records_of
from torchfs.files import _is_concatenated, _is_subset, _listed_files, agent_of, paths_of
from torchfs.notices import warn


def snapshot_ids(dataset: Any) -> str:
    """The ids, sorted and separated by commas. Empty for live data. Warns if they cannot be found."""
    mounts = MountTable()
    asked: dict[Agent, set[str]] = {}
    known: set[str] = set()
    for agent, directory in _directories(dataset, known):
        if is_url(directory):
            asked.setdefault(agent or agent_for(), set()).add(path_of(directory))
        # The name of a snapshot has `@`, and this path has no links. So other data on a mount starts no agent.
        elif (found := mounts.locate(directory)) and "@" in found[1]:
            asked.setdefault(agent_for(found[0]), set()).add(found[1])
    return ",".join(sorted(known.union(each for agent, paths in asked.items() for each in _ids(agent, sorted(paths)))))


def _ids(agent: Agent, paths: list[str]) -> list[str]:
    try:
        results = snapshots_of(agent, paths)
    except OSError as error:
        # With an agent of an earlier release, live data works as before.
        if error.errno == errno.EOPNOTSUPP and not any("@" in path for path in paths):
            return []
        results = [error]
    # The files of a dataset may not exist yet.
    if failures := [each for each in results if isinstance(each, OSError) and each.errno != errno.ENOENT]:
        warn(f"if the dataset is in a snapshot, the state of its sampler lacks the id: {failures[0]}")
    return [each.id for each in results if isinstance(each, Snapshot)]


def _directories(dataset: Any, known: set[str] | None = None) -> Iterator[tuple[Agent | None, str]]:
    """Each snapshot that the dataset reads has one of these, or is added to `known`: that takes no request."""
    records, files = _records_of(dataset), _listed_files(dataset)
    bound_to = files.snapshot_id if files is not None else getattr(records, "_snapshot_id", None)
    if bound_to and known is not None:
        known.add(bound_to)
    elif records is not None:
        yield from ((records._agent, each) for each in _directories_of(records.files))
    elif _is_subset(dataset):
        yield from _directories(dataset.dataset, known)
    elif _is_concatenated(dataset):
        for part in dataset.datasets:
            yield from _directories(part, known)
    else:
        try:
            paths = paths_of(dataset)
            found = {paths.prefix} if isinstance(paths, ListedFiles) else _directories_of(paths)
        except TypeError:
            # The dataset does not tell its samples.
            return
        yield from ((agent_of(dataset), each) for each in found)


def _directories_of(paths: Iterable[str]) -> set[str]:
    """The common directory of the URLs, that of the other paths, and the first directories with `@` below them."""
    urls: set[str] = set()
    others: set[str] = set()
    for directory in {path[: path.rfind("/") + 1] for path in paths}:
        # A list of texts looks like one of paths.
        if "\0" not in directory:
            (urls if directory.startswith("torchfs:/") else others).add(directory)
    found = set()
    for directories in filter(None, (urls, others)):
        common = os.path.commonprefix(list(directories))
        common = common[: common.rfind("/") + 1]
        marked = {each[: each.index("/", at) + 1] for each in directories if (at := each.find("@", len(common))) >= 0}
        found.update([common, *sorted(marked)[:CANDIDATES_MAX]])
    return found
