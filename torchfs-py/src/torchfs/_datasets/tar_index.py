"""Indexes of tar files. `tar_records` has the files that `torchfs unpack` makes, `webdataset_records` webdataset's samples."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import groupby, islice
from typing import Any

from torchfs._client.agent import FROZEN_VERSION, agent_for
from torchfs._client.listing import spans
from torchfs._client.tree_walk import why_none_ends_with
from torchfs._client.urls import url_of
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.indexed_archives import TAR_FILES, IndexedArchives
from torchfs._datasets.indexed_files import IndexedFile
from torchfs._datasets.record_files import Files, HeaderReader, indexed_files, named_paths
from torchfs._datasets.tar_members import TarFormatError, TarMember, padded, tar_members
from torchfs.files import Suffixes, lower_suffixes
from torchfs.notices import warn
from torchfs.records import Range, Record, RecordIndex


class TarIndex(RecordIndex):
    """`names` has the name of each record in its archive."""

    def __init__(
        self, named: Iterable[tuple[str, str, int, int]], meta: str | None, *, _known: dict[str, IndexedFile] | None = None
    ) -> None:
        self.names: list[str] = []

        def records() -> Iterator[tuple[str, int, int]]:
            for name, file, offset, length in named:
                self.names.append(name)
                yield file, offset, length

        self._fill(records(), meta, _known or {})

    def _layout(self) -> list[bytes]:
        # The offsets depend on the program that wrote the archive.
        return ["\0".join(self.names).encode(errors="surrogateescape")]


class _SampleIndex(TarIndex):
    """A record is a run of members with their headers."""

    def _decode(self, number: int, content: bytes) -> dict[str, Any]:
        members = tar_members(lambda at, length: content[at : at + length], len(content), needs_end_marker=False)
        fields = _fields(self.files[number], filter(_is_field, members))
        sample: dict[str, Any] = {}
        for field, member in fields.items():
            sample["__key__"] = _key_and_field(member)[0]
            sample[field] = content[member.offset : member.offset + member.size]
        return sample

    def _payload(self, number: int, content: bytes) -> bytes:
        return ascii(self._decode(number, content)).encode()


class _TarOnIndex(TarIndex):
    """Its records stay in the index of their snapshot."""

    _is_indexed = True

    def __init__(self, archives: IndexedArchives) -> None:
        directory = archives.listing.directory
        self._archives, self._agent, self._snapshot_id = archives, directory.agent, directory.snapshot_id
        self.files = [url_of(os.path.join(directory.path, each.name)) for each in archives.archives]
        self._versions = dict(enumerate(IndexedFile(it.inode, it.size, 0, version=FROZEN_VERSION) for it in archives.archives))

    @cached_property
    def names(self) -> list[str]:  # type: ignore[override]
        return self._archives.listing.names(self._archives.locate(range(len(self)))[1])

    def __len__(self) -> int:
        return self._archives.ends[-1]

    def __iter__(self) -> Iterator[Record]:
        found = (each for span in spans(len(self)) for each in self._ranges(range(len(self))[span]))
        return (Record(self.files[number], offset, length) for number, offset, length in found)

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        return self._archives.ranges(positions)


class _SamplesOnIndex(_TarOnIndex, _SampleIndex):
    pass


def tar_records(files: Files, *, suffixes: Suffixes | None = None, meta: str | None = None) -> TarIndex:
    """The regular files and hard links in uncompressed tar files. A sample is the content of one; `names` has its name.

    As in `torchfs unpack`, the last of equal names in an archive counts, and what macOS has added does not.
    URLs in a snapshot with an index need no scan, and no memory for each member.

    files: a file, a directory of `.tar` files, a pattern such as `train-*.tar` or `train-{000..099}.tar`, or a list of these.
    suffixes: selects members by the end of their names, in upper or lower case.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    wanted = lower_suffixes("" if suffixes is None else suffixes)
    files = named_paths(agent_for(meta), files)
    if indexed := IndexedArchives.find(agent_for(meta), files, "members", wanted):
        return _TarOnIndex(indexed)
    archives = indexed_files(agent_for(meta), files, TAR_FILES["members"])

    def is_wanted(name: str) -> bool:
        return name.lower().endswith(wanted) and not is_of_macos(name)

    def named() -> Iterator[tuple[str, str, int, int]]:
        for file, version in archives:
            # The last member with each path. A hard link has the content that its target had at that time.
            latest: dict[str, TarMember] = {}
            replaced = []
            for member in _members(file, version, meta):
                if member.kind == "hard link" and (target := latest.get(_path(member.link))):
                    member = target._replace(name=member.name)
                earlier = latest.pop(path := _path(member.name), None)
                if earlier and earlier.kind == "file" and earlier.offset != member.offset and is_wanted(earlier.name):
                    replaced.append(earlier.name)
                latest[path] = member
            if replaced:
                warn(f"later members of {file} replace {len(replaced)} with the same names, first {replaced[0]!r}")
            for member in latest.values():
                if member.kind != "other" and is_wanted(member.name):
                    _check_range(file, member)
                    yield member.name, file, member.offset, member.size

    index = TarIndex(named(), meta, _known=dict(archives))
    if archives and not index:
        names = _first_names(archives, meta)
        warn(f"the index has no records: {why_none_ends_with(wanted, names) if names else 'its archives have no files'}")
    return index


