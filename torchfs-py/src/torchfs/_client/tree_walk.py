"""`TreeWalk`: the one rule for what is below a dataset, on a local disk, on a mount and by URL.

Links are followed. Snapshots in a live directory and unfinished uploads are left out. So are special files, and links that
dangle or loop. A dataset refuses a link that would have been a sample.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import islice
from pathlib import PurePosixPath
from typing import NamedTuple

from torchfs._client.agent import FROZEN_VERSION, NOWHERE, Agent, Entry
from torchfs._client.frozen import SnapshotRoot, is_frozen_locally, live_link_error, marked_directories
from torchfs._client.indexes import FrozenDirectory
from torchfs._client.listing import Listing
from torchfs._client.snapshots import Snapshot, snapshots_of
from torchfs._client.staging_names import is_staging_name
from torchfs._client.urls import PREFIX, is_url, path_of, refuse_other_url
from torchfs.notices import warn

# The directories of one request.
_DIRECTORIES_AT_ONCE = 128

# From so many names for all machines together on, a listing is a burden for the metadata leader.
_JOB_NAMES_MAX = 10**9

_USABLE = ("file", "directory")

# Other names without a dot may be those of directories.
_DOCUMENTS = ("authors", "changelog", "citation", "copying", "licence", "license", "makefile", "notice", "readme")


class TreeEntry(NamedTuple):
    """A file or directory, or what a link leads to. The path is relative to the root, and that of a directory ends with `/`."""

    path: str
    # The device and inode of a directory.
    identity: tuple[int, int] | None = None
    is_frozen: bool = False
    # Only by URL.
    attributes: Entry | None = None


# An entry, whether it is a link, and whether it is or leads to a file or directory.
_Scanned = tuple[TreeEntry, bool, bool]


class TreeWalk:
    """The tree below a URL or a local directory. It notes what it leaves out, for `report` and `refuse_dangling`.

    follows_links: if false, links and special files are no entries, and nothing is noted about them.
    binds: the listing of a URL in a snapshot is bound to that, and comes from its index if it has one.
    """

    def __init__(self, agent: Agent, root: str, *, follows_links: bool = True, binds: bool = False) -> None:
        refuse_other_url(root)
        self.root, self._agent, self._follows_links = root, agent, follows_links
        self.frozen: FrozenDirectory | None = None
        # Taken before anything is listed, so that it also shows a replacement during the walk.
        self.snapshot = self._bind() if binds and is_url(root) else SnapshotRoot.find(agent, root)
        self._has_used_paths = self.frozen is None
        self.top = TreeEntry("", is_frozen=self.snapshot is not None)
        # Paths relative to the root.
        self.left_out: list[str] = []
        self.snapshots: list[str] = []
        self._dangling: list[str] = []
        # What links have led to, out of a snapshot.
        self._live_files: list[str] = []
        self._live_directories: set[str] = set()
        # The links in live directories that may lead into a snapshot.
        self._links: list[str] = []

    def _bind(self) -> SnapshotRoot | None:
        self.frozen = FrozenDirectory.open(self._agent, path_of(self.root))
        return SnapshotRoot(self._agent, self.root, self.frozen.inode) if self.frozen else None

    def is_bound(self) -> bool:
        """Whether all that it has found so far is of one snapshot, whatever its path has led to since."""
        return not self._has_used_paths

    def listing(self) -> Listing:
        """All files, in the order of the bytes of their paths."""
        if not is_url(self.root):
            return Listing.of(entry.path for entry in self.files())
        if (plain := self.plain_listing()) is not None:
            return plain
        return Listing.of_sizes((entry.path, entry.attributes.size) for entry in self.files() if entry.attributes)

    def plain_listing(self) -> Listing | None:
        """The agent's own listing of a URL, which takes no object for a file. None if it differs from `files`."""
        if frozen := self.frozen:
            found = self._agent.list_files(frozen.path, bound=frozen.inode)
            found = replace(found, bound=frozen.inode, snapshot_id=frozen.snapshot_id, state_ids=frozen.state_ids)
        else:
            found = self._agent.list_files(path_of(self.root))
        if not (frozen and frozen.has_index) and len(found) * _machines() > _JOB_NAMES_MAX:
            remedy = "`torchfs snapshot index`" if self.snapshot else "a snapshot with an index: `torchfs snapshot`"
            warn(f"each of {_machines():,} machines lists the {len(found):,} files of {self.root}. Avoid that with {remedy}")
        return None if self._follows_links and (found.links or found.special_files) else found

    def files(self) -> Iterator[TreeEntry]:
        return (entry for entry in self.entries() if entry.identity is None)

    def entries(self) -> Iterator[TreeEntry]:
        """All files and directories, in the order of the bytes of their paths."""
        return self.below(next(self.children([self.top])), self.top)

    def below(self, children: list[TreeEntry], parent: TreeEntry) -> Iterator[TreeEntry]:
        """The `children` of a directory, each followed by all that is below it."""
        above = {*self._identities_above, parent.identity} - {None}
        levels = [self._level(children, above, None)]
        while levels:
            entries, listings, identity = levels[-1]
            for entry in entries:
                yield entry
                if entry.identity is not None:
                    above.add(entry.identity)
                    levels.append(self._level(next(listings), above, entry.identity))
                    break
            else:
                above.discard(identity)
                levels.pop()

    def directories_below(self, top: TreeEntry) -> Iterator[TreeEntry]:
        """What `**` matches: `top`, and the directories below it that are not hidden."""
        # Each directory with the identities of those that contain it.
        level = [(top, {*self._identities_above, top.identity} - {None})]
        while level:
            directories = [directory for directory, _ in level]
            yield from directories
            listed = self.children(directories, selects=lambda name: not name.startswith("."))
            level = [
                (entry, above | {entry.identity})
                for (_, above), entries in zip(level, listed)
                for entry in self._without_loops(entries, above)
                if entry.identity
            ]

    def top_directories(self) -> list[TreeEntry]:
        """The directories in the root."""
        if self.frozen and (indexed := self.frozen.select("classes", None)):
            tops = (TreeEntry(f"{each.name}/", (0, each.inode), True) for each in indexed[1])
            return sorted(tops, key=lambda entry: os.fsencode(entry.path))
        (found,) = self.children([self.top])
        return [entry for entry in self._without_loops(found, set(self._identities_above)) if entry.identity]

    def directory(self, path: str) -> TreeEntry | None:
        """A directory that the user has named, also if it is a snapshot. None if there is none."""
        whole, self._has_used_paths = self.path(path), True
        if (identity := self._identity(whole)) is None:
            return None
        return TreeEntry(os.path.join(path, ""), identity, SnapshotRoot.find(self._agent, whole) is not None)

    def children(
        self, directories: Iterable[TreeEntry], *, with_snapshots: bool = False, selects: Callable[[str], bool] | None = None
    ) -> Iterator[list[TreeEntry]]:
        """The sorted entries of each directory. `selects` chooses among their names."""
        self._has_used_paths = True
        scan = self._scan_remote if is_url(self.root) else self._scan_local
        for parent, listed in scan(iter(directories)):
            found = []
            for entry, is_link, is_usable in listed:
                name = entry.path[len(parent.path) :].rstrip("/")
                if (is_staging_name(name) and not parent.is_frozen) or (selects and not selects(name)):
                    continue
                if not self._follows_links and (is_link or not is_usable):
                    continue
                if not is_usable:
                    self.left_out.append(entry.path)
                    if is_link:
                        self._dangling.append(entry.path)
                elif entry.is_frozen and not (parent.is_frozen or is_link or with_snapshots):
                    self.snapshots.append(entry.path)
                else:
                    found.append(entry)
                    if not entry.is_frozen and (parent.is_frozen or parent.path in self._live_directories):
                        (self._live_directories.add if entry.identity else self._live_files.append)(entry.path)
                    elif is_link and not parent.is_frozen and (entry.is_frozen or not (entry.attributes or entry.identity)):
                        self._links.append(entry.path)
            # The slash sorts a directory as its files.
            yield sorted(found, key=lambda entry: os.fsencode(entry.path))

    def path(self, relative: str) -> str:
        """The URL or local path of an entry."""
        return os.path.join(self.root, relative.rstrip("/")) if relative else self.root

    def snapshot_roots(self) -> tuple[SnapshotRoot, ...]:
        """The snapshot of the root, and those that the links of live directories have led to so far."""
        links = [self.path(each) for each in self._links]
        paths = self._snapshot_urls(links) if links and is_url(self.root) else _marked_targets(links)
        return tuple(filter(None, (self.snapshot, *(SnapshotRoot.find(self._agent, each) for each in sorted(paths)))))

    def report(self, is_sample: Callable[[str], bool] = bool) -> None:
        """Raises ValueError if a link leads out of a snapshot to a sample. That is any file by default."""
        if live := min(filter(is_sample, self._live_files), default=None):
            raise live_link_error(self.path(live))
        if self.snapshot is None and any(SnapshotRoot.find(self._agent, each) for each in marked_directories(self.root)):
            raise live_link_error(self.root)

    def refuse_dangling(self, is_sample: Callable[[str], bool], *, or_directory: bool = True) -> None:
        """Raises FileNotFoundError for a link without a target that has the name of a sample, or of a directory."""
        for path in sorted(self._dangling):
            name = os.path.basename(path).lower()
            if is_sample(path) or (or_directory and "." not in name and name not in _DOCUMENTS and "/." not in f"/{path}"):
                reason = "this link leads to no file, so samples would be missing: restore its target, or remove it"
                raise FileNotFoundError(errno.ENOENT, reason, self.path(path))

    def require_whole(self) -> None:
        """For a copy, which must lack nothing."""
        if self.left_out:
            reason = "this is a special file or a link that dangles or loops, so the copy would be incomplete"
            raise OSError(errno.EINVAL, reason, self.path(self.left_out[0]))

    def why_empty(self, suffixes: tuple[str, ...] = ()) -> str:
        """The likely reason why no file is a sample. It walks again."""
        names = [entry.path for entry in islice(self.files(), 1000)]
        if names:
            return why_none_ends_with(suffixes, names)
        if self.snapshots:
            return f"it has only snapshots, which are skipped: name one, such as {self.path(self.snapshots[0])}"
        return "it has only special files, and links that dangle or loop" if self.left_out else "it has no files"

    def _snapshot_urls(self, urls: list[str]) -> set[str]:
        return {each.url for each in snapshots_of(self._agent, list(map(path_of, urls))) if isinstance(each, Snapshot)}

    def _level(
        self, entries: list[TreeEntry], above: set[tuple[int, int] | None], identity: tuple[int, int] | None
    ) -> tuple[Iterator[TreeEntry], Iterator[list[TreeEntry]], tuple[int, int] | None]:
        entries = self._without_loops(entries, above)
        return iter(entries), self.children(entry for entry in entries if entry.identity), identity

    def _without_loops(self, entries: list[TreeEntry], above: set[tuple[int, int] | None]) -> list[TreeEntry]:
        self.left_out += [entry.path for entry in entries if entry.identity in above]
        return [entry for entry in entries if entry.identity not in above]

    @cached_property
    def _identities_above(self) -> list[tuple[int, int] | None]:
        """Those of the root and of the directories that contain it. A link to one of these loops."""
        path = PurePosixPath(path_of(self.root) if is_url(self.root) else os.path.abspath(self.root))
        prefix, paths = PREFIX if is_url(self.root) else "", (path, *path.parents) if self._follows_links else ()
        return [identity for each in paths if (identity := self._identity(f"{prefix}{each}"))]

    def _identity(self, directory: str) -> tuple[int, int] | None:
        try:
            if is_url(directory):
                its = self._agent.stat(path_of(directory))
                return (0, its["inode"]) if its["type"] == "directory" else None
            status = os.stat(directory)
        except OSError as error:
            if error.errno not in NOWHERE:
                raise
            return None
        return (status.st_dev, status.st_ino) if stat.S_ISDIR(status.st_mode) else None

    def _scan_remote(self, directories: Iterator[TreeEntry]) -> Iterator[tuple[TreeEntry, list[_Scanned]]]:
        while some := list(islice(directories, _DIRECTORIES_AT_ONCE)):
            listed = self._agent.list_directories([path_of(self.path(each.path)) for each in some])
            for parent, (plain, links) in zip(some, listed):
                found = [(_remote_entry(parent, its), False, its.type in _USABLE) for its in plain]
                yield parent, found + [(_remote_entry(parent, its), True, its.type in _USABLE) for its in links]

    def _scan_local(self, directories: Iterator[TreeEntry]) -> Iterator[tuple[TreeEntry, list[_Scanned]]]:
        for parent in directories:
            with os.scandir(self.path(parent.path)) as listed:
                found = [_scanned_locally(parent, its) for its in listed]
            yield parent, found


