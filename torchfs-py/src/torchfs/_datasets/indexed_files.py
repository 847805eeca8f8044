"""`IndexedFile`: the version of a file that an index describes. A read gets bytes of that version, or ESTALE."""

from __future__ import annotations

import errno
import os
import stat
import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import cache
from itertools import chain, groupby, pairwise

from torchfs._client.agent import FROZEN_VERSION, Agent, Content, Entry, path_column, range_columns
from torchfs._client.frozen import RemovedFileError as RemovedFileError
from torchfs._client.frozen import SnapshotRoot, is_frozen_locally, live_link_error, marked_directories
from torchfs._client.frozen import StaleFileError as StaleFileError
from torchfs._client.handles import OpenFile
from torchfs._client.urls import PREFIX, is_url, path_of
from torchfs._datasets.common_prefix import common_prefix
from torchfs.mount import find_mount

_ROOT = PREFIX + "/"

# With paths of any valid length, these many entries stay within the limits of a request.
_READS_MAX = 16384

# From this number of files in a directory on, its listing replaces a request for each.
_LISTED_FILES_MIN = 256

# The checksums of the local files of one index cover this much, in whole pages.
_HEAD_BYTES_MAX, _ALL_HEADS_BYTES_MAX, _PAGE_BYTES = 1 << 20, 32 << 20, 4096

# Most directories with `@` that are examined for one list of paths. Live data may have one for each mail address.
CANDIDATES_MAX = 256

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR)


class IndexedFile:
    """A file in the cluster has `key`: its inode, version and size, as the agent takes them. A local file has what stat shows.

    The device is left out, because it differs between mounts. The ctime also moves with chmod and links, so a new one only
    makes `matches` compare a checksum of the first bytes.
    """

    __slots__ = ("ctime_ns", "head_bytes", "head_checksum", "inode", "key", "mtime_ns", "size")

    def __init__(self, inode: int, size: int, mtime_ns: int, *, version: int | None = None, ctime_ns: int = 0) -> None:
        self.inode, self.size, self.mtime_ns, self.ctime_ns = inode, size, mtime_ns, ctime_ns
        self.key = b"" if version is None else struct.pack("<3Q", inode, version, size)
        self.head_bytes = self.head_checksum = 0

    def __getstate__(self) -> dict[str, object]:
        return {name: getattr(self, name) for name in self.__slots__}

    def __setstate__(self, state: dict[str, object]) -> None:
        for name, value in state.items():
            setattr(self, name, value)

    @property
    def is_frozen(self) -> bool:
        """Whether it is in a snapshot, and is read by URL."""
        return bool(self.key) and struct.unpack("<3Q", self.key)[1] == FROZEN_VERSION

    def matches(self, descriptor: int) -> bool:
        """Whether an open file is this version."""
        found = os.fstat(descriptor)
        if (found.st_ino, found.st_size, found.st_mtime_ns) != (self.inode, self.size, self.mtime_ns):
            return False
        if found.st_ctime_ns != self.ctime_ns:
            if zlib.crc32(_read_range(descriptor, 0, self.head_bytes)) != self.head_checksum:
                return False
            self.ctime_ns = found.st_ctime_ns
        return True


def current_version(agent: Agent, path: str) -> IndexedFile | None:
    """None for a directory."""
    if is_url(path):
        its = agent.stat(path_of(path))
        if its["type"] == "directory":
            return None
        return IndexedFile(its["inode"], its["size"], its["mtime_ns"], version=its["version"])
    found = os.stat(path)
    if stat.S_ISDIR(found.st_mode):
        return None
    return IndexedFile(found.st_ino, found.st_size, found.st_mtime_ns, ctime_ns=found.st_ctime_ns)


def file_version(agent: Agent, path: str) -> IndexedFile:
    if found := current_version(agent, path):
        return found
    raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)


def listed_versions(agent: Agent, paths: Iterable[str]) -> dict[str, IndexedFile]:
    """The versions of those regular files in the cluster that are cheaper to get from the listings of their directories."""
    directories: dict[str, set[str]] = {}
    for path in filter(is_url, paths):
        directory, _, name = path.rpartition("/")
        directories.setdefault(directory, set()).add(name)
    found = {}
    for directory, names in directories.items():
        with suppress(FileNotFoundError, NotADirectoryError):
            for its in chain(*agent.list_directories([path_of(directory)])[0]) if len(names) >= _LISTED_FILES_MIN else ():
                if its.type == "file" and its.path in names:
                    found[f"{directory}/{its.path}"] = listed_version(its)
    return found


def listed_version(entry: Entry) -> IndexedFile:
    return IndexedFile(entry.inode, entry.size, entry.mtime_ns, version=entry.version)


def refuse_live_files(agent: Agent, files: Sequence[tuple[str, IndexedFile]]) -> None:
    """For files that the user has named: refuses those whose paths lead into a snapshot, and by a link out of it."""
    by_directory: dict[str, list[str]] = {}
    for path, version in files:
        if not version.is_frozen:
            by_directory.setdefault(path[: path.rfind("/") + 1], []).append(path)
    # The common directory may be a link to a snapshot.
    candidates = {common_prefix(by_directory).rpartition("/")[0]} - {""}
    candidates.update(sorted({each for directory in by_directory for each in marked_directories(directory)})[:CANDIDATES_MAX])
    roots = tuple(f"{each}/" for each in candidates if each != "torchfs:/" and SnapshotRoot.find(agent, each))
    inside = (path for directory, paths in by_directory.items() if directory.startswith(roots) for path in paths)
    if live := [path for path in inside if is_url(path) or not is_frozen_locally(path)]:
        raise live_link_error(live[0])


