"""`IdentityMap`: what the package knows about the datasets and samplers of a program, without changing them."""

from __future__ import annotations

import weakref
from typing import Any, Generic, TypeVar

_Value = TypeVar("_Value")


class IdentityMap(Generic[_Value]):
    """A WeakKeyDictionary for objects with any equality. Objects without weak references, such as lists, are kept."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[Any, _Value]] = {}

    def get(self, key: Any) -> _Value | None:
        entry = self._entries.get(id(key))
        return None if entry is None else entry[1]

    def __setitem__(self, key: Any, value: _Value) -> None:
        number, entries = id(key), self._entries
        try:
            entries[number] = weakref.ref(key, lambda _: entries.pop(number, None)), value
        except TypeError:
            entries[number] = key, value
