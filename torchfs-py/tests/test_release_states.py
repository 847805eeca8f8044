"""The states, pickles and read tables that releases have saved load, and give the same samples in the same order."""

import functools
import importlib
import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import BINARY

import torchfs

COMPATIBILITY = Path(__file__).parents[2] / "tests/compatibility"
RELEASES = ("35e6f473", "78fa5d87", "ced2baa1")
# These also have packed loaders and a read table, and their pickled datasets load.
RELEASES_FROM_0_6 = RELEASES[1:]

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(COMPATIBILITY / "scripts")
    kinds = importlib.import_module("dataset_kinds")
    recorder = importlib.import_module("python_states")

pytestmark = pytest.mark.skipif(not BINARY, reason="no real cluster: TORCHFS names no binary")
datasets = functools.cache(kinds.datasets)


def cases(releases, name):
    return [
        pytest.param(release, case, id=" ".join([release, case["place"], case["kind"], *case["options"]]))
        for release in releases
        for case in map(json.loads, (COMPATIBILITY / release / name).read_text().splitlines())
    ]


@pytest.fixture(scope="module")
def switch_to(tmp_path_factory):
    """One cluster runs at a time. With a parametrized fixture, pytest would reorder the tests and restart it often."""
    with ExitStack() as stack:

        @functools.lru_cache(maxsize=1)
        def switch_to(release):
            stack.close()
            directory = tmp_path_factory.mktemp(release)
            archive = COMPATIBILITY / release / "pickles.tar.gz"
            subprocess.run(["tar", "--warning=no-timestamp", "-xzf", archive, "-C", directory], check=True)
            stack.enter_context(recorder.running(BINARY, directory))
            return directory

        yield switch_to


@pytest.fixture
def directory(switch_to, release):
    """The files of a release, while its cluster runs."""
    return switch_to(release)


class Placeholder:
    def __init__(self, *_):
        pass

    def __setstate__(self, state):
        pass


class StateUnpickler(recorder.PortableUnpickler):
    """Loads no object of the package. States have none."""

    def find_class(self, module, name):
        return Placeholder if module.startswith("torchfs.") else super().find_class(module, name)


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize(("release", "case"), cases(RELEASES, "states.jsonl"))
def test_a_job_goes_on_as_in_its_release(release, directory, case):
    has_objects = release in RELEASES_FROM_0_6
    with open(directory / case["pickle"], "rb") as file:
        pickled = (recorder.PortableUnpickler if has_objects else StateUnpickler)(file, directory).load()
    made = datasets(case["place"], directory)[case["kind"]]
    options = case["options"]

    if has_objects:
        saved_again = pickled["sampler"].state_dict()
        assert recorder.two_passes(pickled["sampler"]) == case["orders"]["2"]
        assert recorder.two_passes(recorder.resumed(made, options, saved_again, 2)) == case["orders"]["2"]

    for dataset in (made, pickled["dataset"]) if has_objects else (made,):
        assert kinds.digest_of(dataset) == case["digest"]
        for ranks, order in case["orders"].items():
            assert recorder.two_passes(recorder.resumed(dataset, options, case["state"], int(ranks))) == order

    loader = recorder.index_loader(made, options)
    loader.load_state_dict(pickled["loader_state"])
    assert next(iter(loader)) == case["next_batch"]


@pytest.mark.parametrize(("release", "case"), cases(RELEASES_FROM_0_6, "packed.jsonl"))
def test_a_packed_loader_resumes_at_its_next_token(directory, case):
    dataset = datasets(case["place"], directory)[case["kind"]]
    for rank, batches in enumerate(case["batches"]):
        loader = recorder.packed_loader(dataset, case["options"], rank)
        loader.load_state_dict(case["state"])
        assert recorder.as_lists(loader) == batches


@pytest.mark.parametrize("release", RELEASES_FROM_0_6)
def test_a_read_table_has_its_ranges_without_another_pass(directory):
    dataset = kinds.SliceReader()
    indices = range(len(dataset))
    saved = torchfs.read_many([recorder.READ_TABLE])
    with open(directory / "pickles/read-table", "rb") as file:
        pickled = recorder.PortableUnpickler(file, directory).load()

    # A table that is refused gives a warning, which fails the test.
    for table in torchfs.record_reads(dataset, recorder.READ_TABLE), pickled:
        assert table.rows(indices) == list(map(dataset.ranges, indices))
    assert torchfs.read_many([recorder.READ_TABLE]) == saved