def note_mounts(files: Iterable[str]) -> None:
    """Makes the end of the program sync the mounts that hold `files`. One file stands for its directory."""
    for file in {file.rpartition("/")[0]: file for file in files}.values():
        if not is_url(file):
            find_mount(file)


def add_checksums(files: Sequence[tuple[str, IndexedFile]]) -> None:
    """Gives the local files of one index the checksums of their first bytes."""
    share = min(_ALL_HEADS_BYTES_MAX // max(len(files), 1), _HEAD_BYTES_MAX) // _PAGE_BYTES * _PAGE_BYTES
    for path, version in files:
        if not version.key and (length := min(share, version.size)):
            (head,) = _read_local(path, version, [(0, length)])
            # The read of a record reports the error.
            if isinstance(head, bytes):
                version.head_bytes, version.head_checksum = length, zlib.crc32(head)


def read_indexed(
    agent: Agent, files: Sequence[str], versions: Sequence[IndexedFile], offsets: Sequence[int], lengths: Sequence[int]
) -> list[bytes]:
    """The bytes of ranges, cut at the end of their files. Raises the first error."""
    skipped = len(PREFIX)
    remote = [file[skipped:] for file in files if type(file) is str and file.startswith(_ROOT)]
    if len(remote) == len(files):
        results = _read_remote(agent, remote, versions, offsets, lengths)
    else:
        results = [b""] * len(files)
        is_shuffled = any(one > following for one, following in pairwise(zip(map(str, files), offsets)))
        groups: dict[tuple[str, IndexedFile] | None, list[int]] = {}
        for at, file in enumerate(files):
            groups.setdefault(None if is_url(file) else (file, versions[at]), []).append(at)
        for local, places in groups.items():
            if local:
                found = _read_local(*local, [(offsets[at], lengths[at]) for at in places], is_shuffled=is_shuffled)
            else:
                rows = [(path_of(files[at]), versions[at], offsets[at], lengths[at]) for at in places]
                found = _read_remote(agent, *zip(*rows))
            for at, content in zip(places, found):
                results[at] = content
    for file, result in zip(files, results):
        if isinstance(result, OSError):
            raise explained(result, file)
    return results  # type: ignore[return-value]


def explained(error: OSError, file: str) -> OSError:
    if error.errno == errno.ESTALE:
        return StaleFileError(errno.ESTALE, "the file has changed since it was indexed, so make the index again", file)
    if error.errno in _ABSENT:
        return RemovedFileError(errno.ESTALE, "the file was removed since it was indexed", file)
    return error


def _read_local(
    path: str, version: IndexedFile, ranges: Sequence[tuple[int, int]], *, is_shuffled: bool = False
) -> list[Content]:
    try:
        with open(path, "rb", buffering=0) as file:
            if is_shuffled and _is_on_mount(os.path.dirname(path)):
                # Otherwise the kernel takes a record whose predecessor it has cached for a sequential read, and reads ahead.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            found: list[Content] = [_read_range(file.fileno(), at, min(length, version.size - at)) for at, length in ranges]
            # After the reads, because a write sets the time before it changes the bytes.
            if version.matches(file.fileno()):
                return found
        return [OSError(errno.ESTALE, os.strerror(errno.ESTALE), path)] * len(ranges)
    except OSError as error:
        return [OSError(error.errno, error.strerror, path)] * len(ranges)


@cache
def _is_on_mount(directory: str) -> bool:
    """A shuffle visits all directories of an index, so a smaller cache would miss for most records."""
    return find_mount(directory) is not None


def _read_range(descriptor: int, offset: int, length: int) -> bytes:
    parts = []
    while length > 0 and (part := os.pread(descriptor, length, offset)):
        parts.append(part)
        offset, length = offset + len(part), length - len(part)
    return b"".join(parts)


def _read_remote(
    agent: Agent, paths: Sequence[str], versions: Sequence[IndexedFile], offsets: Sequence[int], lengths: Sequence[int]
) -> list[Content]:
    results: list[Content] = []
    for start in range(0, len(paths), _READS_MAX):
        part = slice(start, start + _READS_MAX)
        some, keys = paths[part], [version.key for version in versions[part]]
        if not all(keys):
            return _read_by_handles(agent, paths, versions, offsets, lengths)
        header = {"op": "read", "count": len(some), "ranges": True, "versions": True}
        columns = [range_columns(offsets[part], lengths[part]), b"".join(keys), path_column(some)]
        results += agent.read_entries(header, columns, some)
    agent.note_reads(paths, offsets, results, "")
    return results


def _read_by_handles(
    agent: Agent, paths: Sequence[str], versions: Sequence[IndexedFile], offsets: Sequence[int], lengths: Sequence[int]
) -> list[Content]:
    """For an agent that cannot check versions in `read`, and for an index from a mount whose `files` were changed to URLs."""
    results: list[Content] = [b""] * len(paths)
    for (path, version), group in groupby(sorted(range(len(paths)), key=paths.__getitem__), lambda at: (paths[at], versions[at])):
        places = list(group)
        found: list[Content]
        try:
            with closing(OpenFile(agent, path)) as file:
                its = file.attributes
                now = IndexedFile(its["inode"], its["size"], its["mtime_ns"], version=its["version"])
                same_stat = (now.inode, now.size, now.mtime_ns) == (version.inode, version.size, version.mtime_ns)
                if not (now.key == version.key if version.key else same_stat):
                    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
                version.key = now.key
                found = [*file.read_ranges([offsets[at] for at in places], [lengths[at] for at in places])]
        except OSError as error:
            found = [error] * len(places)
        for at, content in zip(places, found):
            results[at] = content
    return results
