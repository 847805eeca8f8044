"""Prints the Python API reference: docs/python/api.md, with the signature and docstring in place of each listed name.

Griffe, the extractor of mkdocstrings, parses the sources without importing them. The result is Markdown, so the search of
the book covers it.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import griffe

PAGE = Path("docs/python/api.md")
# "- [`torchfs.name`](its source file)"
ENTRY = re.compile(r"^- \[`torchfs\.([\w.]+)`\]\((\S+\.py)\)$", re.MULTILINE)
# "name: text" or "name, other: text" in a docstring, with its indented continuation lines.
FIELD = re.compile(r"^(\w+(?:, \w+)*): (.*(?:\n +\S.*)*)", re.MULTILINE)
SIGNATURE_COLUMNS_MAX = 80
STARS = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}


def annotated(name: str, annotation: object) -> str:
    return f"{name}: {annotation}" if annotation else name


def default_value(default: str | griffe.Expr, module: griffe.Module) -> str:
    """Shows a constant by its value, because its name is not public."""
    constant = module.members.get(str(default))
    return str(constant.value if constant and constant.is_attribute else default)


def parameters(function: griffe.Function | griffe.Class) -> Iterator[str]:
    has_star = False
    for parameter in function.parameters:
        text = annotated(parameter.name, parameter.annotation)
        if parameter.kind in STARS:
            has_star = True
            yield STARS[parameter.kind] + text
        elif parameter.name not in ("self", "cls") and not parameter.name.startswith("_"):
            if parameter.kind is griffe.ParameterKind.keyword_only and not has_star:
                has_star = True
                yield "*"
            if parameter.default is not None:
                text += f" = {default_value(parameter.default, function.module)}"
            yield text


def signature(name: str, item: griffe.Object) -> str:
    if item.is_attribute:
        return annotated(name, item.annotation)

    listed = list(parameters(item))
    if item.is_class:
        name = f"class {name}"
        # Its constructor comes from another library, or is not for users.
        if not listed or "Created by `" in item.docstring.value:
            return name

    result = f" -> {item.returns}" if item.is_function and item.returns else ""
    line = f"{name}({', '.join(listed)}){result}"
    if len(line) <= SIGNATURE_COLUMNS_MAX:
        return line
    return "\n".join([f"{name}(", *(f"    {text}," for text in listed), f"){result}"])


def description(item: griffe.Object) -> str:
    """The docstring, with its parameters and attributes as a list."""
    known = set(item.members)
    if not item.is_attribute:
        known.update(parameter.name for parameter in item.parameters)

    def list_item(field: re.Match[str]) -> str:
        names = field[1].split(", ")
        # A wrapped sentence can begin like a field.
        if known.isdisjoint(names):
            return field[0]
        label = ", ".join(f"**`{name}`**" for name in names)
        return f"\n- {label}: {field[2]}\n"

    return FIELD.sub(list_item, item.docstring.value)


def section(heading: str, name: str, item: griffe.Object) -> str:
    return f"{heading}\n\n```python\n{signature(name, item)}\n```\n\n{description(item)}\n"


def reference(package: griffe.Module, name: str, link: str) -> str:
    item = package[name]
    if not item.docstring:
        sys.exit(f"torchfs.{name} has no docstring")
    if (PAGE.parent / link).resolve() != item.filepath.resolve():
        sys.exit(f"{PAGE}: torchfs.{name} is defined in {item.filepath}, not in {link}")

    # The search matches only the beginnings of words, so a heading has the bare name.
    module = name.rpartition(".")[0]
    heading = f"### `{item.name}`" + (f" in `torchfs.{module}`" if module else "")
    sections = [section(heading, f"torchfs.{name}", item)]
    for member in item.all_members.values():
        if not member.name.startswith("_") and member.docstring:
            sections.append(section(f"#### `{member.name}`", f"{item.name}.{member.name}", member))
    return "\n".join(sections)


def main() -> None:
    package = griffe.load("torchfs", search_paths=["torchfs-py/src"], allow_inspection=False)
    print(ENTRY.sub(lambda entry: reference(package, entry[1], entry[2]), PAGE.read_text(encoding="utf-8")))


if __name__ == "__main__":
    main()
