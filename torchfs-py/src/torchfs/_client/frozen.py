"""Which paths are in a snapshot, by URL and on a mount. `SnapshotRoot` notices when such a path leads elsewhere."""

from __future__ import annotations

import ast
import errno
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from torchfs._client.agent import FROZEN_VERSION, NOWHERE, Agent
from torchfs._client.urls import is_url, path_of

_ATTRIBUTE = "user.torchfs.frozen"


class StaleFileError(OSError):
    """ESTALE. A DataLoader rebuilds the error of a worker from its traceback alone, which would lose `errno` and `filename`."""

    def __init__(self, *arguments: object) -> None:
        if len(arguments) == 1 and (found := re.search(r"""\[Errno \d+\] [^:\n]*: (['"].*)\s*\Z""", str(arguments[0]))):
            with suppress(SyntaxError, ValueError):
                arguments = (errno.ESTALE, str(arguments[0]).rstrip(), ast.literal_eval(found[1]))
        super().__init__(*arguments)


class RemovedFileError(StaleFileError, FileNotFoundError):
    """ESTALE for a file that no longer exists."""


class SnapshotRoot(NamedTuple):
    """A URL or an absolute path that leads to a directory in a snapshot. No other snapshot has its inode."""

    agent: Agent
    path: str
    inode: int

    @staticmethod
    def find(agent: Agent, path: str) -> SnapshotRoot | None:
        """None for live data, and for a path that leads nowhere."""
        try:
            if is_url(path):
                its = agent.stat(path_of(path))
                return SnapshotRoot(agent, path, its["inode"]) if its["version"] == FROZEN_VERSION else None
            inode = os.stat(path).st_ino
            return SnapshotRoot(agent, os.path.abspath(path), inode) if is_frozen_locally(path) else None
        except OSError as error:
            if error.errno not in NOWHERE:
                raise
            return None

    def check(self) -> None:
        """Raises ESTALE unless the path still leads to the same directory. Then so it did for all earlier reads."""
        try:
            inode = self.agent.stat(path_of(self.path))["inode"] if is_url(self.path) else os.stat(self.path).st_ino
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):
                raise
            raise RemovedFileError(errno.ESTALE, "the snapshot was removed since the dataset was made", self.path) from None
        if inode != self.inode:
            message = "the path no longer leads to the snapshot that the dataset was made of, so make the dataset again"
            raise StaleFileError(errno.ESTALE, message, self.path)

    @contextmanager
    def reading(self, is_bound: Callable[[], bool] = bool) -> Iterator[None]:
        """Checks after the block, also after an error: another snapshot may lack a file, or have one that cannot be decoded.

        is_bound: whether all requests of the block were bound to the directory. Then only an error needs the check.
        """
        try:
            yield
        except Exception:
            self.check()
            raise
        if not is_bound():
            self.check()


@contextmanager
def reading(roots: Iterable[SnapshotRoot], is_bound: Callable[[], bool] = bool) -> Iterator[None]:
    """`SnapshotRoot.reading` for each of several."""
    with ExitStack() as checks:
        for root in roots:
            checks.enter_context(root.reading(is_bound))
        yield


def is_frozen_locally(path: str) -> bool:
    """Whether a local path leads into a snapshot."""
    if not hasattr(os, "getxattr"):
        return False
    try:
        return os.getxattr(path, _ATTRIBUTE) == b"1"
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP, errno.EPERM, *NOWHERE):
            raise
        return False


def marked_directories(path: str) -> Iterator[str]:
    """`path` and the directories above it, as far as their names have `@` like that of a snapshot."""
    return (path[: name.end()] for name in re.finditer(r"@[^/]*", path))


def live_link_error(path: str) -> ValueError:
    return ValueError(
        f"a symbolic link leads out of the snapshot, so {path} can still change. Name the live data by its own path, "
        "or make a snapshot of a directory that contains the targets, with relative links"
    )
