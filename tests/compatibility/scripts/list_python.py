"""list_python.py: prints the documented names of the installed package `torchfs` with their parameters, a JSON array a line.

torchfs-py/tests/test_release_names.py compares them with the present package.
"""

from __future__ import annotations

import importlib
import inspect
import json
import pkgutil
import re

import torchfs

# The manual has these too. `__all__` has the others.
BESIDE_ALL = {"torchfs": ["ImageFolder", "__version__"]}


def is_public(name: str) -> bool:
    return not name.startswith("_") or name in ("__len__", "__iter__", "__getitem__", "__enter__", "__exit__")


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
    for module in map(importlib.import_module, names):
        for name in sorted({*vars(module).get("__all__", ()), *BESIDE_ALL.get(module.__name__, ())}):
            value = getattr(module, name)
            describe(module.__name__, name, value)
            if inspect.isclass(value):
                for member in sorted(filter(is_public, vars(value))):
                    describe(module.__name__, f"{name}.{member}", getattr(value, member))
                # A metaclass hides the parameters of the class.
                if "__call__" in vars(type(value)) and type(value) is not type and "__init__" in vars(value):
                    describe(module.__name__, f"{name}.__init__", value.__init__)


if __name__ == "__main__":
    main()
