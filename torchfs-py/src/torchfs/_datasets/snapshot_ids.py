"""`snapshot_ids`: the snapshots that a dataset reads. It takes one request for each cluster, and fails no training."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress

from torchfs._client.agent import Agent, agent_for
from torchfs._client.mount_table import MountTable
from torchfs._client.snapshots import Snapshot, snapshots_of
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.indexed_files import CANDIDATES_MAX
from torchfs._datasets.tree import Leaf, Node, entry_path, spread
from torchfs.notices import warn


def snapshot_ids(tree: Node) -> str:
    """The ids, sorted and separated by commas. Empty for live data. Warns if they cannot be found.

    A snapshot that `torchfs sync` has received counts as its first original, which all copies know.
    """
    leaves = [node for node in tree.walk() if isinstance(node, Leaf)]
    bound = [leaf for leaf in leaves if _bound_id(leaf)]
    unbound = _cluster_paths(leaf for leaf in leaves if not _bound_id(leaf))
    found = _find_snapshots(unbound | _cluster_paths(bound))
    # The path of a bound leaf may belong to another snapshot by now.
    ids = {*map(_bound_id, bound), *(found[path].id for path in unbound & found.keys())}
    return replace_ids(",".join(ids), _first_originals(found.values()))


def first_originals(tree: Node) -> dict[str, str]:
    """For the received snapshots of a dataset and for their originals: the id of the first original."""
    paths = _cluster_paths(node for node in tree.walk() if isinstance(node, Leaf))
    return _first_originals(_find_snapshots(paths).values())


def replace_ids(ids: str, originals: Mapping[str, str]) -> str:
    return ",".join(sorted({originals.get(each, each) for each in ids.split(",")}))


def _first_originals(snapshots: Iterable[Snapshot]) -> dict[str, str]:
    return {copy: each._originals[-1] for each in snapshots if each._originals for copy in (each.id, *each._originals)}


def _bound_id(leaf: Leaf) -> str:
    return (getattr(leaf.records, "_snapshot_id", None) if leaf.listed is None else leaf.listed.snapshot_id) or ""


def _cluster_paths(leaves: Iterable[Leaf]) -> set[tuple[Agent, str]]:
    mounts = MountTable()
    paths: set[tuple[Agent, str]] = set()
    for leaf in leaves:
        agent = leaf.agent if leaf.records is None else leaf.records._agent
        for directory in leaf_directories(leaf):
            if is_url(directory):
                paths.add((agent or agent_for(), path_of(directory)))
            # The name of a snapshot has `@`, and this path has no links. So other data on a mount starts no agent.
            elif (found := mounts.locate(directory)) and "@" in found[1]:
                paths.add((agent_for(found[0]), found[1]))
    return paths


def _find_snapshots(paths: set[tuple[Agent, str]]) -> dict[tuple[Agent, str], Snapshot]:
    found = {}
    for agent in {agent for agent, _ in paths}:
        for path, snapshot in _snapshots_at(agent, sorted(path for its, path in paths if its == agent)).items():
            found[agent, path] = snapshot
    return found


def _snapshots_at(agent: Agent, paths: list[str]) -> dict[str, Snapshot]:
    try:
        results = snapshots_of(agent, paths)
    except OSError as error:
        # With an agent of an earlier release, live data works as before.
        if error.errno == errno.EOPNOTSUPP and not any("@" in path for path in paths):
            return {}
        results = [error]
    # The files of a dataset may not exist yet.
    if failures := [each for each in results if isinstance(each, OSError) and each.errno != errno.ENOENT]:
        warn(f"if the dataset is in a snapshot, the state of its sampler omits the snapshot id: {failures[0]}")
    return {path: each for path, each in zip(paths, results) if isinstance(each, Snapshot)}


def leaf_directories(leaf: Leaf) -> set[str]:
    """Each snapshot that the leaf reads contains one of these."""
    if leaf.records is not None:
        return _directories_of(leaf.records.files)
    if leaf.listed is not None:
        return {leaf.listed.prefix}
    found: set[str] = set()
    if leaf.source is not None and (path := leaf.source.first_path()):
        found |= _directories_of([path])
    # It may declare no paths, or only its first entries may look like paths.
    with suppress(TypeError):
        if not leaf.obstacle:
            found |= _directories_of(leaf.paths())
    with suppress(TypeError):
        if leaf.read_rows:
            # The datasets that it holds have their own leaves, and each of their names may cost a request.
            rows = leaf.rows(spread(len(leaf), 2)) if leaf.held else leaf.sampled_rows
            found |= _directories_of(entry_path(file) for row in rows for file in row)
    return found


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
