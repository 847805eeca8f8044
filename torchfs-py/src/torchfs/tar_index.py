"""Indexes of tar files. The module tarfile reads their headers, so all its formats work."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

from torchfs._agent import agent_for
from torchfs.files import Suffixes, lower_suffixes
from torchfs.record_files import Files, HeaderReader, sized_files
from torchfs.records import RecordIndex


class TarIndex(RecordIndex):
    """`names` has the name of each record in its archive."""

    def __init__(self, named: Iterable[tuple[str, str, int, int]], meta: str | None) -> None:
        self.names: list[str] = []

        def records() -> Iterator[tuple[str, int, int]]:
            for name, file, offset, length in named:
                self.names.append(name)
                yield file, offset, length

        super().__init__(records(), meta=meta)


class _SampleIndex(TarIndex):
    """A record is a run of members with their headers, which is a tar file itself."""

    def _decode(self, number: int, content: bytes) -> dict[str, Any]:
        sample: dict[str, Any] = {}
        with tarfile.TarFile(fileobj=io.BytesIO(content)) as archive:
            for member in filter(_is_field, archive):
                sample["__key__"], field = _key_and_field(member)
                sample[field] = content[member.offset_data : member.offset_data + member.size]
        return sample


def tar_records(files: Files, *, suffixes: Suffixes | None = None, meta: str | None = None) -> TarIndex:
    """The regular files and hard links in uncompressed tar files. A sample is the content of one; `names` has its name.

    files: a file, a directory of `.tar` files, a pattern such as `train-*.tar`, or a list of these.
    suffixes: selects members by the end of their names, in upper or lower case.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    wanted = lower_suffixes("" if suffixes is None else suffixes)

    def named() -> Iterator[tuple[str, str, int, int]]:
        for file, members in _archives(files, meta):
            places = {}
            for member in members:
                if member.isreg():
                    places[member.name] = member.offset_data, member.size
                elif member.islnk() and member.linkname in places:
                    places[member.name] = places[member.linkname]
                else:
                    continue
                if member.name.lower().endswith(wanted):
                    yield member.name, file, *places[member.name]

    return TarIndex(named(), meta)


def webdataset_records(files: Files, *, meta: str | None = None) -> TarIndex:
    """The samples of uncompressed tar files as webdataset groups them, such as `{"__key__": "7", "jpg": b"...", "cls": b"3"}`.

    The arguments are those of `tar_records`. `names` has the keys.
    """

    def named() -> Iterator[tuple[str, str, int, int]]:
        for file, members in _archives(files, meta):
            for key, group in groupby(filter(_is_field, members), lambda member: _key_and_field(member)[0]):
                fields = list(group)
                end = fields[-1].offset_data + fields[-1].size
                yield key, file, fields[0].offset, end + -end % tarfile.BLOCKSIZE - fields[0].offset

    return _SampleIndex(named(), meta)


def _archives(files: Files, meta: str | None) -> Iterator[tuple[str, list[tarfile.TarInfo]]]:
    agent = agent_for(meta)
    for file, _ in sized_files(agent, files, (".tar",)):
        reader: Any = HeaderReader(agent, file)
        try:
            archive = tarfile.TarFile(fileobj=reader)
            members = archive.getmembers()
        except tarfile.TarError as error:
            raise ValueError(f"{file} is compressed, damaged or no tar file: {error}") from None
        # tarfile takes a damaged header for the end.
        reader.seek(archive.offset)
        if any(reader.read(tarfile.BLOCKSIZE)):
            raise ValueError(f"{file} has a damaged header at offset {archive.offset}")
        if sparse := next((member for member in members if member.issparse()), None):
            raise ValueError(f"{sparse.name} in {file} is sparse, so its content is not one range")
        yield file, members


def _is_field(member: tarfile.TarInfo) -> bool:
    """webdataset skips links, names without an extension, and its own metadata."""
    top, name = member.name.partition("/")[0], member.name.rpartition("/")[2]
    return member.isreg() and name.find(".") > 0 and not (top.startswith("__") and top.endswith("__"))


def _key_and_field(member: tarfile.TarInfo) -> tuple[str, str]:
    dot = member.name.index(".", member.name.rfind("/") + 1)
    return member.name[:dot], member.name[dot + 1 :].lower()
