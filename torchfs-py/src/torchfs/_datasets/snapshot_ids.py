"""`find_state_ids`: the snapshots that a dataset reads. It takes at most one request for each cluster."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from torchfs._client.agent import NOWHERE, Agent, agent_for
from torchfs._client.frozen import is_frozen_locally
from torchfs._client.mount_table import MountTable
from torchfs._client.snapshots import Snapshot, snapshots_of
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.indexed_files import CANDIDATES_MAX
from torchfs._datasets.tree import Leaf, Node, entry_path, spread

# `state_ids` of agent-protocol.md: the id that a new state has for a snapshot, and then the others that a resume accepts.
StateIds = tuple[str, ...]


def find_state_ids(tree: Node, *, any_snapshot: bool = False) -> frozenset[StateIds]:
    """Those of each snapshot that the dataset reads. If the agent cannot tell them, only `any_snapshot` goes without."""
    known = set()
    unbound = []
    for leaf in (node for node in tree.walk() if isinstance(node, Leaf)):
        if ids := _bound_ids(leaf):
            known.add(ids)
        else:
            unbound.append(leaf)

    try:
        known.update(each._state_ids or (each.id,) for each in _snapshots_of_leaves(unbound))
    except OSError as error:
        if not any_snapshot:
            advice = "To resume on any snapshot with the same fingerprint, pass any_snapshot=True to the sampler"
            raise OSError(error.errno, f"the id of the dataset's snapshot is unknown: {error}. {advice}") from None
    return frozenset(known)


def snapshot_ids(snapshots: Iterable[StateIds]) -> str:
    """The ids in a new state, sorted and separated by commas. Empty for live data."""
    return ",".join(sorted({ids[0] for ids in snapshots}))


def replace_ids(saved: str, snapshots: Iterable[StateIds]) -> str:
    """The ids of a saved state, as a new state of these snapshots has them."""
    # An id that new states have stays as it is.
    present = sorted(snapshots)
    new_ids = {each: ids[0] for ids in present for each in ids} | {ids[0]: ids[0] for ids in present}
    return ",".join(sorted({new_ids.get(each, each) for each in saved.split(",")}))


def _bound_ids(leaf: Leaf) -> StateIds:
    """Empty unless the leaf is bound to a snapshot. An old pickle has only the snapshot's own id."""
    if leaf.listed is not None:
        own_id, state_ids = leaf.listed.snapshot_id, leaf.listed.state_ids
    else:
        own_id, state_ids = getattr(leaf.records, "_snapshot_id", None), getattr(leaf.records, "_state_ids", ())
    return (state_ids or (own_id,)) if own_id else ()


def _snapshots_of_leaves(leaves: Iterable[Leaf]) -> list[Snapshot]:
    mounts = MountTable()
    asked: dict[Agent, set[str]] = {}
    for leaf in leaves:
        agent = leaf.agent if leaf.records is None else leaf.records._agent
        for directory in leaf_directories(leaf):
            if is_url(directory):
                asked.setdefault(agent or agent_for(), set()).add(path_of(directory))
            # The name of a snapshot has `@`, and this path has no links. So other data on a mount starts no agent.
            elif (found := mounts.locate(directory)) and "@" in found[1] and is_frozen_locally(directory or "."):
                asked.setdefault(agent_for(found[0]), set()).add(found[1])
    return [each for agent, paths in asked.items() for each in _snapshots_at(agent, sorted(paths))]


def _snapshots_at(agent: Agent, paths: list[str]) -> list[Snapshot]:
    results = snapshots_of(agent, paths)
    # The files of a dataset may not exist yet, and a scope may have them without their common directory.
    for result in results:
        if isinstance(result, OSError) and result.errno not in NOWHERE and not isinstance(result, PermissionError):
            raise result
    return [each for each in results if isinstance(each, Snapshot)]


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
        common = common_prefix(directories)
        common = common[: common.rfind("/") + 1]
        marked = {each[: each.index("/", at) + 1] for each in directories if (at := each.find("@", len(common))) >= 0}
        found.update([common, *sorted(marked)[:CANDIDATES_MAX]])
    return found