def _machines() -> int:
    """Those of this job, as torchrun and Slurm tell them."""
    try:
        return int(os.environ.get("GROUP_WORLD_SIZE") or os.environ.get("SLURM_JOB_NUM_NODES") or 1)
    except ValueError:
        return 1


def why_none_ends_with(suffixes: tuple[str, ...], names: Iterable[str]) -> str:
    """The likely reason why none of these files is a sample."""
    if not suffixes:
        return "no suffix is given"
    if "" in suffixes:
        return "it has only files that macOS has added"
    if wildcard := next((each for each in suffixes if "*" in each or "?" in each), None):
        return f"a suffix is the end of a name, and no pattern: write {os.path.splitext('_' + wildcard)[1] or '.png'!r}"
    present = sorted({os.path.splitext(name)[1].lower() or "no suffix" for name in names})
    return f"no file ends with {' or '.join(suffixes)}, but some have {', '.join(present[:8])}"


def _marked_targets(links: Iterable[str]) -> set[str]:
    """The directories that have `@` in their name, and in which these local links end."""
    directories = set()
    for path in links:
        while os.path.islink(path):
            path = os.path.join(os.path.dirname(path), os.readlink(path))
        directories.add(path if os.path.isdir(path) else os.path.dirname(path))
    return {marked for each in directories for marked in marked_directories(os.path.realpath(each))}


def _remote_entry(parent: TreeEntry, its: Entry) -> TreeEntry:
    path, is_frozen = parent.path + its.path, its.version == FROZEN_VERSION
    return TreeEntry(f"{path}/", (0, its.inode), is_frozen) if its.type == "directory" else TreeEntry(path, None, is_frozen, its)


def _scanned_locally(parent: TreeEntry, its: os.DirEntry[str]) -> _Scanned:
    path, is_frozen = parent.path + its.name, parent.is_frozen
    if its.is_file(follow_symlinks=False):
        return TreeEntry(path, None, is_frozen), False, True
    is_link = its.is_symlink()
    try:
        status = its.stat()
    except OSError as error:
        if not is_link or error.errno not in NOWHERE:
            raise
        return TreeEntry(path), True, False
    if stat.S_ISREG(status.st_mode):
        return TreeEntry(path, None, is_frozen and is_frozen_locally(its.path)), is_link, True
    if not stat.S_ISDIR(status.st_mode):
        return TreeEntry(path), is_link, False
    if is_link or (not is_frozen and "@" in its.name):
        is_frozen = is_frozen_locally(its.path)
    return TreeEntry(f"{path}/", (status.st_dev, status.st_ino), is_frozen), is_link, True
