"""Files to read, and mounts to announce to: one that is only a folder, and a real one if there is a binary."""

import gc
import json
import multiprocessing
import os
from pathlib import Path

import pytest
from agents import private_agent
from cluster import BINARY, MOUNTS, Cluster

from torchfs import Mount, listing

# From Python 3.14 on, each worker of a loader would import PyTorch again. Tests of other start methods name them.
multiprocessing.set_start_method("fork", force=True)


class RecordedMount(Mount):
    """A plain folder that has what a mount has in `.torchfs`, and keeps every text that was written to it."""

    def __init__(self, point):
        super().__init__(point)
        self.texts = []
        self._indices = {}
        own = Path(self.point, ".torchfs")
        own.mkdir()
        (own / "version").write_text("fake\n")
        (own / "stats").write_text('{"opens": 7}')
        (own / "schedule").touch()

    def announce(self, header, lines):
        if "loop_time" in header:
            return
        super().announce(header, lines)
        self.texts.append(Path(self.point, ".torchfs", "schedule").read_text())

    @property
    def orders(self):
        """What was announced, one after the other: the header, and each file's index in the listing of its dataset's folder."""
        return [(json.loads(header), [self._index(*entry.split("/", 1)) for entry in entries])
                for header, *entries in map(str.splitlines, self.texts)]

    @property
    def epochs(self):
        """The orders that have entries. Their headers lack what names the reader."""
        return [({key: value for key, value in header.items() if key not in ("name", "until", "begins")}, entries)
                for header, entries in self.orders if entries]

    def _index(self, folder, path):
        if folder not in self._indices:
            self._indices[folder] = {path: index for index, path in enumerate(listing(Path(self.point, folder)))}
        return self._indices[folder][path]

    def final(self):
        """The order of each epoch that counts in the end: the last one announced for it."""
        return {header["epoch"]: entries for header, entries in self.epochs}


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return refuse_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return refuse_skip((yield))


def refuse_skip(report):
    """With TORCHFS_REQUIRE_ALL=1, a test or module fails instead of being skipped. Only a GPU may be missing."""
    if report.skipped and os.environ.get("TORCHFS_REQUIRE_ALL") == "1" and "no GPU" not in str(report.longrepr):
        # pytest reports an expected failure as a skip, and would not count it with this attribute.
        reason = vars(report).pop("wasxfail") if hasattr(report, "wasxfail") else report.longrepr[2]
        report.outcome, report.longrepr = "failed", f"TORCHFS_REQUIRE_ALL=1 allows no skip: {reason}"
    return report


@pytest.fixture(autouse=True, scope="module")
def frozen_libraries():
    """Otherwise each collection visits the objects of all libraries, and in a forked worker also copies their pages."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def mount(tmp_path):
    point = tmp_path / "mount"
    point.mkdir()
    return RecordedMount(point)


@pytest.fixture(scope="session")
def nodes(tmp_path_factory):
    if not BINARY:
        pytest.skip("no real cluster: TORCHFS names no binary")
    started = Cluster(tmp_path_factory.mktemp("cluster"))
    yield started
    started.stop()


@pytest.fixture(scope="session")
def cluster(request):
    if not BINARY or not MOUNTS:
        pytest.skip("no real mount: TORCHFS names no binary, or there is no /dev/fuse")
    return request.getfixturevalue("nodes")


@pytest.fixture(scope="session")
def agent(nodes):
    """The agent that URLs use from now on, also in child processes. Its cluster accepts writes."""
    nodes.run("put", __file__, "/ready", tries=60)
    nodes.run("rm", "/ready")
    with private_agent(nodes) as shared:
        yield shared


@pytest.fixture
def no_collection():
    """Collecting the files and loaders of earlier tests would send requests to the agent."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def train(mount):
    """A folder of 60 files in three classes, whose contents tell their paths."""
    return make_files(Path(mount.point, "train"), 60)


def make_files(folder, count):
    for number in range(count):
        path = Path(folder, f"class-{number % 3}", f"{number:04}.bin")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(path.relative_to(folder)))
    return str(folder)
