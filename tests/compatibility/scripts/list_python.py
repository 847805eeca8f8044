"""list_python.py: prints the public names of the installed package `torchfs` with their parameters, a JSON array a line.

torchfs-py/tests/test_release_names.py compares them with the present package.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import pkgutil
import re
from collections.abc import Iterator
from types import ModuleType

import torchfs


def defined_names(module: ModuleType) -> Iterator[str]:
    """The names that a module exports or defines, without those that it only imports."""
    yield from getattr(module, "__all__", [])
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.Assign):
            yield from (target.id for target in node.targets if isinstance(target, ast.Name))
        elif isinstance(node, ast.If):
            # `from module import name as name` exports a name that is imported at its first use.
            yield from (each.name for each in ast.walk(node) if isinstance(each, ast.alias) and each.name == each.asname)


def is_public(name: str) -> bool:
    return not name.startswith("_") or name in ("__version__", "__len__", "__iter__", "__getitem__", "__enter__", "__exit__")


def default_text(parameter: inspect.Parameter) -> str | None:
    """Without addresses, which differ in each run."""
    return None if parameter.default is parameter.empty else re.sub(r" at 0x\w+", "", repr(parameter.default))


def describe(module: str, name: str, value: object) -> None:
    is_function = inspect.isfunction(value) or inspect.ismethod(value)
    has_signature = is_function or inspect.isclass(value) and not issubclass(value, BaseException)
    parameters = inspect.signature(value).parameters.values() if has_signature else None
    listed = parameters and [[p.name, p.kind.name, default_text(p)] for p in parameters]
    print(json.dumps([module, name, list(listed) if has_signature else None]))


def main() -> None:
    names = ["torchfs", *(f"torchfs.{found.name}" for found in pkgutil.iter_modules(torchfs.__path__) if is_public(found.name))]
    # An old name of a module gives the module of another name.
    for module in (each for each in map(importlib.import_module, names) if each.__name__ in names):
        for name in sorted(filter(is_public, set(defined_names(module)))):
            value = getattr(module, name)
            describe(module.__name__, name, value)
            # A class of a private module is listed where it is exported.
            if inspect.isclass(value) and (value.__module__ == module.__name__ or value.__module__.startswith("torchfs._")):
                for member in sorted(filter(is_public, vars(value))):
                    describe(module.__name__, f"{name}.{member}", getattr(value, member))
                # A metaclass hides the parameters of the class.
                if "__call__" in vars(type(value)) and type(value) is not type and "__init__" in vars(value):
                    describe(module.__name__, f"{name}.__init__", value.__init__)


if __name__ == "__main__":
    main()
