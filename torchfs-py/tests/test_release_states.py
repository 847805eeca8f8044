"""The states and pickles that releases have saved load, and give the same samples in the same order."""

import functools
import importlib
import json
import subprocess
from pathlib import Path

import pytest
from cluster import BINARY

COMPATIBILITY = Path(__file__).parents[2] / "tests/compatibility"
RELEASES = ("35e6f473",)

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(COMPATIBILITY / "scripts")
    kinds = importlib.import_module("dataset_kinds")
    recorder = importlib.import_module("python_states")

CASES = [
    pytest.param(release, case, id=" ".join([release, case["place"], case["kind"], *case["options"]]))
    for release in RELEASES
    for case in map(json.loads, (COMPATIBILITY / release / "states.jsonl").read_text().splitlines())
]
pytestmark = pytest.mark.skipif(not BINARY, reason="no real cluster: TORCHFS names no binary")
datasets = functools.cache(kinds.datasets)


@pytest.fixture(scope="module")
def directory(request, tmp_path_factory):
    """The files of a release, while its cluster runs."""
    directory = tmp_path_factory.mktemp(request.param)
    archive = COMPATIBILITY / request.param / "pickles.tar.gz"
    subprocess.run(["tar", "--warning=no-timestamp", "-xzf", archive, "-C", directory], check=True)
    with recorder.running(BINARY, directory):
        yield directory


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize(("directory", "case"), CASES, indirect=["directory"], scope="module")
def test_a_job_goes_on_as_in_its_release(directory, case):
    with open(directory / case["pickle"], "rb") as file:
        pickled = recorder.PortableUnpickler(file, directory).load()
    made = datasets(case["place"], directory)[case["kind"]]
    options = case["options"]

    saved_again = pickled["sampler"].state_dict()
    assert recorder.two_passes(pickled["sampler"]) == case["orders"]["2"]
    assert recorder.two_passes(recorder.resumed(made, options, saved_again, 2)) == case["orders"]["2"]

    for dataset in made, pickled["dataset"]:
        assert kinds.digest_of(dataset) == case["digest"]
        for ranks, order in case["orders"].items():
            assert recorder.two_passes(recorder.resumed(dataset, options, case["state"], int(ranks))) == order

    loader = recorder.index_loader(made, options)
    loader.load_state_dict(pickled["loader_state"])
    assert next(iter(loader)) == case["next_batch"]
