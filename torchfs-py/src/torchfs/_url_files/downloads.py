"""`download`: a local copy of a directory, for libraries that take no URL. The processes of a user share it.

The cache has a directory for each URL. In it, `VERSION/` is a copy and `VERSION.json` its manifest. The time of the manifest
is that of the last use, and a process locks the manifest of the copy that it has got last. `VERSION.crc` has the CRC-32 of
each file, as it came from the cluster.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import shutil
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any

from torchfs._client.agent import Agent, Entry, agent_for, contents
from torchfs._client.handles import OpenFile
from torchfs._client.local_cache import cache_directory, locked
from torchfs._client.tree_walk import TreeWalk
from torchfs._client.urls import is_url, path_of, url_of
from torchfs.mount import PathLike
from torchfs.notices import warn

# How often a directory is fetched, if it changes meanwhile.
_ATTEMPTS = 4

# Most bytes of one request.
_BATCH_BYTES = 32 << 20

# A copy that no process holds is removed after this time without use: if its URL has a newer one, and otherwise.
_OUTDATED_SECONDS, _UNUSED_SECONDS = 3600, 7 * 24 * 3600

# The paths of a tree. A directory ends with `/`, and has None.
_Tree = dict[str, "Entry | None"]

_held_manifests: dict[Path, IO[str]] = {}


def download(url: PathLike, *, meta: str | None = None) -> str:
    """A local directory with the present files below `url`, as in `AutoModel.from_pretrained(torchfs.download(url))`.

    All ranks may call it at once, and one of each machine fetches. Later calls return the same directory, unless the URL or
    the copy has changed. So save nothing in it. Symbolic links are followed, and snapshots below `url` are left out.
    Each call verifies the copy, and fetches a damaged one again.
    The copy is below TORCHFS_CACHE_DIR, or else the usual cache directory.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    if not is_url(url):
        raise ValueError(f"download takes a URL such as 'torchfs:///models/bert', not {url!r}")
    agent, url = agent_for(meta), url_of(url)
    with closing(agent.connect()) as connection:
        place = cache_directory("downloads") / _digest([connection.cluster, url])
    # A wrong URL leaves nothing in the cache.
    if agent.stat(path_of(url))["type"] != "directory":
        raise OSError(errno.ENOTDIR, "download takes a directory: read a file with fsspec.open", url)
    place.mkdir(exist_ok=True)
    with locked(place / "lock", fcntl.LOCK_EX):
        copy = _current_copy(agent, url, place, _is_unchanged)
        _hold(copy)
        _remove_copies(place, _OUTDATED_SECONDS)
    # Without the lock, so that ranks verify at the same time.
    if not _is_intact(copy):
        warn(f"the copy of {url} in {place} is damaged, and is fetched again")
        with locked(place / "lock", fcntl.LOCK_EX):
            copy = _current_copy(agent, url, place, _is_intact)
            _hold(copy)
            if not _is_intact(copy):
                raise OSError(errno.EIO, "this disk damages downloads: TORCHFS_CACHE_DIR chooses another one", str(place))
    for other in place.parent.iterdir():
        with suppress(BlockingIOError, NotADirectoryError), locked(other / "lock", fcntl.LOCK_EX | fcntl.LOCK_NB):
            _remove_copies(other, _UNUSED_SECONDS)
    return str(copy)


def _current_copy(agent: Agent, url: str, place: Path, may_stay: Callable[[Path], bool]) -> Path:
    partial = place / "partial"
    for attempts_left in reversed(range(_ATTEMPTS)):
        try:
            walk = TreeWalk(agent, url)
            tree = _tree(walk)
            walk.require_whole()
            version = _version(tree)
            copy = place / version
            if any(tree.values()) and not may_stay(copy):
                checksums = _fetch(agent, url, tree, partial)
                if _version(_tree(TreeWalk(agent, url))) != version:
                    continue
                if copy.exists():
                    _remove(copy)
                copy.with_suffix(".json").write_text(_manifest(partial))
                copy.with_suffix(".crc").write_text(json.dumps(checksums, sort_keys=True))
                partial.rename(copy)
        except OSError as error:
            # A file or directory was replaced meanwhile.
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ESTALE) and attempts_left:
                continue
            raise
        finally:
            shutil.rmtree(partial, ignore_errors=True)
        if not any(tree.values()):
            raise OSError(errno.ENOENT, f"there is nothing to download: {walk.why_empty()}", url)
        walk.report()
        return copy
    raise OSError(errno.ESTALE, f"the directory has changed during each of {_ATTEMPTS} downloads: use a snapshot of it", url)


