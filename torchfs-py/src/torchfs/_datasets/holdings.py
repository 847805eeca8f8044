"""`Holdings`: what the `__getitem__` of another library's dataset can use. Its code is read, and never run."""

from __future__ import annotations

import dis
import os
from collections.abc import Iterator, Sequence
from inspect import unwrap
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torchfs.notices import package_of

# Helpers of a dataset are followed this deep, such as its index of annotations.
_DEPTH_MAX = 3

# A longer list or dictionary has entries, and no columns or datasets.
_PARTS_MAX = 16

# Without one of these, an index into pandas is the label of a row.
_BY_POSITION = frozenset({"iat", "iloc", "index", "to_list", "to_numpy", "tolist", "values"})


class Holdings:
    """The values that the code names, in the order of its names.

    words: texts, which may be directories and suffixes.
    columns: lists, arrays, and the columns of tables.
    tables: dictionaries, which may describe the ids of a column.
    datasets: other datasets.
    has_modulo, has_replace: whether the code has a `%`, and a call of `replace`.
    """

    def __init__(self, dataset: Any) -> None:
        self.words: dict[str, None] = {}
        self.columns: list[Sequence[Any]] = []
        self.tables: list[dict[Any, Any]] = []
        self.datasets: list[Any] = []
        self.has_modulo = self.has_replace = False
        self._seen = {id(dataset): dataset}
        self._add_object(dataset, ["__getitem__", "__getitems__"], 0)

    def _add_object(self, holder: Any, used: list[str], depth: int) -> None:
        names, values = list(used), []
        for name in names:
            for kind in type(holder).__mro__:
                member = vars(kind).get(name)
                member = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
                if isinstance(member, FunctionType):
                    self._add_function(unwrap(member), names)
                elif name not in vars(holder):
                    values.append(member)
            values.append(vars(holder).get(name))
        for value in values:
            self._add(value, names, depth + 1)

    def _add_function(self, function: Any, names: list[str]) -> None:
        for code in codes_in(function.__code__):
            names.extend(name for name in code.co_names if name not in names)
            self.has_modulo |= any(it.argrepr in ("%", "%=") or "MODULO" in it.opname for it in dis.get_instructions(code))
            self.has_replace |= "replace" in code.co_names
            values = (*code.co_consts, *map(function.__globals__.get, code.co_names))
            self.words.update(dict.fromkeys(os.fsdecode(each) for each in values if isinstance(each, (str, os.PathLike))))

    def _add(self, value: Any, names: list[str], depth: int) -> None:
        if depth > _DEPTH_MAX or id(value) in self._seen or callable(value) or isinstance(value, ModuleType):
            return
        self._seen[id(value)] = value
        if isinstance(value, (str, os.PathLike)):
            self.words[os.fsdecode(value)] = None
        elif isinstance(value, (list, tuple, range, dict)):
            self._add_container(value, names, depth)
        elif package_of(type(value).__module__) in ("numpy", "pandas", "polars", "pyarrow") or type(value).__name__ == "Tensor":
            self.columns.extend(_columns_of(_by_label(value) if _BY_POSITION.isdisjoint(names) else value))
        elif hasattr(value, "__dict__"):
            if hasattr(type(value), "__getitem__") and hasattr(type(value), "__len__"):
                self.datasets.append(value)
            self._add_object(value, [name for name in names if not name.startswith("__")], depth)

    def _add_container(self, container: Any, names: list[str], depth: int) -> None:
        (self.tables if isinstance(container, dict) else self.columns).append(container)
        if len(container) <= _PARTS_MAX:
            for part in container.values() if isinstance(container, dict) else container:
                self._add(part, names, depth + 1)


def codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)


def _by_label(table: Any) -> Any:
    return table.sort_index() if hasattr(table, "sort_index") else table


def _columns_of(table: Any) -> Iterator[Any]:
    """Those of texts and of whole numbers."""
    if hasattr(table, "columns"):
        for name in getattr(table, "column_names", table.columns):
            yield from _columns_of(table[name])
    elif hasattr(table, "is_floating_point"):
        if table.ndim == 1 and not table.is_floating_point():
            yield table.tolist()
    elif hasattr(table, "__array__") and type(table).__name__ != "memmap":
        values = table.__array__()
        if values.dtype.kind in {1: "OSUiu", 2: "OSU"}.get(values.ndim, ""):
            yield from [values] if values.ndim == 1 else values.T
