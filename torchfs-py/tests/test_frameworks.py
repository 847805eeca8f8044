"""Real frameworks on a real mount: the same samples as on a local disk, and hits with a quarter of the data in the cache."""

import os
import sys
from dataclasses import replace
from functools import partial

import pytest
from programs import run_code, run_jobs, run_ranks
from trainings import EPOCHS, PacedNumbers, Run, Setting, make_numbers

import torchfs

COUNTS = {"train": 64, "valid": 8}
SETTINGS = [
    Setting("pytorch", 1, 0, "random", validate_every=5),
    Setting("pytorch", 1, 2, "weighted batches", "wrapper"),
    Setting("pytorch", 2, 2, "distributed", options="persistent"),
    Setting("pytorch", 2, 0, "seeded batches"),
    Setting("accelerate", 1, 2, "weighted"),
    Setting("accelerate", 1, 0, "distributed batches", "wrapper"),
    Setting("accelerate", 2, 0, "random", "wrapper"),
    Setting("accelerate", 2, 0, "random batches", "wrapper", "seedable"),
    Setting("accelerate", 2, 2, "random", options="split persistent", validate_every=14),
    Setting("accelerate", 2, 0, "distributed", options="stateful"),
    Setting("lightning", 1, 0, "random", options="half", validate_every=5),
    Setting("lightning", 2, 2, "weighted", options="stateful"),
    Setting("lightning", 2, 0, "distributed", "wrapper"),
    Setting("lightning", 2, 0, "random", "wrapper", "stateful"),
    Setting("lightning", 2, 0, "distributed batches", "wrapper", "unsharded"),
    Setting("lightning", 2, 0, "random batches", "wrapper", "own"),
    Setting("pytorch_lightning", 1, 2, "seeded", options="persistent"),
    Setting("pytorch_lightning", 2, 0, "random", validate_every=5),
    Setting("trainer", 1, 0, "random", validate_every=5),
    Setting("trainer", 1, 2, "distributed", options="persistent"),
    Setting("trainer", 2, 2, "random"),
    Setting("trainer", 2, 0, "random", "wrapper"),
    Setting("trainer", 2, 0, "weighted"),
]


@pytest.fixture(scope="module")
def local(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("local") / "numbers"
    make_numbers(folder, COUNTS)
    cluster.put(folder)
    return folder


@pytest.fixture(scope="module")
def point(cluster, local):
    with cluster.mount() as mounted:
        yield mounted


def seen(setting, folder, work, resume):
    run = Run(setting, folder, work, resume)
    return (run.steps, run.validated, run.last_random), run.orders


@pytest.mark.parametrize("setting", SETTINGS, ids=str)
def test_every_rank_sees_what_it_sees_without_torchfs(setting, local, point, tmp_path):
    for resume in (False, True):
        jobs = []
        for each, folder in ((replace(setting, how="plain"), local), (setting, f"{point}/numbers")):
            (tmp_path / each.how).mkdir(exist_ok=True)
            jobs.append((partial(seen, each, folder, tmp_path / each.how, resume), setting.ranks))
        for (expected, _), (found, orders) in zip(*run_jobs(jobs)):
            assert found == expected
            steps = found[0]
            if not resume:
                steps_per_epoch, samples_per_step = len(steps) // EPOCHS, len(steps[0][0])
            remaining = len(steps) - steps_per_epoch * (EPOCHS - 1 - resume)
            assert 0 < remaining <= steps_per_epoch - resume

            # Each rank has announced what it reads of this epoch, and nothing else.
            order = next(each for each in orders if "train" in each["name"])
            most = remaining
            if "lightning" in setting.framework:
                # It stops a loader that has no state before its end. Workers read on, and only the callback knows when.
                knows = setting.how == "line" or "stateful" in setting.options
                most = remaining + 2 * setting.workers if knows else steps_per_epoch
            assert remaining <= order["entries"] / samples_per_step <= most
            if setting.how == "line" and (setting.framework != "pytorch" or setting.sampler == "distributed"):
                assert order["epoch"] == resume


def test_lightning_cannot_treat_a_wrapped_batch_sampler_alike_and_is_stopped(point, tmp_path):
    with pytest.raises(AssertionError, match="Lightning would make other batches"):
        run_ranks(partial(seen, Setting("lightning", 2, 0, "random batches", "wrapper"), f"{point}/numbers", tmp_path, False), 2)


QUARTER = {"train": 400, "valid": 16}
FILE_BYTES = 4096


@pytest.fixture(scope="module")
def quarter(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("local") / "quarter"
    for job in "ab":
        make_numbers(folder / job, QUARTER, FILE_BYTES)
    cluster.put(folder)


def train(setting, folder, work):
    if "launcher" in setting.options:
        # Lightning starts the program again for the second rank.
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        code = f"from trainings import *\nrun = Run({setting!r}, {folder!r}, {str(work)!r}, dataset=PacedNumbers)"
        run = run_code(code, work)["run"]
    else:
        run = Run(setting, folder, work, dataset=PacedNumbers)
    return sum(len(labels) for labels, _ in run.steps + run.validated)


@pytest.mark.parametrize("settings", [
    [Setting("pytorch", 1, 0, "random", validate_every=18, batch=8)],
    [Setting("accelerate", 2, 0, "random", validate_every=10, batch=8)],
    [Setting("lightning", 2, 0, "random", options="launcher", validate_every=10, batch=8)],
    [Setting("lightning", 1, 2, "seeded", options="half persistent", batch=8)],
    [Setting("trainer", 1, 2, "random", validate_every=18, batch=8)],
    [Setting("pytorch", 1, 2, "distributed", batch=8), Setting("trainer", 1, 0, "random", batch=8)],
], ids=lambda settings: " and ".join(map(str, settings)))
def test_files_are_in_the_cache_when_it_holds_a_quarter(settings, cluster, quarter, tmp_path):
    with cluster.mount("--cache-size", len(settings) * sum(QUARTER.values()) * FILE_BYTES // 4) as point:
        jobs = []
        for job, setting in zip("ab", settings):
            (tmp_path / job).mkdir()
            processes = 1 if "launcher" in setting.options else setting.ranks
            jobs.append((partial(train, setting, f"{point}/quarter/{job}", tmp_path / job), processes))
        read = sum(map(sum, run_jobs(jobs)))
        epochs = torchfs.stats(point)["epochs"]
    opens, hits = (sum(each[key] for each in epochs) for key in ("opens", "hits"))
    rows = [[each[key] for key in ("name", "epoch", "entries", "opens", "hits", "late", "misses")] for each in epochs]
    print(f"{hits} hits of {opens}: {hits / opens:.2%}", *rows, sep="\n")
    # The first batch that a process reads of an epoch races with the start of prefetching. The later ones wait for it.
    racing = sum(EPOCHS * setting.ranks * max(setting.workers, 1) * setting.batch for setting in settings)
    assert opens >= read and hits >= 0.98 * (opens - racing)
