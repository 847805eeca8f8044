"""`IndexedArchives`: the members of the tar files that an argument names, if the index of their snapshot has them all."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

from torchfs._client.agent import Agent
from torchfs._client.indexes import FrozenDirectory, IndexedListing, RowGroup
from torchfs._client.listing import spans
from torchfs._client.patterns import WILDCARD, is_match
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._datasets.left_out import COMPRESSIONS, SHORT_TAR_SUFFIXES, FileChoice
from torchfs.mount import PathLike
from torchfs.records import Range

# By the kind of their records.
TAR_FILES = {
    "members": FileChoice((".tar",), subject="tar_records"),
    "samples": FileChoice((".tar",), subject="webdataset_records"),
}


@dataclass(frozen=True, repr=False)
class IndexedArchives:
    listing: IndexedListing
    # Those with records, each once. A scan numbers its files in the same way, and saved states depend on that.
    archives: list[RowGroup]
    # For each time that one is named: its number, its first row in `listing`, and the position behind its last record.
    numbers: list[int]
    first_rows: list[int]
    ends: list[int]

    @staticmethod
    def find(agent: Agent, given: Sequence[PathLike], of: str, suffixes: tuple[str, ...] | None) -> IndexedArchives | None:
        """None leaves all to a scan, which also explains whatever is wrong."""
        if not given or not all(map(is_url, given)) or not agent.can("indexes"):
            return None
        paths = [path_of(url_of(each)).rstrip("/").split("/") for each in given]
        top = os.path.commonprefix([_directory_of(names) for names in paths])
        directory = FrozenDirectory.open(agent, "/".join(top) or "/")
        if directory is None or (found := directory.select(of, suffixes)) is None:
            return None
        listing, groups = found
        numbers, chosen = {group.name: number for number, group in enumerate(groups)}, []
        for names in paths:
            if not (some := _named(names[len(top) :], numbers)):
                return None
            chosen += some
        first_rows = [0, *accumulate(group.rows or 0 for group in groups)]
        if any(groups[each].rows is None for each in chosen) or not (chosen := [each for each in chosen if groups[each].rows]):
            return None
        for names in paths:
            below = "/".join(names[len(top) :])
            if below not in numbers and not WILDCARD.search(below):
                prefix = os.path.join(below, "")
                sizes = {it.name[len(prefix) :]: it.size for it in groups if it.name.startswith(prefix)}
                named = FrozenDirectory.open(agent, "/".join(names)) if below else directory
                if not _report_others(agent, TAR_FILES[of], named, sizes):
                    return None
        distinct = {each: number for number, each in enumerate(dict.fromkeys(chosen))}
        archives, ends = [groups[each] for each in distinct], list(accumulate(groups[each].rows or 0 for each in chosen))
        starts = [first_rows[each] for each in chosen]
        return IndexedArchives(listing, archives, [distinct[each] for each in chosen], starts, ends)

    def locate(self, positions: Iterable[int]) -> tuple[list[int], list[int]]:
        """The archive and the row of each record."""
        ends, first_rows = self.ends, self.first_rows
        places = list(map(range(ends[-1]).__getitem__, positions))
        runs = [bisect_right(ends, place) for place in places]
        rows = [first_rows[at] + place - (ends[at - 1] if at else 0) for at, place in zip(runs, places)]
        return [self.numbers[at] for at in runs], rows

    def ranges(self, positions: Iterable[int]) -> list[Range]:
        numbers, rows = self.locate(positions)
        found = self.listing.rows(rows)
        return list(zip(numbers, found.offsets, found.sizes))


def _report_others(agent: Agent, choice: FileChoice, directory: FrozenDirectory | None, archives: dict[str, int]) -> bool:
    """Warns as a scan would. False if the index cannot tell the other files of the directory."""
    if directory is None or (found := directory.select("files", None)) is None:
        return False
    if len(found[0]) == len(archives):
        return True
    if found[0].total_bytes <= 2 * sum(archives.values()):
        # Only compressed archives matter then, and there may be millions of other files.
        found = directory.select("files", COMPRESSIONS + SHORT_TAR_SUFFIXES) or found
    listing = found[0]
    pages = (listing.rows(range(len(listing))[span]) for span in spans(len(listing)))
    choice.report(agent, url_of(directory.path), archives, (each for page in pages for each in zip(page.names(), page.sizes)))
    return True


def _directory_of(names: list[str]) -> list[str]:
    """The names before a pattern or an archive."""
    first = next((at for at, name in enumerate(names) if WILDCARD.search(name)), None)
    return names[:-1] if first is None and _is_archive(names[-1]) else names[:first]


def _is_archive(name: str) -> bool:
    return name.lower().endswith(".tar")


def _named(names: list[str], numbers: dict[str, int]) -> list[int]:
    """The archives that a path names, in the order of their paths. None of them if it may also name other files."""
    path = "/".join(names)
    if path in numbers:
        return [numbers[path]]
    if not WILDCARD.search(path):
        return [number for name, number in numbers.items() if name.startswith(os.path.join(path, ""))]
    if not _is_archive(path) or any(each.startswith(".") for each in names) or WILDCARD.search("/".join(names[:-1])):
        return []
    directory = os.path.join(*names[:-1], "")
    inside = ((name[len(directory) :], number) for name, number in numbers.items() if name.startswith(directory))
    return [number for name, number in inside if "/" not in name and is_match(names[-1], name)]