def webdataset_records(files: Files, *, meta: str | None = None) -> TarIndex:
    """The samples of uncompressed tar files as webdataset groups them, such as `{"__key__": "7", "jpg": b"...", "cls": b"3"}`.

    The arguments are those of `tar_records`. `names` has the keys.
    """
    files = named_paths(agent_for(meta), files)
    if indexed := IndexedArchives.find(agent_for(meta), files, "samples", None):
        return _SamplesOnIndex(indexed)
    archives = indexed_files(agent_for(meta), files, TAR_FILES["samples"])

    def named() -> Iterator[tuple[str, str, int, int]]:
        for file, version in archives:
            members = _members(file, version, meta)
            for key, group in groupby(filter(_is_field, members), lambda member: _key_and_field(member)[0]):
                fields = list(_fields(file, group).values())
                yield key, file, fields[0].start, padded(fields[-1].offset + fields[-1].size) - fields[0].start

    index = _SampleIndex(named(), meta, _known=dict(archives))
    if archives and not index:
        names = _first_names(archives, meta)
        reason = f"a field of a sample has a name like 7.jpg, unlike {names[0]!r}" if names else "its archives have no files"
        warn(f"the index has no records: {reason}")
    return index


def _first_names(archives: list[tuple[str, IndexedFile]], meta: str | None) -> list[str]:
    members = (member for file, version in archives for member in _members(file, version, meta))
    return list(islice((member.name for member in members if member.kind == "file"), 1000))


def _members(file: str, version: IndexedFile, meta: str | None) -> Iterator[TarMember]:
    try:
        yield from tar_members(HeaderReader(agent_for(meta), file, version).read_at, version.size)
    except TarFormatError as error:
        raise ValueError(f"{file} {error}") from None


def _path(name: str) -> str:
    """Like tar, it ignores `.` and a leading `/`."""
    return "/".join(part for part in name.split("/") if part not in ("", "."))


def _check_range(file: str, member: TarMember) -> None:
    if member.kind == "sparse":
        raise ValueError(f"{member.name} in {file} is sparse, so its content is not one range: use `torchfs unpack`")
    if member.kind == "hard link":
        raise ValueError(f"{member.name} in {file} is a hard link to {member.link}, which is no earlier member")


def _fields(file: str, members: Iterable[TarMember]) -> dict[str, TarMember]:
    """The members of one sample by their fields."""
    fields: dict[str, TarMember] = {}
    for member in members:
        _check_range(file, member)
        if (other := fields.setdefault(_key_and_field(member)[1], member)) is not member:
            raise ValueError(f"{file} has a duplicate file name: {other.name} and {member.name} are the same field of a sample")
    return fields


def _is_field(member: TarMember) -> bool:
    """webdataset skips links, names without an extension, and its own metadata."""
    top, name = member.name.partition("/")[0], member.name.rpartition("/")[2]
    is_metadata = (top.startswith("__") and top.endswith("__")) or is_of_macos(member.name)
    return member.kind in ("file", "sparse") and name.find(".") > 0 and not is_metadata


def _key_and_field(member: TarMember) -> tuple[str, str]:
    dot = member.name.index(".", member.name.rfind("/") + 1)
    return member.name[:dot], member.name[dot + 1 :].lower()
