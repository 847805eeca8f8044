"""The documented names of the release exist, and accept the calls that they accepted."""

import functools
import importlib
import inspect
import json
import re
from pathlib import Path

import pytest
from urls import run_python

LIST = Path(__file__).parents[2] / "tests/compatibility/ced2baa1/python.jsonl"
NAMES = [json.loads(line) for line in LIST.read_text().splitlines()]


@pytest.mark.parametrize(("module", "name", "parameters"), NAMES, ids=[f"{module}.{name}" for module, name, _ in NAMES])
def test_name_works(module, name, parameters):
    value = functools.reduce(getattr, name.split("."), importlib.import_module(module))
    if parameters is None:
        return
    signature = inspect.signature(value)
    positional = [name for name, kind, _ in parameters if kind == "POSITIONAL_OR_KEYWORD"]
    keywords = {name: name for name, kind, _ in parameters if kind == "KEYWORD_ONLY"}
    # Further arguments are still accepted.
    variadic = {kind for _, kind, _ in parameters if kind.startswith("VAR_")}
    assert variadic <= {parameter.kind.name for parameter in signature.parameters.values()}
    # Each argument reaches the parameter of its name, by position and by keyword.
    everything = {**{name: name for name in positional}, **keywords}
    assert signature.bind(*positional, **keywords).arguments == everything
    assert signature.bind(**everything).arguments == everything
    # No further argument is required, and the others have the same default.
    signature.bind(**{name: name for name, _, default in parameters if default is None and name in everything})
    defaults = {name: default for name, _, default in parameters if default is not None}
    assert {name: re.sub(r" at 0x\w+", "", repr(signature.parameters[name].default)) for name in defaults} == defaults


def test_attributes_of_instances(mount, train):
    from torchfs import ScheduledSampler, file_dataset

    dataset = file_dataset(train, len)
    assert (dataset.root, dataset.transform, len(dataset.paths)) == (train, len, 60)
    sampler = ScheduledSampler(range(60), dataset, mount=mount)
    assert (sampler.sampler, sampler.mount.point) == (range(60), mount.point)


def test_importing_the_package_loads_no_library():
    libraries = '("torch.", "fsspec", "numpy", "torchfs._orders")'
    done = run_python(f"import sys, torchfs; print([name for name in sys.modules if name.startswith({libraries})])")
    assert (done.stdout, done.stderr) == ("[]\n", "")
