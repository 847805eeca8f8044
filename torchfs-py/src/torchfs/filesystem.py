"""`TorchFileSystem`: `torchfs://` for fsspec. It keeps no listings and no connection, so it can be shared, forked and pickled."""

from __future__ import annotations

import errno
import io
import os
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from functools import cache, partial
from glob import has_magic
from itertools import dropwhile
from operator import index
from posixpath import basename, dirname, join, relpath
from typing import Any, NamedTuple

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression

from torchfs._client import handles
from torchfs._client.agent import FROZEN_VERSION, Agent, Content, agent_for, contents
from torchfs._client.handles import OpenFile, PendingCopy, Upload
from torchfs._client.libraries import URL_CHECKPOINTS
from torchfs._client.patterns import PatternIndex, expand_braces, has_braces, split_existing
from torchfs._client.staging_names import is_staging_name
from torchfs._client.urls import path_of, url_of
from torchfs._url_files import transfers
from torchfs._url_files.file_objects import (
    BatchTransaction,
    CompressingFile,
    ReadableFile,
    TransactionSlot,
    WritableFile,
    details_of,
    raise_first,
)
from torchfs._url_files.target_links import refuse_losses, remote_names

__all__ = ["TorchFileSystem"]

Details = dict[str, Any]

# The errors that mean "there is no such file". A cluster that does not answer is not among them.
_ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG})
_CHARACTER_SET = re.compile(r"\[(!?[^/][^\]/]*)\]")
_OFFSET_MAX = (1 << 63) - 1


class _Reach(NamedTuple):
    """What a listing has below its directory."""

    # Patterns for the names of the snapshots that it has.
    snapshots: tuple[str, ...]
    # The names of the links that it follows. None for all.
    links: tuple[str, ...] | None = None


# `_ALL` is for one level.
_ALL, _LIVE = _Reach(("*",)), _Reach(())


