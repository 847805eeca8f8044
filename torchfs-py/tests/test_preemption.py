"""A job of two ranks gets SIGTERM or SIGKILL at random moments, and is started again each time.

It must have the samples and weights of an uninterrupted run, and repeat no step that it has reported as saved.
TORCHFS_PREEMPTION_SEEDS=N tries more seeds. A seed fixes the signals and their delays, but not what they interrupt.
"""

import os
import random
import signal
import time
from functools import partial

import fsspec
import pytest
from preempted_jobs import SAVE_STEPS, Journal, run_job, wait_until, with_dcp, with_lightning, with_trainer
from test_trainer_urls import names
from urls import new_directory

SEEDS = range(int(os.environ.get("TORCHFS_PREEMPTION_SEEDS", "1")))
DELAY_SECONDS_MAX = 0.3
LIGHTNING_GRACE_SECONDS = 0.5
# The program, whether it saves by URL, and its options.
JOBS = {
    "trainer-url": (with_trainer, True, {}),
    "trainer-url-background": (with_trainer, True, {"background": True}),
    "trainer-mount": (with_trainer, False, {}),
    "lightning-url": (with_lightning, True, {}),
    "lightning-mount": (with_lightning, False, {}),
    "dcp-url": (with_dcp, True, {}),
    "dcp-mount": (with_dcp, False, {}),
}


@pytest.fixture(scope="module")
def point(cluster, agent):
    with cluster.mount() as mounted:
        yield mounted


def preempt(train, journal, number, choices, pids):
    # Most losses need an earlier save.
    if choices.random() < 0.8:
        wait_until(journal.saves)
    time.sleep(choices.uniform(0, DELAY_SECONDS_MAX))
    for pid in choices.sample(pids, len(pids)):
        # With its workers, as torchrun does.
        os.killpg(pid, number)
    if train is with_lightning and number == signal.SIGTERM:
        # Its handler starts a collective, in which the ranks can hang until the end of the grace period.
        time.sleep(LIGHTNING_GRACE_SECONDS)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("job", JOBS)
def test_a_preempted_job_loses_no_saved_step_and_resumes_exactly(point, tmp_path, job, seed):
    fs, choices = fsspec.filesystem("torchfs"), random.Random(f"{job} {seed}")
    train, is_url, options = JOBS[job]
    directory, limit = new_directory(fs), choices.choice([1, 1, 2, 3])
    program = partial(train, place=("torchfs://" if is_url else point) + directory, save_total_limit=limit, **options)
    disks = choices.choice(["", "-{}"])
    # Each signal, and whether the trainer saves at SIGTERM.
    preemptions = [(signal.SIGKILL, False), (signal.SIGTERM, False), (signal.SIGTERM, True)][: 3 if train is with_trainer else 2]
    choices.shuffle(preemptions)

    journals, saved = [], 0
    for start, (number, saves_at_signal) in enumerate(preemptions):
        # A job begins on an empty disk, or on what the previous one has left.
        disk = f"{tmp_path}/disk-{start // 2}{disks}"
        journals.append(journal := Journal(tmp_path / f"start-{start}"))
        workers = choices.choice([0, 1, 2]) if saves_at_signal else 0
        endless = partial(program, end=10**6, disk=disk, enable_jit_checkpoint=saves_at_signal, dataloader_num_workers=workers)
        codes = run_job(endless, journal, partial(preempt, train, journal, number, choices))
        steps, saves = journal.steps(), journal.saves()
        print(f"{number.name}: steps {min(steps)} to {max(steps)}, saves {saves}, codes {codes}: {names(fs, directory)}")
        assert min(steps) > saved
        if saves_at_signal:
            assert codes == [0, 0]
            saves.append(max(steps))
        elif number == signal.SIGKILL and options.get("background"):
            # Its upload may have been running.
            saves = saves[:-1]
        saved = max([min(steps) - 1, *saves])
        if job == "trainer-mount":
            # A real start takes longer. The trainer's rotation distrusts times within a second.
            time.sleep(1)

    end = (max(max(each.steps(rank)) for each in journals for rank in range(2)) // SAVE_STEPS + 1) * SAVE_STEPS
    journals.append(rest := Journal(tmp_path / "rest"))
    assert run_job(partial(program, end=end, disk=disk), rest) == [0, 0]
    assert min(rest.steps()) > saved and max(rest.steps()) == end
    if train is with_trainer and is_url:
        stored = names(fs, directory)
        assert f"checkpoint-{end}" in stored and len(stored) <= limit
        assert all(name.startswith("checkpoint-") for name in stored)
        assert not list(tmp_path.glob(f"{os.path.basename(disk).format('*')}/_*"))

    whole = Journal(tmp_path / "whole")
    (tmp_path / "local").mkdir()
    assert run_job(partial(train, place=str(tmp_path / "local"), end=end, disk=None, save_strategy="no"), whole) == [0, 0]
    for journal in journals:
        for rank in range(2):
            assert journal.steps(rank).items() <= whole.steps(rank).items()
