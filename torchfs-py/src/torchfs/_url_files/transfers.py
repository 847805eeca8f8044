"""`get`, `put` and `copy` of fsspec, with small files in batches. The targets are those of fsspec."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from glob import has_magic
from posixpath import dirname
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import other_paths

from torchfs._client.patterns import has_braces
from torchfs._client.urls import path_of
from torchfs._url_files.target_links import Lookup, local_names, refuse_losses, remote_names

# Larger files are streamed one by one.
_SMALL_BYTES_MAX = 4 << 20
_BATCH_BYTES = 32 << 20
# What a batch reads of a file whose size no listing has told.
_UNKNOWN_BYTES = 256 << 10
# The agent must answer a batch of copies in time, also if it has to fetch lazily imported files for it.
_COPIES_MAX = 4096
_COPIED_BYTES_MAX = 1 << 30


def get(fs: Any, source: Any, target: Any, callback: Any, **options: Any) -> None:
    view = _ListingView(fs)
    pairs = _pairs(view, source, target, os.path.isdir, make_path_posix, local_names, **options)
    callback.set_size(len(pairs))
    made = set()
    for remote, local, content in callback.wrap(view.read_small_files(pairs)):
        with callback.branched(remote, local) as progress:
            if content is None or not isinstance(local, (str, os.PathLike)):
                fs.get_file(remote, local, callback=progress)
                continue
            if (directory := os.path.dirname(local) or ".") not in made:
                os.makedirs(directory, exist_ok=True)
                made.add(directory)
            with open(local, "wb") as file:
                file.write(content)
            progress.set_size(len(content))
            progress.relative_update(len(content))


def put(fs: Any, source: Any, target: Any, callback: Any, mode: str, **options: Any) -> None:
    pairs = _pairs(LocalFileSystem(), source, target, fs.isdir, path_of, partial(remote_names, fs._agent), **options)
    callback.set_size(len(pairs))
    # Storing a file makes its directories.
    parents = {dirname(path_of(remote)) for _, remote in pairs}
    batch = _WriteBatch(fs, mode)
    for local, remote in callback.wrap(pairs):
        with callback.branched(local, remote) as progress:
            status = os.stat(local)
            if stat.S_ISREG(status.st_mode) and status.st_size <= _SMALL_BYTES_MAX:
                with open(local, "rb", buffering=0) as file:
                    batch.add(remote, file.read())
                progress.set_size(status.st_size)
                progress.relative_update(status.st_size)
            elif not (stat.S_ISDIR(status.st_mode) and path_of(remote) in parents):
                fs.put_file(local, remote, callback=progress, mode=mode)
    batch.store()


def copy(fs: Any, source: Any, target: Any, *, ignore_missing: bool, **options: Any) -> None:
    view = _ListingView(fs)
    pairs = _pairs(view, source, target, fs.isdir, path_of, partial(remote_names, fs._agent), **options)
    for batch in view.copy_batches([(path_of(old), path_of(new)) for old, new in pairs]):
        left = batch
        if not fs._intrans:
            errors = fs._agent.copy_files([old for old, _ in batch], [new for _, new in batch])
            left = [pair for pair, error in zip(batch, errors) if error is not None]
        # This makes directories, and raises the errors that remain.
        for old, new in left:
            with suppress(FileNotFoundError if ignore_missing else ()):  # type: ignore[arg-type]
                fs.cp_file(old, new)


def _pairs(
    fs: Any,
    source: Any,
    target: Any,
    is_directory: Callable[[str], bool],
    normalize: Callable[[str], str],
    lookup: Lookup,
    *,
    recursive: bool,
    maxdepth: int | None,
) -> list[tuple[Any, Any]]:
    """Each source on `fs` with its target. Unlike in fsspec, an existing name such as `model[1].pt` is no pattern."""
    source, target = _as_text(source), _as_text(target)
    if isinstance(source, list) and isinstance(target, list):
        return list(zip(source, target))
    if maxdepth is not None and maxdepth < 1:
        raise ValueError(f"maxdepth must be at least 1, not {maxdepth}")
    is_single = isinstance(source, str)
    given = [fs._strip_protocol(each) for each in ([source] if is_single else source)]
    takes_braces = isinstance(fs, _ListingView)
    patterns = {each for each in given if (has_magic(each) or (takes_braces and has_braces(each))) and not fs.lexists(each)}
    paths = sorted({path for each in given for path in _expand(fs, each, each in patterns, recursive, maxdepth)})
    if not paths:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source if is_single else given)
    if is_single and (not recursive or maxdepth is not None):
        paths = [path for path in paths if not fs.isdir(path)]
    if not paths:
        return []
    if not isinstance(target, str):
        return list(zip(paths, other_paths(paths, target)))
    into = not source.endswith("/") and (target.endswith("/") or is_directory(normalize(target))) if is_single else False
    keeps_name = len(paths) == 1 if is_single and patterns else into
    pairs = list(zip(paths, other_paths(paths, normalize(target), exists=keeps_name, flatten=not is_single)))
    named = set(given)
    refuse_losses(normalize(target).rstrip("/") or "/", (new for old, new in pairs if old not in named), lookup)
    return pairs


def _expand(fs: Any, path: str, is_pattern: bool, recursive: bool, maxdepth: int | None) -> Iterator[str]:
    if is_pattern:
        for match in fs.glob(path, maxdepth=maxdepth):
            yield match
            # The pattern has used one level.
            if recursive and maxdepth != 1:
                yield from fs.find(match, maxdepth and maxdepth - 1, withdirs=True)
    elif not recursive:
        yield path
    elif fs.exists(path):
        yield path
        yield from fs.find(path, maxdepth, withdirs=True)


class _ListingView(AbstractFileSystem):
    """A view of a file system that remembers listings."""

    cachable = False
    root_marker = "/"

    def __init__(self, fs: Any) -> None:
        super().__init__()
        self._fs = fs
        self._listed: dict[str, Any] = {}
        self._strip_protocol = fs._strip_protocol

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **_: Any) -> Any:
        path = path_of(path)
        if path in self._listed and self._listed[path]["type"] == "file":
            found = {path: self._listed[path]}
        else:
            found = self._fs._find_live(path, maxdepth, withdirs)
            self._listed.update(found)
        return found if detail else list(found)

    def glob(self, path: str, maxdepth: int | None = None, **_: Any) -> list[str]:
        found = self._fs._sources(path, maxdepth)
        self._listed.update(found)
        return list(found)

    def exists(self, path: str, **_: Any) -> bool:
        return self._fs.exists(path)

    def lexists(self, path: str, **_: Any) -> bool:
        return self._fs.lexists(path)

    def isdir(self, path: str) -> bool:
        listed = self._listed.get(path_of(path))
        return listed["type"] == "directory" if listed else self._fs.isdir(path)

    def copy_batches(self, pairs: list[tuple[str, str]]) -> Iterator[list[tuple[str, str]]]:
        """Divides pairs of source and target among requests."""
        batch: list[tuple[str, str]] = []
        total = 0
        for source, target in pairs:
            size = self._listed.get(source, {"size": _UNKNOWN_BYTES})["size"]
            if batch and (len(batch) == _COPIES_MAX or total + size > _COPIED_BYTES_MAX):
                yield batch
                batch, total = [], 0
            batch.append((source, target))
            total += size
        if batch:
            yield batch

    def read_small_files(self, pairs: list[tuple[Any, Any]]) -> Iterator[tuple[Any, Any, bytes | None]]:
        """Each pair with the content of its source. That is None for all but small files that could be read."""
        batch: list[tuple[Any, Any, int]] = []
        total = 0
        for source, target in pairs:
            listed = self._listed.get(source, {"type": "file", "size": _UNKNOWN_BYTES})
            if listed["type"] != "file" or listed["size"] > _SMALL_BYTES_MAX:
                yield source, target, None
                continue
            batch.append((source, target, listed["size"]))
            total += listed["size"]
            if total >= _BATCH_BYTES:
                yield from self._read(batch)
                batch, total = [], 0
        yield from self._read(batch)

    def _read(self, batch: list[tuple[Any, Any, int]]) -> Iterator[tuple[Any, Any, bytes | None]]:
        # One further byte shows that a file is larger than expected.
        results = self._fs.cat_ranges([source for source, _, _ in batch], 0, [size + 1 for _, _, size in batch])
        for (source, target, size), result in zip(batch, results):
            yield source, target, result if isinstance(result, bytes) and len(result) <= size else None


class _WriteBatch:
    def __init__(self, fs: Any, mode: str) -> None:
        self._fs, self._mode = fs, mode
        self._files: dict[str, bytes] = {}
        self._bytes = 0

    def add(self, path: str, content: bytes) -> None:
        if self._bytes + len(content) > _BATCH_BYTES:
            self.store()
        self._files[path] = content
        self._bytes += len(content)

    def store(self) -> None:
        self._fs.pipe(self._files, mode=self._mode)
        self._files, self._bytes = {}, 0


def _as_text(path: Any) -> Any:
    """fsspec takes a `Path` for a list of paths, and would flatten its tree."""
    return os.fspath(path) if isinstance(path, os.PathLike) else path
