"""`upload`: stores a local directory in place of the one at a URL. Readers find the old one or the new one, never a mixture."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from posixpath import join

from torchfs._client import handles
from torchfs._client.agent import Agent, agent_for
from torchfs._client.staged import StagedDirectory
from torchfs._client.tree_walk import TreeWalk
from torchfs._client.urls import is_url, path_of, url_of
from torchfs.mount import PathLike

# Most bytes of one request.
_BATCH_BYTES = 32 << 20


def upload(directory: PathLike, url: PathLike, *, meta: str | None = None) -> None:
    """Makes `url` a directory with exactly the files of the local `directory`, such as one from `save_pretrained`.

    It replaces an existing directory atomically, and is durable when it returns. If it fails, the old one stays whole.
    The directory keeps its owner, quota, policies and scopes, and the files get their local permissions.
    Symbolic links in `directory` are followed. Both need space until the old one is removed.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    if is_url(directory) or not is_url(url):
        raise ValueError(f"upload takes a local directory and then a URL such as 'torchfs:///model', not {directory!r}, {url!r}")
    agent, target = agent_for(meta), path_of(url)
    walk = TreeWalk(agent, os.path.abspath(os.fsdecode(directory)))
    paths = _source_paths(walk)
    staged = StagedDirectory.begin(agent, target)
    try:
        with agent.durable():
            _check_room(walk, paths, staged)
            _store(walk, paths, staged)
        staged.publish()
    except BaseException:
        staged.abort()
        raise


def _source_paths(walk: TreeWalk) -> list[str]:
    """Relative to the root. Those of directories end with `/`."""
    paths = [entry.path for entry in walk.entries()]
    walk.require_whole()
    if all(path.endswith("/") for path in paths):
        raise OSError(errno.ENOENT, f"there is nothing to upload: {walk.why_empty()}", walk.root)
    return paths


def _check_room(walk: TreeWalk, paths: list[str], staged: StagedDirectory) -> None:
    size = sum(os.path.getsize(walk.path(path)) for path in paths if not path.endswith("/"))
    try:
        staged.agent.check_room(join(staged.path, "all"), size)
    except OSError as error:
        raise OSError(error.errno, error.strerror, url_of(staged.target)) from None


def _store(walk: TreeWalk, paths: list[str], staged: StagedDirectory) -> None:
    # The files of each mode.
    batch: dict[int, list[tuple[str, bytes]]] = defaultdict(list)
    agent, hidden, total = staged.agent, staged.path, 0
    for path in paths:
        mode = os.stat(walk.path(path)).st_mode & 0o777
        if path.endswith("/"):
            staged.mkdir(path[:-1], mode)
            continue
        with open(walk.path(path), "rb") as file:
            block = file.read(_BATCH_BYTES)
            if total + len(block) > _BATCH_BYTES:
                _put(agent, batch)
                batch, total = defaultdict(list), 0
            if len(block) < _BATCH_BYTES:
                batch[mode].append((join(hidden, path), block))
                total += len(block)
                continue
            large = handles.Upload(agent, join(hidden, path), mode=mode)
            try:
                while block:
                    large.write(block)
                    block = file.read(_BATCH_BYTES)
                large.commit()
            finally:
                large.abort()
    _put(agent, batch)
    # A write makes missing directories, so it would not notice that the earlier files were removed.
    if len(agent.entries(hidden, None)) != len(paths):
        raise OSError(errno.ESTALE, "another program has changed the hidden directory of the upload", url_of(hidden))


def _put(agent: Agent, batch: dict[int, list[tuple[str, bytes]]]) -> None:
    for mode, files in batch.items():
        for error in filter(None, handles.put(agent, files, mode=mode)):
            raise error
