"""Reads the attributes of a program's objects without running their code.

A lazy property that ran in the training process would open its file before the fork, and workers would share the offset.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import cached_property
from inspect import getattr_static
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any

from torchfs.notices import package_of

_DELEGATIONS_MAX = 8


def stored(holder: Any, name: str) -> Any:
    """The value in the instance, a slot or the class. None if it is absent, or if code would compute it."""
    value = getattr_static(holder, name, None)
    if type(value) is MemberDescriptorType:
        try:
            return value.__get__(holder)
        except AttributeError:
            return None
    return None if hasattr(type(value), "__get__") else value


def function_of(member: Any) -> FunctionType | None:
    """The function behind a method or property of a class."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    elif isinstance(member, (staticmethod, classmethod)):
        member = member.__func__
    return member if isinstance(member, FunctionType) else None


def codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)


def used_by_length(holder: Any) -> Iterator[Any]:
    """The methods, properties and values that `__len__` names, directly or through other methods."""
    names = ["__len__"]
    for name in names:
        value = stored(holder, name)
        member = getattr_static(holder, name, None) if value is None else value
        yield member
        if function := function_of(member):
            names.extend(each for code in codes_in(function.__code__) for each in code.co_names if each not in names)


def has_lazy_length(holder: Any, depth: int = 0) -> bool:
    """Whether `len` may store something in the object, such as an open file."""
    length = function_of(getattr_static(type(holder), "__len__", None))
    if length is None or package_of(length.__module__) in ("pandas", "polars", "torch", "torchfs") or depth > _DELEGATIONS_MAX:
        return False
    for member in used_by_length(holder):
        if isinstance(member, cached_property):
            return True
        if function := function_of(member):
            if any(step.opname in ("STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL") for step in dis.get_instructions(function)):
                return True
        elif has_lazy_length(member, depth + 1):
            return True
    return False
