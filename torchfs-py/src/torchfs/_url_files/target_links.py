"""`refuse_losses`: a copy or move of many files replaces nothing behind a link that the user has not named."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable
from posixpath import dirname, join
from typing import NamedTuple

from torchfs._client.agent import NOWHERE, Agent

# For more names in a directory, its listing replaces a request for each.
_SINGLE_NAMES_MAX = 4


class ExistingName(NamedTuple):
    """A name that leads to something."""

    name: str
    is_link: bool
    is_directory: bool


# Which of some names in a directory exist.
Lookup = Callable[[str, set[str]], Iterable[ExistingName]]


def refuse_losses(top: str, targets: Iterable[str], lookup: Lookup, *, renames: bool = False) -> None:
    """Raises FileExistsError if one of `targets` exists behind a link below `top`, which itself may be a link.

    renames: the targets are those of `mv`, which replaces a link itself, and merges directories.
    """
    wanted = {target for target in targets if target.startswith(join(top, "")) and target != top}
    names: dict[str, set[str]] = {}
    for path in wanted:
        while len(path) > len(top) and (name := os.path.basename(path)) not in names.setdefault(path := dirname(path), set()):
            names[path].add(name)
    pending: list[tuple[str, str | None]] = [(top, None)] if names else []
    while pending:
        directory, link_above = pending.pop()
        for found in lookup(directory, names[directory]):
            path = join(directory, found.name)
            link = link_above or (path if found.is_link else None)
            if path in wanted and (link_above if renames else link and not found.is_directory):
                advice = "remove the link, or name it as the target"
                raise OSError(errno.EEXIST, f"this would be replaced through the symbolic link {link}: {advice}", path)
            if found.is_directory and path in names:
                pending.append((path, link))


def local_names(directory: str, names: set[str]) -> Iterable[ExistingName]:
    paths = ((name, join(directory, name)) for name in (names if os.path.isdir(directory) else ()))
    return [ExistingName(name, os.path.islink(path), os.path.isdir(path)) for name, path in paths if os.path.exists(path)]


def remote_names(agent: Agent, directory: str, names: set[str]) -> Iterable[ExistingName]:
    found = []
    for name in names if len(names) <= _SINGLE_NAMES_MAX else [None]:
        try:
            found += _listed(agent, directory, names) if name is None else [_described(agent, directory, name)]
        except OSError as error:
            if error.errno not in NOWHERE:
                raise
    return found


def _described(agent: Agent, directory: str, name: str) -> ExistingName:
    kind = agent.stat(join(directory, name), follow=False)["type"]
    final = agent.stat(join(directory, name))["type"] if kind == "link" else kind
    return ExistingName(name, kind == "link", final == "directory")


def _listed(agent: Agent, directory: str, names: set[str]) -> list[ExistingName]:
    ((plain, links),) = agent.list_directories([directory])
    return [
        ExistingName(entry.path, entries is links, entry.type == "directory")
        for entries in (plain, links)
        for entry in entries
        if entry.path in names and entry.type != "link"
    ]
