"""The public names of the release exist, and accept the calls that they accepted."""

import functools
import importlib
import inspect
import json
import re
import sys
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


# Pickles of 0.2 name some of its private modules. `future` is of d9b5c61.
UNLISTED = "_adapters _agent _connection _file_objects _handles _program _transfers _unwinding _urls future"
MODULES = sorted({module for module, _, _ in NAMES} - {"torchfs"} | {f"torchfs.{name}" for name in UNLISTED.split()})


@pytest.mark.parametrize("name", MODULES)
def test_an_earlier_name_gives_the_module_that_the_package_uses(name):
    module = importlib.import_module(name)
    assert module is sys.modules[module.__name__] is getattr(sys.modules["torchfs"], name.removeprefix("torchfs."))
    assert Path(module.__file__).parent.name != "_old_names"


FIRST_USES = """
import pickle, runpy, sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
import torchfs
assert not [name for name in sys.modules if name.startswith(("torch.", "fsspec", "numpy", "torchfs._orders"))]
assert torchfs.batches.read_many is torchfs.read_many
assert pickle.loads(b"ctorchfs._agent\\nAgent\\n.") is torchfs._client.agent.Agent
with mock.patch("torchfs.write_back.agent_for") as agent_for:
    torchfs.sync()
agent_for().sync.assert_called_once()
runpy.run_module("torchfs.tar_index", run_name="__main__", alter_sys=True)

def use(_):
    from torchfs.orders import NamedOrder
    return NamedOrder
assert set(ThreadPoolExecutor(8).map(use, range(8))) == {torchfs._orders.orders.NamedOrder}
"""


def test_earlier_names_work_at_their_first_use_and_cost_nothing_before():
    done = run_python(FIRST_USES)
    assert (done.returncode, done.stderr) == (0, "")
