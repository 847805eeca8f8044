"""What the package does itself while the agent of an earlier release runs."""

from __future__ import annotations

import errno
from contextlib import suppress
from posixpath import basename, dirname, join

from torchfs._client.agent import FROZEN_VERSION, Agent, Entry
from torchfs._client.capabilities import too_old
from torchfs._client.listing import Listing
from torchfs._client.staging_names import is_staging_name, staging_name
from torchfs._client.urls import url_of


def tree_entries(agent: Agent, path: str, depth: int | None) -> list[Entry]:
    """`Agent.entries` without unfinished work, and without the content of snapshots below a live directory."""
    found = agent.entries(path, depth, skip_snapshots=agent.can("skip_snapshots"))
    if not agent.can("skip_snapshots") and agent.stat(path)["version"] != FROZEN_VERSION:
        frozen = {each.path for each in found if each.version == FROZEN_VERSION and each.type == "directory"}
        found = [each for each in found if dirname(each.path) not in frozen]
    if not agent.can("staged_directories"):
        found = [each for each in found if not any(map(is_staging_name, each.path.split("/")))]
    return found


def may_have_unfinished(agent: Agent, listing: Listing) -> bool:
    return not agent.can("staged_directories") and (b".torchfs-" in listing.text or b".checkpoint-" in listing.text)


def stage(agent: Agent, target: str) -> str:
    """Returns the path of a new directory beside the target."""
    path, mode = _hidden(target), _mode_of_replaceable(agent, target)
    agent.mkdir(dirname(path), parents=True)
    agent.mkdir(path, mode=mode)
    return path


def publish(agent: Agent, path: str, target: str, *, may_take_two_steps: bool) -> None:
    """Exchanges the directories, so the target gets another inode."""
    try:
        agent.rename(path, target, exclusive=True)
    except FileExistsError:
        if agent.can("exchange"):
            _mode_of_replaceable(agent, target)
            agent.exchange(path, target)
        elif may_take_two_steps:
            agent.rename(target, old := _hidden(target))
            agent.rename(path, target)
            path = old
        else:
            raise too_old("to replace a directory", url_of(target)) from None
        # If that fails, it expires.
        agent.remove([path], recursive=True)


def unpublish(agent: Agent, path: str) -> None:
    agent.rename(path, hidden := _hidden(path))
    for error in filter(None, agent.remove([hidden], recursive=True)):
        raise error


def _hidden(path: str) -> str:
    return join(dirname(path), staging_name(basename(path)))


def _mode_of_replaceable(agent: Agent, target: str) -> int:
    """Raises if an exchange would lose more than files."""
    # Another upload may be replacing it. That one has checked it.
    with suppress(FileNotFoundError):
        old = agent.stat(target, follow=False)
        if old["type"] != "directory" or target == "/":
            raise OSError(errno.ENOTDIR, "this is no directory below the root", url_of(target))
        below = [entry for entry in tree_entries(agent, target, None) if entry.type == "directory"]
        has_settings = agent.can("exchange") and any(agent.settings([target, *(join(target, each.path) for each in below)]))
        if has_settings or any(entry.version == FROZEN_VERSION for entry in below):
            raise OSError(errno.EBUSY, "a setting or a snapshot in it would be lost", url_of(target))
        return int(old["mode"]) & 0o777
    return 0o777
