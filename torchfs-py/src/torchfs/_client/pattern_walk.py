"""Finds the files that match patterns, as in a shell. The patterns share the listing of each directory."""

from __future__ import annotations

from collections.abc import Sequence

from torchfs._client.patterns import PatternIndex, is_match
from torchfs._client.tree_walk import TreeEntry, TreeWalk


def matching_entries(walk: TreeWalk, patterns: Sequence[str]) -> list[list[TreeEntry]]:
    """The files of each pattern. `**` is any number of directories, and only a name with `@` matches a snapshot."""
    components = [pattern.split("/") for pattern in patterns]
    found: list[list[TreeEntry]] = [[] for _ in patterns]
    # The number of matched components, the entries to which they have led, and the patterns that begin with them.
    waiting = [(0, [walk.top], list(range(len(patterns))))] if walk.directory("") else []
    while waiting:
        depth, entries, numbers = waiting.pop()
        branches: dict[str, list[int]] = {}
        for number in numbers:
            if depth < len(components[number]):
                branches.setdefault(components[number][depth], []).append(number)
                continue
            found[number] = [entry for entry in entries if entry.identity is None]
            if "**" in components[number]:
                found[number].sort(key=lambda entry: entry.path)

        directories = [entry for entry in entries if entry.identity or entry is walk.top]
        if deep := branches.pop("**", None):
            below = {entry.path: entry for top in directories for entry in walk.directories_below(top)}
            waiting.append((depth + 1, [below[path] for path in sorted(below)], deep))
        for with_snapshots in (False, True):
            names = [name for name in branches if ("@" in name) == with_snapshots]
            matches = _children(walk, directories, names, with_snapshots=with_snapshots) if names else {}
            waiting += [(depth + 1, children, branches[name]) for name, children in matches.items()]
    return found


def _children(
    walk: TreeWalk, directories: list[TreeEntry], patterns: list[str], *, with_snapshots: bool
) -> dict[str, list[TreeEntry]]:
    index = PatternIndex(patterns)

    def matching(name: str) -> list[str]:
        return [patterns[number] for number in index.candidates(name) if is_match(patterns[number], name)]

    found: dict[str, list[TreeEntry]] = {}
    for entries in walk.children(directories, with_snapshots=with_snapshots, selects=lambda name: bool(matching(name))):
        for entry in entries:
            for pattern in matching(entry.path.rstrip("/").rpartition("/")[2]):
                found.setdefault(pattern, []).append(entry)
    return found
