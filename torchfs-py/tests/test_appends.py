"""Logs by URL: frequent appends share commits, and later calls see their bytes."""

import json
import time

import fsspec
import pytest
from agents import private_agent
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.tensorboard import SummaryWriter
from urls import new_directory, run_python

LOG = "first second "


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


def append(fs, path, text):
    with fs.open(path, "a") as file:
        file.write(text)


@pytest.fixture
def log(fs):
    """A file whose second append is buffered."""
    path = f"{new_directory(fs)}/log"
    append(fs, path, "first ")
    append(fs, path, "second ")
    return path


def test_tensorboard_needs_few_commits_and_its_close_stores_all(fs, agent, nodes, tmp_path):
    def commits():
        return agent.stats()["requests"]["metadata_writes"]["requests"]

    top = new_directory(fs)
    before, began = commits(), time.monotonic()
    with SummaryWriter(f"torchfs://{top}") as writer:
        for step in range(500):
            writer.add_scalar("loss", step / 2, step)
    # The agent stores gathered bytes every second.
    seconds = time.monotonic() - began
    assert commits() - before < 15 + 2 * seconds
    nodes.run("get", "-r", top, tmp_path / "logs")
    scalars = EventAccumulator(str(tmp_path / "logs")).Reload().Scalars("loss")
    assert [(each.step, each.value) for each in scalars] == [(step, step / 2) for step in range(500)]
    [events] = json.loads(nodes.run("stat", "--json", *fs.ls(top, detail=False)))
    assert len(events["stripes"]) < 30 + seconds


@pytest.mark.parametrize("size", [
    lambda fs, path: fs.size(path),
    lambda fs, path: len(fs.cat_ranges([path], 0, None)[0]),
    lambda fs, path: fs.open(path).size,
    lambda fs, path: fs.du(path.removesuffix("/log")),
], ids=["stat", "read", "open", "list"])
def test_queries_see_buffered_bytes(size, fs, log):
    assert size(fs, log) == len(LOG)


def test_the_next_append_begins_after_buffered_bytes(fs, log):
    with fs.open(log, "ab") as file:
        assert file.tell() == len(LOG)


@pytest.mark.parametrize("change, expected", [
    (lambda fs, path: fs.mv(path, f"{path}.1"), {"log.1": LOG}),
    (lambda fs, path: fs.cp_file(path, f"{path}.1"), {"log": LOG, "log.1": LOG}),
    (lambda fs, path: fs.rm(path), {}),
    (lambda fs, path: fs.pipe(path, b"new"), {"log": "new"}),
    (lambda fs, path: append(fs, path, "x" * (2 << 20)), {"log": LOG + "x" * (2 << 20)}),
], ids=["rename", "copy", "remove", "replace", "large append"])
def test_changes_come_after_buffered_bytes(change, expected, fs, log):
    change(fs, log)
    fs.sync()
    assert {name.rpartition("/")[2]: fs.read_text(name) for name in fs.find(log.removesuffix("/log"))} == expected


@pytest.mark.parametrize("store", [lambda fs, path: fs.sync(), lambda fs, path: fs.touch(f"{path}.done")], ids=["sync", "marker"])
def test_other_clients_see_the_log_after(store, fs, log, nodes):
    store(fs, log)
    assert nodes.run("cat", log) == LOG


def test_buffered_bytes_are_stored_without_a_further_call(log, nodes):
    deadline = time.monotonic() + 60
    while nodes.run("cat", log) != LOG:
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.parametrize("end", ["pass", "import os; os._exit(0)"], ids=["program", "agent"])
def test_buffered_bytes_are_stored_at_the_end_of_the(end, fs, nodes):
    path = f"{new_directory(fs)}/log"
    program = "import fsspec, sys\nfor text in 'first ', 'second ':\n with fsspec.open(sys.argv[1], 'a') as log: log.write(text)"
    with private_agent(nodes):
        assert run_python(f"{program}\n{end}", f"torchfs://{path}").returncode == 0
        assert end != "pass" or nodes.run("cat", path) == LOG
    assert nodes.run("cat", path) == LOG
