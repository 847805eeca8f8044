"""Indexes of tar files. `tar_records` has the files that `torchfs unpack` makes, `webdataset_records` webdataset's samples."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain, groupby, islice, repeat, zip_longest
from typing import Any

from torchfs._client.agent import agent_for
from torchfs._client.tree_walk import why_none_ends_with
from torchfs._datasets.agent_dataset import AgentDataset, Versions, open_records
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.indexed_files import IndexedFile
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.opened_index import OpenedIndex
from torchfs._datasets.record_files import Files, HeaderReader, indexed_files, named_paths
from torchfs._datasets.tar_members import TarFormatError, TarMember, padded, tar_members
from torchfs.files import Suffixes, lower_suffixes

# A name, a file, an offset and a length.
_NamedRecord = tuple[str, str, int, int]


class TarIndex(OpenedIndex):
    """`names` has the name of each record in its archive."""

    def __init__(
        self, named: Iterable[tuple[str, str, int, int]], meta: str | None, *, _known: dict[str, IndexedFile] | None = None
    ) -> None:
        self.names = []

        def records() -> Iterator[tuple[str, int, int]]:
            for name, file, offset, length in named:
                self.names.append(name)
                yield file, offset, length

        self._fill(records(), meta, _known or {})

    @cached_property
    def names(self) -> list[str]:
        found = self._ask(AgentDataset.names)
        return vars(self)["names"] if found is None else found

    def __len__(self) -> int:
        dataset = self._dataset
        return dataset.ends[-1] if dataset else len(self._numbers)

    def _adopt(self, dataset: AgentDataset) -> None:
        # A scan numbers only the archives with records, each once. Saved states depend on that.
        versions = dict(each for each, count in zip(dataset.files, dataset.counts()) if count)
        numbers = {file: number for number, file in enumerate(versions)}
        self._agent = dataset.agent
        self.files = list(versions)
        self._versions = dict(enumerate(versions.values()))
        self._attach(dataset, [numbers.get(file, 0) for file, _ in dataset.files])

    def _copy_rows(self, dataset: AgentDataset) -> None:
        self._offsets, self._lengths, _ = dataset.rows(range(len(self)))
        self._numbers = array("I", chain.from_iterable(map(repeat, self._file_numbers, dataset.counts())))
        self.names = dataset.names()

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        return self._contents(positions)[0] if self._dataset else super()._samples(positions)

    def _layout(self) -> list[bytes]:
        # The offsets depend on the program that wrote the archive.
        return ["\0".join(self.names).encode(errors="surrogateescape")]


class _SampleIndex(TarIndex):
    """A record is a run of members with their headers."""

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        samples = []
        for at, (content, bounds) in enumerate(zip_longest(*self._contents(positions))):
            if bounds:
                sample = {"__key__": bounds[0]}
                for field, start, end in bounds[1:]:
                    sample[field.lower()] = content[start:end]
            else:
                sample = self._decode(self._ranges([positions[at]])[0][0], content)
            samples.append(sample)
        return samples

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


def tar_records(files: Files, *, suffixes: Suffixes | None = None, keep_last: bool = False, meta: str | None = None) -> TarIndex:
    """The regular files and hard links in uncompressed tar files. A sample is the content of one; `names` has its name.

    As in `torchfs unpack`, what macOS has added is left out.
    The agent scans URLs once for its machine. In a snapshot with an index, they need no scan and no memory for each member.

    files: a file, a directory of `.tar` files, a pattern such as `train-*.tar` or `train-{000..099}.tar`, or a list of these.
    suffixes: selects members by the end of their names, in upper or lower case.
    keep_last: of equal names in an archive, the last counts, as after `tar --update`. By default, they raise ValueError.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    wanted = lower_suffixes("" if suffixes is None else suffixes)
    index, archives = _open(TarIndex, files, wanted, meta, keep_last=keep_last)
    if not index:
        names = _first_names(archives, meta)
        reason = why_none_ends_with(wanted, names) if names else "its archives have no files"
        raise ValueError(f"the index has no records: {reason}")
    return index


def webdataset_records(files: Files, *, meta: str | None = None) -> TarIndex:
    """The samples of uncompressed tar files as webdataset groups them, such as `{"__key__": "7", "jpg": b"...", "cls": b"3"}`.

    `files` and `meta` are as for `tar_records`. `names` has the keys.
    """
    index, archives = _open(_SampleIndex, files, None, meta)
    if not index:
        names = _first_names(archives, meta)
        reason = f"a field of a sample has a name like 7.jpg, unlike {names[0]!r}" if names else "its archives have no files"
        raise ValueError(f"the index has no records: {reason}")
    return index


def _open(
    kind: type[TarIndex], files: Files, suffixes: tuple[str, ...] | None, meta: str | None, *, keep_last: bool = False
) -> tuple[TarIndex, Versions]:
    agent = agent_for(meta)
    of = "samples" if suffixes is None else "members"
    walk = partial(indexed_files, agent, choice=FileChoice((".tar",)))
    scan = partial(_scanned, kind, suffixes, meta, keep_last=keep_last)
    archives, dataset = open_records(agent, named_paths(agent, files), {"of": of, "suffixes": suffixes}, walk, scan)
    if dataset is None:
        return scan(archives), archives
    if dataset.warnings and not keep_last:
        raise _replacement_error(dataset.warnings[0])
    index = kind.__new__(kind)
    index._adopt(dataset)
    return index, archives


def _scanned(
    kind: type[TarIndex], suffixes: tuple[str, ...] | None, meta: str | None, archives: Versions, *, keep_last: bool
) -> TarIndex:
    named = _named_samples(archives, meta) if suffixes is None else _named_members(archives, suffixes, meta, keep_last=keep_last)
    return kind(named, meta, _known=dict(archives))


def _named_members(archives: Versions, wanted: tuple[str, ...], meta: str | None, *, keep_last: bool) -> Iterator[_NamedRecord]:
    def is_wanted(name: str) -> bool:
        return name.lower().endswith(wanted) and not is_of_macos(name)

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
        if replaced and not keep_last:
            replacement = f"later members of {file} replace {len(replaced)} with the same names, first {replaced[0]!r}"
            raise _replacement_error(replacement)
        for member in latest.values():
            if member.kind != "other" and is_wanted(member.name):
                _check_range(file, member)
                yield member.name, file, member.offset, member.size


def _replacement_error(replacement: str) -> ValueError:
    return ValueError(f"{replacement}. If only the last ones are samples, pass keep_last=True. webdataset_records keeps all")


def _named_samples(archives: Versions, meta: str | None) -> Iterator[_NamedRecord]:
    for file, version in archives:
        members = _members(file, version, meta)
        for key, group in groupby(filter(_is_field, members), lambda member: _key_and_field(member)[0]):
            fields = list(_fields(file, group).values())
            yield key, file, fields[0].start, padded(fields[-1].offset + fields[-1].size) - fields[0].start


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
