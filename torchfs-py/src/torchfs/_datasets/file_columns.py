"""`FileSearch`: finds the entries of a column that lead to files. A few samples decide for all."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations, islice, product
from numbers import Integral
from typing import Any, NamedTuple

from torchfs._client.agent import agent_for
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.holdings import Holdings
from torchfs._datasets.tree import spread

_PROBES = 5
_LOOKUPS_MAX, _EDITS_MAX = 4000, 6
_FIELDS_MAX, _FIELD_DEPTH_MAX, _NAME_LENGTH_MAX = 64, 4, 1024

# The keys that lead from an entry to a value. `...` stands for each item of a list.
Field = tuple[Any, ...]


class Place(NamedTuple):
    """Turns a name into a path."""

    directory: str = ""
    suffix: str = ""
    replaces_suffix: bool = False
    digits: int = 0
    # The arguments of `str.replace`, which make one path of another.
    edits: tuple[tuple[str, str], ...] = ()

    def path(self, value: Any) -> str:
        name = str(value).zfill(self.digits) if isinstance(value, Integral) else os.fsdecode(value)
        name = (os.path.splitext(name)[0] if self.replaces_suffix else name) + self.suffix
        path = os.path.join(self.directory, name) if self.directory else name
        for old, new in self.edits:
            path = path.replace(old, new)
        return path


@dataclass
class FileColumn:
    """A field of the entries of a column, or of what a table says about them."""

    column: Sequence[Any]
    table: dict[Any, Any] | None
    field: Field
    kinds: Any
    places: Sequence[Place] = ()

    def names(self, index: int) -> list[Any]:
        values = [_entry(self.column, self.table, index)]
        for key in self.field:
            values = [found for value in values for found in _parts_at(value, key)]
        return [value for value in values if isinstance(value, self.kinds) and value != ""]

    def __call__(self, index: int) -> list[str]:
        return [place.path(name) for name in self.names(index) for place in self.places]


class FileSearch:
    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._found: dict[str, tuple[str, int]] = {}
        # Both sides of a placeholder are words.
        pieces = (piece for word in holdings.words for piece in (word, *re.split(r"%[sd]|\{\w*\}", word)))
        self._words = [word for word in dict.fromkeys(pieces) if word.strip("/.") and _is_name(word)]

    def columns(self, count: int) -> list[FileColumn]:
        """Those with so many entries. Numbers may be labels, so one column of them counts, and only if no text does."""
        columns = [each for each in self._holdings.columns if len(each) == count]
        if texts := [found for column in columns for found in self._among(column, (str, bytes, os.PathLike))]:
            return texts
        numbers = (found for column in (*columns, range(count)) for found in self._among(column, Integral))
        some = range(min(count, 1000))
        return list(islice((each for each in numbers if len({name for at in some for name in each.names(at)}) == len(some)), 1))

    def look_up(self, path: str) -> tuple[str, int]:
        """The type and the size. The type of a missing path is empty."""
        if path not in self._found and len(self._found) < _LOOKUPS_MAX and _is_name(path):
            self._found[path] = "", 0
            with suppress(OSError):
                if is_url(path):
                    attributes = agent_for().stat(path_of(path))
                    self._found[path] = attributes["type"], attributes["size"]
                else:
                    found = os.stat(path)
                    kind = {stat.S_IFREG: "file", stat.S_IFDIR: "directory"}.get(stat.S_IFMT(found.st_mode), "")
                    self._found[path] = kind, found.st_size
        return self._found.get(path, ("", 0))

    def _among(self, column: Sequence[Any], kinds: Any) -> Iterator[FileColumn]:
        probes = spread(len(column), _PROBES)
        for table in (None, *self._holdings.tables):
            fields = (field for index in probes for field in islice(_fields(_entry(column, table, index), ()), _FIELDS_MAX))
            for field in dict.fromkeys(fields):
                candidate = FileColumn(column, table, field, kinds)
                if names := [name for index in probes for name in candidate.names(index)[:1]]:
                    candidate.places = self._places(names)
                if candidate.places:
                    yield candidate

    def _places(self, names: list[Any]) -> list[Place]:
        """A name may have a file in several directories, such as those of images and masks."""

        def fits(place: Place) -> bool:
            # Some files may be missing.
            are_files = (self.look_up(place.path(name))[0] == "file" for name in names)
            return any(islice(are_files, 2)) and 2 * (1 + sum(are_files)) > len(names)

        first = Place().path(names[0])
        found = [Place()] if fits(Place()) else []
        if not (found or os.path.isabs(first) or is_url(first)):
            found = [place for each in self._directories for place in islice(filter(fits, self._places_in(each)), 1)]
        return found + list(islice(filter(fits, self._edited(found[0], names[0])), 1)) if len(found) == 1 else found

    def _places_in(self, directory: str) -> Iterator[Place]:
        widths = [int(found[1]) for word in self._holdings.words if (found := re.search(r"(?:^|[%:])0(\d\d?)d?\b", word))]
        marks = ["", *(word for word in self._words if word[0] in "_-")]
        endings = ["", *(word for word in self._words if word[0] == "."), *_suffixes_in(directory)]
        for replaces_suffix, mark, ending, digits in product((False, True), marks, endings, (*widths, 0)):
            yield Place(directory, mark + ending, replaces_suffix, digits)

    def _edited(self, place: Place, name: Any) -> Iterator[Place]:
        """As from an image to its mask. The two texts of a replacement follow each other in the code."""
        words = list(self._holdings.words) if self._holdings.has_replace else []
        edits = [(old, new) for old, new in zip(words, words[1:]) if old and old in place.path(name)][:_EDITS_MAX]
        places = (place._replace(edits=some) for count in (3, 2, 1) for some in combinations(edits, count))
        return (each for each in places if each.path(name) != place.path(name))

    @cached_property
    def _directories(self) -> list[str]:
        found = level = [word for word in self._words if self.look_up(word)[0] == "directory"]
        for _ in range(3):
            below = (os.path.join(directory, word.strip("/")) for directory, word in product(level, self._words))
            level = [path for path in below if self.look_up(path)[0] == "directory"]
            found = found + level
        return list(dict.fromkeys(os.path.join(directory, "") for directory in found))


def _is_name(text: str) -> bool:
    return len(text) <= _NAME_LENGTH_MAX and text.isprintable() and (is_url(text) or "://" not in text)


def _suffixes_in(directory: str) -> list[str]:
    """Those of its first files, for a dataset that finds a file by a pattern."""
    with suppress(OSError), os.scandir(directory) as entries:
        return list(dict.fromkeys(os.path.splitext(entry.name)[1] for entry in islice(entries, _PROBES)))
    return []


def _entry(column: Sequence[Any], table: dict[Any, Any] | None, index: int) -> Any:
    entry = column[index]
    return entry if table is None else dict.get(table, entry) if isinstance(entry, (str, Integral)) else None


def _fields(value: Any, above: Field) -> Iterator[Field]:
    if isinstance(value, (str, bytes, os.PathLike, Integral)):
        yield above
    elif len(above) < _FIELD_DEPTH_MAX:
        parts: Iterable[tuple[Any, Any]]
        if isinstance(value, (list, tuple)):
            parts = [(..., value[0])] if _are_alike(value) else enumerate(value)
        else:
            parts = (value if isinstance(value, dict) else getattr(value, "__dict__", {})).items()
        for key, part in islice(parts, _FIELDS_MAX):
            yield from _fields(part, (*above, key))


def _are_alike(items: Sequence[Any]) -> bool:
    """Whether they are like the frames of a clip, and not like a name and a label."""
    return len({os.path.splitext(each)[1] or at if isinstance(each, str) else type(each) for at, each in enumerate(items)}) == 1


def _parts_at(value: Any, key: Any) -> Sequence[Any]:
    if isinstance(value, (list, tuple)):
        return value if key is ... else value[key : key + 1] if isinstance(key, int) else ()
    return [(value if isinstance(value, dict) else getattr(value, "__dict__", {})).get(key)]