class TorchFileSystem(AbstractFileSystem):
    """The fsspec file system for `torchfs://` URLs. The methods are those of `fsspec.AbstractFileSystem`.

    `meta` has the addresses of the metadata nodes. The default is TORCHFS_META, or else the default cluster of the user.
    """

    protocol = "torchfs"
    root_marker = "/"
    transaction_type = BatchTransaction

    def __init__(self, meta: str | Sequence[str] | None = None, **options: Any) -> None:
        self._thread = threading.local()
        # The slots of `start_transaction`.
        self._started: set[TransactionSlot] = set()
        super().__init__(**options)
        self.meta = meta if meta is None or isinstance(meta, str) else ",".join(meta)

    @property
    def _agent(self) -> Agent:
        return agent_for(self.meta)

    # Transactions. fsspec keeps them in `_intrans` and `_transaction`.

    @property
    def _slot(self) -> TransactionSlot:
        """A forked child is outside of the transaction of its parent, which would never commit its files."""
        slot = getattr(self._thread, "slot", None)
        if slot is None or slot.process != os.getpid():
            slot = self._thread.slot = TransactionSlot()
        return slot

    @property
    def _intrans(self) -> bool:
        return self._slot.is_active

    @_intrans.setter
    def _intrans(self, value: bool) -> None:
        self._slot.is_active = value

    @property
    def _transaction(self) -> BatchTransaction | None:
        return self._slot.transaction

    @_transaction.setter
    def _transaction(self, value: BatchTransaction | None) -> None:
        self._slot.transaction = value

    def start_transaction(self) -> BatchTransaction:
        self._started.add(self._slot)
        return super().start_transaction()

    def end_transaction(self) -> None:
        """Commits the transaction. Only the thread that has started it can end it."""
        # Success in another thread would hide that nothing is stored.
        if not self._intrans and any(slot.is_active and slot.process == os.getpid() for slot in self._started.copy()):
            raise RuntimeError("this thread has no transaction: call end_transaction in the thread of start_transaction")
        self._started.discard(self._slot)
        super().end_transaction()

    def invalidate_cache(self, path: str | None = None) -> None:
        """Does nothing: this file system caches no listings."""
        # The base class would collect the paths of all threads in one list.

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        return [path_of(each) for each in path] if isinstance(path, list) else path_of(path)

    def unstrip_protocol(self, name: str) -> str:
        return url_of(name)

    # Names and attributes

    def info(self, path: str, **_: Any) -> Details:
        path = path_of(path)
        attributes = self._agent.stat(path, follow=False)
        if attributes["type"] == "link":
            return details_of(path, self._agent.stat(path), islink=True)
        return details_of(path, attributes)

    def exists(self, path: str, **_: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **_: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def ls(self, path: str, detail: bool = True, *, _reach: _Reach = _ALL, **_: Any) -> list[Any]:
        try:
            found = sorted(self._entries(path_of(path), 1, _reach, with_staged=_reach == _ALL), key=lambda each: each["name"])
        except NotADirectoryError:
            found = [self.info(path)]
        return found if detail else [each["name"] for each in found]

    def walk(self, path: str, *arguments: Any, **options: Any) -> Iterator[Any]:
        """Walks a directory tree, without the snapshots below `path`."""
        return super().walk(path, *arguments, **{**options, "_reach": _LIVE})

    def glob(self, path: str, maxdepth: int | None = None, **options: Any) -> Any:
        """Finds paths by a pattern. A snapshot matches only a name with `@`, or a pattern that lists one directory."""
        found = self._glob(path, maxdepth, {"_reach": _listed_reach_of(path), **options})
        if not found:
            for _, matches in self._glob_each(self._alternatives(path), maxdepth, _listed_reach_of, options):
                found.update(matches)
        return found if options.get("detail") else list(found)

    def _glob_each(
        self, patterns: list[str], maxdepth: int | None, reach_of: Callable[[str], _Reach], options: dict[str, Any]
    ) -> Iterator[tuple[str, dict[str, Details]]]:
        """Lists each tree once. For each pattern, fsspec gets only the paths that may match it."""
        patterns_index = PatternIndex([self._strip_protocol(pattern) for pattern in patterns])

        @cache
        def candidates(root: str, depth: int | None, withdirs: bool, reach: _Reach) -> dict[int, dict[str, Details]]:
            by_pattern: dict[int, dict[str, Details]] = {}
            for path, details in self.find(root, depth, withdirs, detail=True, _reach=reach).items():
                for number in patterns_index.candidates(path):
                    by_pattern.setdefault(number, {})[path] = details
            return by_pattern

        def find(number: int, *arguments: Any) -> dict[str, Details]:
            return candidates(*arguments).get(number, {})

        for number, pattern in enumerate(patterns):
            yield pattern, self._glob(pattern, maxdepth, {"_reach": reach_of(pattern), "_find": partial(find, number), **options})

    def _glob(self, pattern: str, maxdepth: int | None, options: dict[str, Any]) -> dict[str, Details]:
        """By the rules of fsspec, which has no braces."""
        if any(members.startswith("^") and members != "^" for members in _CHARACTER_SET.findall(pattern)):
            raise ValueError(
                f"torchfs: [^...] in {pattern} excludes characters in a shell, but matches them in fsspec: "
                "write [!...] to exclude them, or put the ^ last to match it"
            )
        return super().glob(pattern, maxdepth, **{**options, "detail": True})

    def _alternatives(self, pattern: str) -> list[str]:
        """What its braces stand for. Empty if it has none."""
        if not has_braces(pattern):
            return []
        directory, rest = split_existing(pattern, self.exists)
        return [directory + each for each in expand_braces(rest)]

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        *,
        _reach: _Reach | None = None,
        _find: Callable[..., dict[str, Details]] | None = None,
        **_: Any,
    ) -> Any:
        """Lists files recursively. Leaves out the snapshots below `path`, unless `maxdepth` is 1."""
        if _find:
            return _find(path, maxdepth, withdirs, _reach)
        _check_depth(maxdepth)
        try:
            found = [self.info(path)]
        except OSError as error:
            if error.errno not in _ABSENT:
                raise
            found = []
        if found and found[0]["type"] == "directory":
            found += self._entries(path_of(path), maxdepth, _reach or (_ALL if maxdepth == 1 else _LIVE))
        named = {each["name"]: each for each in found if withdirs or each["type"] != "directory"}
        return {name: named[name] for name in sorted(named)} if detail else sorted(named)

    def du(self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **_: Any) -> Any:
        sizes = {name: each["size"] for name, each in self._find_live(path, maxdepth, withdirs).items()}
        return sum(sizes.values()) if total else sizes

    def _find_live(self, path: str, maxdepth: int | None, withdirs: bool) -> dict[str, Details]:
        return self.find(path, maxdepth, withdirs, detail=True, _reach=_LIVE)

    def _type(self, path: str, *, follow: bool = True) -> str | None:
        try:
            return self._agent.stat(path_of(path), follow=follow)["type"]
        except OSError as error:
            if error.errno not in _ABSENT:
                raise
            return None

    def _entries(self, directory: str, depth: int | None, reach: _Reach, *, with_staged: bool = False) -> Iterator[Details]:
        """A link that is not followed, leads nowhere, or to a directory above itself, has the type "link"."""
        entries = self._agent.entries(directory, depth, skip_snapshots=depth != 1)
        if depth == 1 and not with_staged:
            entries = [entry for entry in entries if entry.version == FROZEN_VERSION or not is_staging_name(entry.path)]
        may_have_snapshots = reach != _ALL and any(entry.version == FROZEN_VERSION for entry in entries)
        has_snapshots = may_have_snapshots and self._agent.stat(directory)["version"] != FROZEN_VERSION
        for entry in entries:
            path, name = join(directory, entry.path), basename(entry.path)
            levels_left = None if depth is None else depth - entry.path.count("/") - 1
            if has_snapshots and entry.version == FROZEN_VERSION:
                if any(fnmatchcase(name, pattern) for pattern in reach.snapshots):
                    yield details_of(path, entry._asdict())
                    yield from self._entries(path, levels_left, reach) if levels_left != 0 else ()
                continue
            if entry.type != "link":
                yield details_of(path, entry._asdict())
                continue
            target = self.info(path) if (reach.links is None or name in reach.links) and self.exists(path) else None
            is_directory = target is not None and target["type"] == "directory"
            if target is None or (is_directory and any(self.info(above)["ino"] == target["ino"] for above in _parents(path))):
                yield details_of(path, entry._asdict(), islink=True)
                continue
            yield target
            if is_directory and levels_left != 0:
                yield from self._entries(path, levels_left, reach)

    def _is_pattern(self, path: str) -> bool:
        """A name such as `model[1].pt` means itself, if it exists."""
        return has_magic(path) and not self.lexists(path)

    def _sources(self, pattern: str, maxdepth: int | None) -> dict[str, Details]:
        """The matches that are read or copied. Only a name with `@` matches a snapshot."""
        found = self._glob(pattern, maxdepth, {"_reach": _reach_of(pattern)})
        if not found:
            for each, matches in self._glob_each(self._alternatives(pattern), maxdepth, _reach_of, {}):
                found.update(_required(matches, each))
        return found

    def _victims(self, pattern: str, maxdepth: int | None = None) -> dict[str, Details]:
        """The matches that are removed or moved. No wildcard leads through a link, and braces are literal."""
        reach = _listed_reach_of(pattern)._replace(links=tuple(_names_from_wildcard(path_of(pattern))[:-1]))
        return _required(self._glob(pattern, maxdepth, {"_reach": reach}), pattern)

    # Open files

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: dict[str, Any] | None = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Opens a file with the mode "r", "w", "a" or "x". Written bytes become visible together, when it is closed."""
        compression = get_compression(path_of(path), compression)
        if compression is None or "r" in mode or "b" not in mode:
            return super().open(path, mode, block_size, cache_options, compression, **options)
        file = super().open(path, mode, **options)
        return CompressingFile(compr[compression](file, mode="w"), file)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        cache_type: str = "readahead",
        **_: Any,
    ) -> ReadableFile | WritableFile:
        URL_CHECKPOINTS.check_callers()
        path, kind = path_of(path), mode.replace("b", "")
        if kind == "r":
            return ReadableFile(self, OpenFile(self._agent, path), block_size, cache_type, cache_options)
        if kind not in ("w", "a", "x"):
            raise io.UnsupportedOperation(f"{url_of(path)}: the mode is one of r, w, a and x, not {kind!r}")
        upload = Upload(self._agent, path, exclusive=kind == "x", append=kind == "a", parents=True)
        position = upload.start
        if position is None:
            position = self.size(path) if kind == "a" and self.isfile(path) else 0
        return WritableFile(self, upload, f"{kind}b", position=position, autocommit=autocommit)

    # Reading

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        return self.cat_ranges([path], [start], [end], on_error="raise")[0]

    def cat(
        self,
        path: Any,
        recursive: bool = False,
        on_error: str = "raise",
        start: int | None = None,
        end: int | None = None,
        maxdepth: int | None = None,
        **_: Any,
    ) -> Any:
        """The bytes of one file, or a dictionary for a list, a pattern or a tree. It has no directories that were only found."""
        paths: list[str] = []
        for each in _as_list(path):
            # A name with braces that match nothing is a missing file, to which `on_error` applies.
            is_pattern = self._is_pattern(each) or (has_braces(each) and not self.lexists(each) and self.glob(each))
            found = _required(self._sources(each, maxdepth), each) if is_pattern else {path_of(each): None}
            for name, details in found.items():
                if recursive and (self.isdir(name) if details is None else details["type"] == "directory"):
                    paths += self.find(name, maxdepth)
                elif details is None or details["type"] != "directory":
                    paths.append(name)
        if _is_single(path) and paths == [path_of(path)]:
            return self.cat_file(paths[0], start, end)
        paths = sorted(set(paths))
        results = self.cat_ranges(paths, start, end, on_error="raise" if on_error == "raise" else "return")
        return {name: result for name, result in zip(paths, results) if on_error != "omit" or isinstance(result, bytes)}

    def cat_ranges(
        self, paths: Sequence[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[Any]:
        """`content[start:end]` of each file, in one batch. All ranges of a file are of one version."""
        if _is_single(paths):
            raise TypeError("cat_ranges takes a list of paths")
        paths = [path_of(each) for each in paths]
        starts, ends = _bounds(starts, len(paths)), _bounds(ends, len(paths))
        # The agent takes no end that depends on the size of the file.
        need_size = {path for path, start, end in zip(paths, starts, ends) if end is not None and min(start or 0, end) < 0}
        plain = [place for place, path in enumerate(paths) if path not in need_size]
        offsets = [starts[place] or 0 for place in plain]
        lengths = [-1 if (end := ends[place]) is None else max(end - offset, 0) for place, offset in zip(plain, offsets)]
        found = dict(zip(plain, self._agent.read([paths[place] for place in plain], offsets, lengths)))
        for path in need_size:
            places = [place for place, each in enumerate(paths) if each == path]
            found.update(zip(places, self._read_slices(path, [slice(starts[place], ends[place]) for place in places])))
        results = [found[place] for place in range(len(paths))]
        return results if on_error == "return" else contents(results)

    def _read_slices(self, path: str, slices: list[slice]) -> Sequence[Content]:
        try:
            with self.open(path) as file:
                spans = [range(file.size)[each] for each in slices]
                return file.read_ranges([(span.start, len(span)) for span in spans])
        except OSError as error:
            return [error] * len(slices)

    def get(
        self, rpath: Any, lpath: Any, recursive: bool = False, callback: Any = None, maxdepth: int | None = None, **_: Any
    ) -> None:
        transfers.get(self, rpath, lpath, callback or DEFAULT_CALLBACK, recursive=recursive, maxdepth=maxdepth)

    # Writing

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **_: Any) -> None:
        self.pipe({path: value}, mode=mode)

    def pipe(self, path: Any, value: Any = None, mode: str = "overwrite", **_: Any) -> None:
        """Writes one file, or a dictionary of them in one batch. Small files share stripes."""
        files = [(path_of(name), data) for name, data in ([(path, value)] if _is_single(path) else path.items())]
        open_mode = _open_mode(mode)
        if not self._intrans:
            raise_first(handles.put(self._agent, files, exclusive=open_mode == "xb"))
            return
        for name, data in files:
            with self.open(name, open_mode) as file:
                file.write(data)

    def put_file(self, lpath: Any, rpath: str, callback: Any = DEFAULT_CALLBACK, mode: str = "overwrite", **_: Any) -> None:
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        self._agent.check_room(path_of(rpath), os.path.getsize(lpath))
        with open(lpath, "rb") as source, self.open(rpath, _open_mode(mode)) as target:
            callback.set_size(os.fstat(source.fileno()).st_size)
            while block := source.read(self.blocksize):
                callback.relative_update(target.write(block))

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = None,
        maxdepth: int | None = None,
        mode: str = "overwrite",
        **_: Any,
    ) -> None:
        transfers.put(self, lpath, rpath, callback or DEFAULT_CALLBACK, mode, recursive=recursive, maxdepth=maxdepth)

    def touch(self, path: str, truncate: bool = True, **_: Any) -> None:
        if truncate:
            self.pipe_file(path, b"")
            return
        try:
            self._agent.touch(path_of(path))
        except FileNotFoundError:
            with suppress(FileExistsError):
                self.pipe_file(path, b"", mode="create")

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        elif self._intrans:
            self._copy_in_transaction(path_of(path1), path_of(path2))
        else:
            self._agent.copy(path_of(path1), path_of(path2), parents=True)

    def _copy_in_transaction(self, source: str, target: str) -> None:
        upload = PendingCopy(self._agent, source, target)
        with WritableFile(self, upload, "wb", position=0, autocommit=False) as file:
            self.transaction.files.append(file)

    def copy(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, on_error: str | None = None, **_: Any
    ) -> None:
        ignore_missing = recursive if on_error is None else on_error != "raise"
        transfers.copy(self, path1, path2, ignore_missing=ignore_missing, recursive=recursive, maxdepth=maxdepth)

    def sync(self) -> None:
        """Makes all earlier changes durable. Frequent appends and write-back need it. Raises OSError if some are not stored."""
        self._agent.sync()

    # Changing names

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        path = path_of(path)
        if create_parents:
            self._agent.mkdir(dirname(path), parents=True)
        self._agent.mkdir(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self._agent.mkdir(path_of(path), parents=True)
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        self._agent.rmdir(path_of(path))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Renames, with the targets of `copy`. No bytes are copied. A pattern moves directories only with `recursive`."""
        if maxdepth is not None:
            raise ValueError("mv moves whole directories, and takes no maxdepth")
        sources = _as_list(path1)
        if not _is_single(path2):
            if len(sources) != len(path2):
                raise ValueError(f"mv got {len(sources)} sources and {len(path2)} targets")
            for source, target in zip(sources, path2):
                self._move(path_of(source), path_of(target))
            return
        target = path_of(path2)
        into = not _is_single(path1) or os.fspath(path2).endswith("/") or self.isdir(target)
        for given in sources:
            source = path_of(given)
            if self._is_pattern(given):
                top = next(above for above in _parents(source) if not has_magic(above))
                matches = [name for name, each in self._victims(given).items() if recursive or each["type"] != "directory"]
                moves = {name: join(target, relpath(name, top)) for name in _outermost(set(matches) - {top})}
                if any(dirname(moved) != target for moved in moves.values()):
                    refuse_losses(target, moves.values(), partial(remote_names, self._agent), renames=True)
                for name, moved in moves.items():
                    self._move(name, moved)
            elif into and source != target and not (given.endswith("/") and self.isdir(source)):
                self._move(source, join(target, basename(source)))
            else:
                self._move(source, target)

    def _move(self, source: str, target: str) -> None:
        """A directory is merged into one that is not empty."""
        try:
            self._agent.rename(source, target)
        except FileNotFoundError:
            if not self.lexists(source):
                raise
            self._agent.mkdir(dirname(target), parents=True)
            self._agent.rename(source, target)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            for entry in self._agent.entries(source):
                self._move(join(source, entry.path), join(target, entry.path))
            self._agent.rmdir(source)

    def rm_file(self, path: str) -> None:
        raise_first(self._agent.remove([path_of(path)]))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files, links and, with `recursive`, trees. `torchfs undelete` restores them."""
        _check_depth(maxdepth)
        paths = {
            name
            for each in _as_list(path)
            for name in (self._victims(each, maxdepth) if self._is_pattern(each) else [path_of(each)])
        }
        if "/" in paths and recursive:
            raise OSError(errno.EPERM, "the root cannot be removed: name its entries", url_of("/"))
        if not recursive or maxdepth is None:
            raise_first(self._agent.remove(_outermost(paths) if recursive else sorted(paths), recursive=recursive))
            return
        for top in _outermost(paths):
            self._remove_levels(top, maxdepth)

    def _remove_levels(self, top: str, depth: int) -> None:
        """Directories stay if deeper files do."""
        if self._type(top, follow=False) != "directory":
            self.rm_file(top)
            return
        types = {join(top, entry.path): entry.type for entry in self._agent.entries(top, depth)}
        raise_first(self._agent.remove([name for name, kind in types.items() if kind != "directory"]))
        for directory in sorted([top, *(name for name, kind in types.items() if kind == "directory")], reverse=True):
            if not self._agent.entries(directory):
                self._agent.rmdir(directory)


def _names_from_wildcard(pattern: str) -> list[str]:
    return list(dropwhile(lambda name: not has_magic(name), pattern.split("/")))


def _reach_of(pattern: str) -> _Reach:
    return _Reach(tuple(name for name in _names_from_wildcard(path_of(pattern)) if "@" in name))


def _listed_reach_of(pattern: str) -> _Reach:
    """A pattern for the names in one directory has what `ls` has."""
    names = _names_from_wildcard(path_of(pattern))
    return _ALL if len(names) == 1 and "**" not in names[0] else _reach_of(pattern)


def _required(matches: dict[str, Details], pattern: str) -> dict[str, Any]:
    if not matches:
        raise OSError(errno.ENOENT, "no file matches", url_of(pattern))
    return matches


def _is_single(path: Any) -> bool:
    return isinstance(path, (str, os.PathLike))


def _as_list(path: Any) -> list[str]:
    return [os.fspath(each) for each in ([path] if _is_single(path) else path)]


def _parents(path: str) -> Iterator[str]:
    while path != "/":
        path = dirname(path)
        yield path


def _outermost(paths: set[str]) -> list[str]:
    return sorted(path for path in paths if paths.isdisjoint(_parents(path)))


def _bounds(given: Any, count: int) -> list[int | None]:
    """The starts or ends of `count` ranges, from one for all or one for each."""
    bounds = list(given) if hasattr(given, "__len__") else [given] * count
    if len(bounds) != count:
        raise ValueError(f"expected a start and an end for each of {count} paths, got {len(bounds)}")
    return [None if each is None else max(-_OFFSET_MAX, min(index(each), _OFFSET_MAX)) for each in bounds]


def _open_mode(mode: str) -> str:
    if mode not in ("overwrite", "create"):
        raise ValueError(f"mode is 'overwrite' or 'create', not {mode!r}")
    return "xb" if mode == "create" else "wb"


def _check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError(f"maxdepth must be at least 1, not {maxdepth}")
