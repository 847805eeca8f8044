"""`Holdings`: what the `__getitem__` of another library's dataset can use. Its code is read, and never run."""

from __future__ import annotations

import dis
import os
from collections.abc import Sequence
from inspect import getattr_static, unwrap
from types import ModuleType
from typing import Any

from torchfs._datasets.attributes import codes_in, function_of, stored, used_by_length
from torchfs._datasets.column_views import arrow_dataset_columns, columns_of, is_arrow_dataset, is_table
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
        if is_arrow_dataset(dataset):
            self.columns = arrow_dataset_columns(dataset)
            return
        computed = ["paths"] if function_of(getattr_static(dataset, "paths", None)) else []
        self._add_object(dataset, ["__getitem__", "__getitems__", *computed], 0)
        if not self.datasets and not self.columns:
            # A decorator or a helper function may hide what a wrapper reads.
            self.datasets = list(filter(_is_dataset, used_by_length(dataset)))

    def _add_object(self, holder: Any, used: list[str], depth: int) -> None:
        names = list(used)
        for name in names:
            for kind in type(holder).__mro__:
                function = function_of(vars(kind).get(name))
                if function and not (depth and package_of(kind.__module__) == "torchfs"):
                    self._add_function(unwrap(function), names)
        for name in names:
            self._add(stored(holder, name), holder, names, depth + 1)

    def _add_function(self, function: Any, names: list[str]) -> None:
        for code in codes_in(function.__code__):
            names.extend(name for name in code.co_names if name not in names)
            self.has_modulo |= any(it.argrepr in ("%", "%=") or "MODULO" in it.opname for it in dis.get_instructions(code))
            self.has_replace |= "replace" in code.co_names
            values = (*code.co_consts, *map(function.__globals__.get, code.co_names))
            self.words.update(dict.fromkeys(os.fsdecode(each) for each in values if isinstance(each, (str, os.PathLike))))

    def _add(self, value: Any, holder: Any, names: list[str], depth: int) -> None:
        if depth > _DEPTH_MAX or id(value) in self._seen or callable(value) or isinstance(value, ModuleType):
            return
        self._seen[id(value)] = value
        if isinstance(value, (str, os.PathLike)):
            self.words[os.fsdecode(value)] = None
        elif isinstance(value, (list, tuple, range, dict)):
            self._add_container(value, holder, names, depth)
        elif is_table(value):
            self.columns.extend(columns_of(value, by_label=_BY_POSITION.isdisjoint(names)))
        elif type(value).__dictoffset__ or hasattr(type(value), "__slots__"):
            if hasattr(type(value), "__getitem__") and hasattr(type(value), "__len__"):
                self.datasets.append(value)
                # Nested wrappers use the same names, and the code of the outer one means its own attributes.
                names = [name for name in names if stored(holder, name) is None]
            self._add_object(value, [name for name in names if not name.startswith("__")], depth)

    def _add_container(self, container: Any, holder: Any, names: list[str], depth: int) -> None:
        (self.tables if isinstance(container, dict) else self.columns).append(container)
        if len(container) <= _PARTS_MAX:
            for part in container.values() if isinstance(container, dict) else container:
                self._add(part, holder, names, depth + 1)


def _is_dataset(value: Any) -> bool:
    is_plain = isinstance(value, (str, bytes, list, tuple, range, dict)) or is_table(value)
    return not is_plain and hasattr(type(value), "__getitem__") and hasattr(type(value), "__len__")