def _tree(walk: TreeWalk) -> _Tree:
    return {entry.path: entry.attributes for entry in walk.entries()}


def _version(tree: _Tree) -> str:
    return _digest([[path, its and [its.inode, its.version, its.size, its.mtime_ns]] for path, its in tree.items()])


def _digest(value: Any) -> str:
    return hashlib.blake2b(json.dumps(value).encode(), digest_size=12).hexdigest()


def _fetch(agent: Agent, url: str, tree: _Tree, target: Path) -> dict[str, int]:
    """Returns the checksum of each file."""
    # A killed process may have left one.
    shutil.rmtree(target, ignore_errors=True)
    for directory in ["", *(path for path, its in tree.items() if its is None)]:
        (target / directory).mkdir()
    batches: list[list[tuple[str, Entry]]] = []
    total, checksums = _BATCH_BYTES, {}
    for path, its in tree.items():
        if its and its.size >= _BATCH_BYTES:
            with closing(OpenFile(agent, os.path.join(path_of(url), path))) as source:
                parts = (source.read_uncached(offset, _BATCH_BYTES) for offset in range(0, its.size, _BATCH_BYTES))
                checksums[path] = _write(target / path, its, parts)
        elif its:
            if (total := total + its.size) >= _BATCH_BYTES:
                batches.append([])
                total = its.size
            batches[-1].append((path, its))
    for batch in batches:
        for (path, entry), content in zip(batch, contents(agent.read([path for path, _ in batch], directory=path_of(url)))):
            checksums[path] = _write(target / path, entry, [content])
    return checksums


def _write(path: Path, source: Entry, parts: Iterable[bytes]) -> int:
    checksum = 0
    with open(path, "xb") as file:
        for part in parts:
            checksum = zlib.crc32(part, checksum)
            file.write(part)
        file.flush()
        # With the time of the source, every later write shows, however coarse the clock of the disk is.
        os.utime(file.fileno(), ns=(source.mtime_ns, source.mtime_ns))
        os.fsync(file.fileno())
    return checksum


def _checksum(path: Path) -> int:
    checksum = 0
    with open(path, "rb", buffering=0) as file:
        while part := file.read(1 << 20):
            checksum = zlib.crc32(part, checksum)
    return checksum


def _files(copy: Path) -> dict[str, Path]:
    return {str(path.relative_to(copy)): path for path in sorted(copy.rglob("*")) if not path.is_dir()}


def _manifest(copy: Path) -> str:
    files = ((name, path.lstat()) for name, path in _files(copy).items())
    return json.dumps([[name, status.st_ino, status.st_size, status.st_mtime_ns] for name, status in files])


def _is_unchanged(copy: Path) -> bool:
    """Whether no program has changed the copy. One of release 0.4 has no checksums, and does not count."""
    with suppress(OSError):
        return copy.with_suffix(".crc").exists() and copy.with_suffix(".json").read_bytes() == _manifest(copy).encode()
    return False


def _is_intact(copy: Path) -> bool:
    with suppress(OSError, ValueError):
        expected = json.loads(copy.with_suffix(".crc").read_bytes())
        return bool(expected == {name: _checksum(path) for name, path in _files(copy).items()})
    return False


def _hold(copy: Path) -> None:
    """Keeps the copy until this process ends, or gets another one of its URL."""
    manifest = copy.with_suffix(".json").open()
    fcntl.flock(manifest, fcntl.LOCK_SH)
    os.utime(manifest.fileno())
    if earlier := _held_manifests.get(copy.parent):
        earlier.close()
    _held_manifests[copy.parent] = manifest


def _remove_copies(place: Path, unused_seconds: float) -> None:
    """The caller has the lock of `place`."""
    shutil.rmtree(place / "partial", ignore_errors=True)
    for manifest in place.glob("*.json"):
        if time.time() - manifest.stat().st_mtime > unused_seconds:
            with suppress(BlockingIOError), locked(manifest, fcntl.LOCK_EX | fcntl.LOCK_NB):
                _remove(manifest.with_suffix(""))
                manifest.with_suffix(".crc").unlink(missing_ok=True)
                manifest.unlink()


def _remove(copy: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(copy)
