"""`upload`: stores a local directory in place of the one at a URL. Readers find the old one or the new one, never a mixture."""

from __future__ import annotations

import errno
import os
import time
import uuid
from contextlib import suppress
from posixpath import dirname, join

from torchfs._client import handles
from torchfs._client.agent import FROZEN_VERSION, NOWHERE, Agent, agent_for
from torchfs._client.connection import Header
from torchfs._client.tree_walk import UPLOAD_PREFIX, TreeWalk
from torchfs._client.urls import is_url, path_of, url_of
from torchfs.mount import PathLike
from torchfs.notices import warn

# After this time without a change, a hidden directory counts as that of a killed process.
_ABANDONED_SECONDS = 24 * 3600

# Most bytes of one request.
_BATCH_BYTES = 32 << 20


def upload(directory: PathLike, url: PathLike, *, meta: str | None = None) -> None:
    """Makes `url` a directory with exactly the files of the local `directory`, such as one from `save_pretrained`.

    It replaces an existing directory in one step, and is durable when it returns. If it fails, the old one stays whole.
    Symbolic links in `directory` are followed. Both need space until the old one is removed.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    if is_url(directory) or not is_url(url):
        raise ValueError(f"upload takes a local directory and then a URL such as 'torchfs:///model', not {directory!r}, {url!r}")
    agent, target = agent_for(meta), path_of(url)
    if target == "/":
        raise OSError(errno.EPERM, "the root cannot be replaced: name a directory below it", url_of(target))
    walk = TreeWalk(agent, os.path.abspath(os.fsdecode(directory)))
    paths = _source_paths(walk)
    old = _replaceable(agent, target)
    missing = _missing_parents(agent, target)
    hidden = join(dirname(target), UPLOAD_PREFIX + uuid.uuid4().hex)
    try:
        with agent.durable():
            _make_hidden(agent, hidden, target, old["mode"] if old else 0o777)
            _remove_abandoned(agent, dirname(target))
            _check_room(agent, walk, paths, hidden, target)
            _store(agent, walk, paths, hidden)
        with agent.durable():
            _publish(agent, hidden, target)
    except BaseException:
        _discard(agent, hidden)
        for parent in missing:
            with suppress(OSError):
                agent.rmdir(parent)
        raise
    _discard(agent, hidden)


def _source_paths(walk: TreeWalk) -> list[str]:
    """Relative to the root. Those of directories end with `/`."""
    paths = [entry.path for entry in walk.entries()]
    walk.require_whole()
    if all(path.endswith("/") for path in paths):
        raise OSError(errno.ENOENT, f"there is nothing to upload: {walk.why_empty()}", walk.root)
    return paths


def _replaceable(agent: Agent, target: str) -> Header | None:
    """The attributes of the old directory, if there is one. Raises if an exchange would lose more than its files."""
    url = url_of(target)
    try:
        old = agent.stat(target, follow=False)
    except FileNotFoundError:
        return None
    if old["version"] == FROZEN_VERSION:
        raise OSError(errno.EROFS, "a snapshot cannot be changed", url)
    if old["type"] != "directory":
        reason = f"a symbolic link to {old['target']}: name the directory itself" if old["type"] == "link" else "no directory"
        raise OSError(errno.ENOTDIR, f"this is {reason}", url)
    # Another upload may be replacing it. That one has checked it.
    with suppress(FileNotFoundError):
        below = [entry for entry in agent.entries(target, None, skip_snapshots=True) if entry.type == "directory"]
        if snapshot := next((entry.path for entry in below if entry.version == FROZEN_VERSION), None):
            raise OSError(errno.EBUSY, f"it contains the snapshot {snapshot}: remove that, or upload to another URL", url)
        directories = [target, *(join(target, entry.path) for entry in below)]
        for path, names in zip(directories, _settings(agent, directories)):
            if names:
                advice = f"set that on a directory above {target}, or upload to one below"
                raise OSError(errno.EBUSY, f"its own setting `{names[0]}` would be lost: {advice}", url_of(path))
    return old


def _settings(agent: Agent, directories: list[str]) -> list[list[str]]:
    try:
        return agent.settings(directories)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        advice = "install the same release of the program and the package, and run `torchfs agent stop`"
        raise OSError(error.errno, f"the running agent is too old to replace a directory: {advice}", error.filename) from None


def _missing_parents(agent: Agent, path: str) -> list[str]:
    """From the innermost outwards."""
    missing = []
    while (path := dirname(path)) != "/":
        try:
            agent.stat(path)
            break
        except FileNotFoundError:
            missing.append(path)
    return missing


def _make_hidden(agent: Agent, hidden: str, target: str, mode: int) -> None:
    try:
        agent.mkdir(dirname(hidden), parents=True)
        agent.mkdir(hidden, mode=mode & 0o777)
    except OSError as error:
        raise OSError(error.errno, f"an upload writes beside its target, which fails: {error.strerror}", url_of(target)) from None


def _remove_abandoned(agent: Agent, parent: str) -> None:
    limit_ns = time.time_ns() - _ABANDONED_SECONDS * 10**9
    names = [each.path for each in agent.entries(parent) if each.path.startswith(UPLOAD_PREFIX) and each.mtime_ns < limit_ns]
    agent.remove([join(parent, name) for name in names], recursive=True)


def _check_room(agent: Agent, walk: TreeWalk, paths: list[str], hidden: str, target: str) -> None:
    size = sum(os.path.getsize(walk.path(path)) for path in paths if not path.endswith("/"))
    try:
        agent.check_room(join(hidden, "all"), size)
    except OSError as error:
        raise OSError(error.errno, error.strerror, url_of(target)) from None


def _store(agent: Agent, walk: TreeWalk, paths: list[str], hidden: str) -> None:
    batch: list[tuple[str, bytes]] = []
    total = 0
    for path in paths:
        if path.endswith("/"):
            agent.mkdir(join(hidden, path[:-1]))
            continue
        with open(walk.path(path), "rb") as file:
            block = file.read(_BATCH_BYTES)
            if total + len(block) > _BATCH_BYTES:
                _put(agent, batch)
                batch, total = [], 0
            if len(block) < _BATCH_BYTES:
                batch.append((join(hidden, path), block))
                total += len(block)
                continue
            large = handles.Upload(agent, join(hidden, path))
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


def _put(agent: Agent, files: list[tuple[str, bytes]]) -> None:
    for error in filter(None, handles.put(agent, files)):
        raise error


def _publish(agent: Agent, hidden: str, target: str) -> None:
    try:
        agent.rename(hidden, target, exclusive=True)
    except FileExistsError:
        # The upload may have taken long.
        _replaceable(agent, target)
        agent.exchange(hidden, target)


def _discard(agent: Agent, hidden: str) -> None:
    try:
        with agent.durable():
            (error,) = agent.remove([hidden], recursive=True)
    except OSError as failure:
        error = failure
    if error and _may_exist(agent, hidden):
        warn(f"{url_of(hidden)} is left over, so remove it with `torchfs rm -r`: {error.strerror}")


def _may_exist(agent: Agent, path: str) -> bool:
    try:
        agent.stat(path)
    except OSError as error:
        return error.errno not in NOWHERE
    return True
