"""The public names of the last release exist, and accept the calls that they accepted."""

import functools
import importlib
import inspect
import json
from pathlib import Path

import pytest

LISTED = Path(__file__).parents[2] / "tests/compatibility/d3f96c7/python.jsonl"
NAMES = [json.loads(line) for line in LISTED.read_text().splitlines()]


@pytest.mark.parametrize(("module", "name", "parameters"), NAMES, ids=[f"{module}.{name}" for module, name, _ in NAMES])
def test_name_works(module, name, parameters):
    value = functools.reduce(getattr, name.split("."), importlib.import_module(module))
    if parameters is None:
        return
    signature = inspect.signature(value)
    positional = [name for name, kind, _ in parameters if kind == "POSITIONAL_OR_KEYWORD"]
    keywords = {name: name for name, kind, _ in parameters if kind == "KEYWORD_ONLY"}
    # Each argument reaches the parameter of its name, by position and by keyword.
    everything = {**{name: name for name in positional}, **keywords}
    assert signature.bind(*positional, **keywords).arguments == everything
    assert signature.bind(**everything).arguments == everything
    # No further argument is required, and the others have the same default.
    signature.bind(**{name: name for name, _, default in parameters if default is None})
    defaults = {name: default for name, _, default in parameters if default is not None}
    assert {name: repr(signature.parameters[name].default) for name in defaults} == defaults


def test_attributes_of_instances(mount, train):
    from torchfs import ScheduledSampler, file_dataset

    dataset = file_dataset(train, len)
    assert (dataset.root, dataset.transform, len(dataset.paths)) == (train, len, 60)
    sampler = ScheduledSampler(range(60), dataset, mount=mount)
    assert (sampler.sampler, sampler.mount.point) == (range(60), mount.point)
