"""The subpackages import only what their docstrings allow, and the public names are those of public.txt."""

import ast
import importlib
import re
from graphlib import TopologicalSorter
from pathlib import Path

import torchfs

SOURCES = Path(__file__).parents[1] / "src/torchfs"
# Module names lack `torchfs.` here.
FILES = {
    ".".join(path.relative_to(SOURCES).with_suffix("").parts): path
    for path in SOURCES.rglob("*.py")
    if path.name != "__init__.py"
}
SUBPACKAGES = {path.parent.name: path for path in SOURCES.glob("*/__init__.py")}


def imports_of(path):
    """The modules of the package that a file imports, also in functions. The package itself is `__init__`."""
    for node in ast.walk(ast.parse(path.read_text())):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            inside = [f"{node.module}.{alias.name}" for alias in node.names]
            names = [name if name.removeprefix("torchfs.") in FILES else node.module for name in inside]
        yield from (name.partition(".")[2] or "__init__" for name in names if name.partition(".")[0] == "torchfs")


def declared(subpackage, label):
    (line,) = re.findall(rf"^{label}: (.*)", SUBPACKAGES[subpackage].read_text(), re.MULTILINE)
    return re.findall(r"`(\w+)`", line)


def test_imports_follow_the_docstrings_of_the_subpackages():
    allowed = {name: declared(name, "It may import") for name in SUBPACKAGES}
    TopologicalSorter(allowed).prepare()
    owners = {module: name for name in SUBPACKAGES for module in declared(name, "Its modules in `torchfs` itself")}
    owners |= {module: module.partition(".")[0] for module in FILES if "." in module}
    assert owners.keys() == FILES.keys()
    wrong = {
        f"{module} imports {imported}"
        for module, path in FILES.items()
        for imported in imports_of(path)
        if owners.get(imported) not in [owners[module], *allowed[owners[module]]]
    }
    assert not wrong
    assert not [name for name, path in SUBPACKAGES.items() if any(imports_of(path))]


def test_modules_form_no_cycle():
    graph = {module: set(imports_of(path)) for module, path in FILES.items()}
    TopologicalSorter(graph).prepare()


def test_the_public_names_are_the_listed_ones():
    modules = [torchfs, *(importlib.import_module(f"torchfs.{name}") for name in FILES if not name.startswith("_"))]
    found = {f"{module.__name__}.{name}" for module in modules for name in vars(module).get("__all__", ())}
    listed = {line for line in (SOURCES.parents[1] / "public.txt").read_text().splitlines() if not line.startswith("#")}
    # `__all__` leaves it out, so that `import *` does not import torchvision.
    assert {*found, "torchfs.ImageFolder"} == listed
