"""`CheckpointCallback(background=True)`: training continues during an upload, and the URL has only whole checkpoints."""

import errno
import os
import threading
import time
import warnings

import fsspec
import pytest
import safetensors.torch
import torch
from agents import private_agent
from programs import run_ranks
from test_trainer_urls import names, trainer_for
from transformers import TrainerCallback
from urls import new_directory, run_python

import torchfs
from torchfs.filesystem import TorchFileSystem
from torchfs.transformers import CheckpointCallback

DEADLINE_SECONDS = 60
FILES = {".sequence", "model.safetensors", "optimizer.pt", "scheduler.pt", "trainer_state.json", "training_args.bin"}


class Events(TrainerCallback):
    """Calls the function of each keyword, such as `on_save`, with the step."""

    def __init__(self, **functions):
        for event, function in functions.items():
            setattr(self, event, lambda args, state, control, function=function, **_: function(state.global_step) and None)


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def url(fs):
    return f"torchfs://{new_directory(fs)}"


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def before_each_upload(function):
    """For use inside of `run_ranks`. `function` gets the keywords of `put`."""
    put = TorchFileSystem.put

    def delayed(*args, **options):
        function(**options)
        put(*args, **options)

    TorchFileSystem.put = delayed


def hold_uploads(until):
    before_each_upload(lambda **_: wait_until(until))


def background_trainer(url, output_dir, *, before=(), after=(), **options):
    # Whether a save waits depends on the speed of the machine.
    warnings.filterwarnings("ignore", "torchfs: training waits")
    return trainer_for(str(output_dir), [*before, CheckpointCallback(url, background=True), *after], **options)


def stored(fs, url):
    return [name for name in names(fs, url) if not name.startswith(".")]


def test_training_continues_and_the_rotation_removes_no_file_of_an_upload(fs, url, tmp_path):
    def program():
        weights, seen, released = {}, {}, threading.Event()

        def after_local_save(step):
            weights[step], seen[step] = trainer.model.weight.item(), stored(fs, url)
            if step == 4:
                assert not (tmp_path / "checkpoint-2").exists()
                released.set()

        def after_callback(step):
            if step == 4:
                assert safetensors.torch.load(fs.cat(f"{url}/checkpoint-2/model.safetensors"))["weight"].item() == weights[2]

        # The upload of step 4 begins after the release, so it needs a condition of its own.
        hold_uploads(lambda: released.is_set() and (not stored(fs, url) or 6 in seen))
        events = {"before": [Events(on_save=after_local_save)], "after": [Events(on_save=after_callback)]}
        trainer = background_trainer(url, tmp_path, save_total_limit=1, **events)
        trainer.train()
        return seen

    assert run_ranks(program) == [{2: [], 4: [], 6: ["checkpoint-2"]}]
    assert names(fs, url) == os.listdir(tmp_path) == ["checkpoint-6"]
    assert set(names(fs, f"{url}/checkpoint-6")) == {*FILES, "rng_state.pth"}


@pytest.fixture
def become_machine(agent, nodes):
    """A function that gives a rank an agent of its own, and returns the rank."""
    environments = [dict(os.environ)]

    def become():
        rank = int(os.environ["RANK"])
        os.environ.update(environments[rank], LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
        return rank

    with private_agent(nodes):
        environments.append(dict(os.environ))
        yield become
        # This process answers for the changes that its children have queued there.
        torchfs.sync()


@pytest.mark.parametrize(("late_rank", "policy"), [(0, []), (1, ["--write-back"])])
def test_the_last_machine_publishes_without_a_further_step(fs, url, nodes, tmp_path, become_machine, late_rank, policy):
    if policy:
        nodes.run("policy", "set", url.removeprefix("torchfs://"), *policy)

    def program():
        rank, released, threads = become_machine(), threading.Event(), []

        def hold(**_):
            threads.append(threading.current_thread())
            assert rank != late_rank or released.wait(DEADLINE_SECONDS)

        def after_save(step):
            if step == 2:
                wait_until(lambda: threads and (rank == late_rank or not threads[0].is_alive()))
                torch.distributed.barrier()
                assert stored(fs, url) == []
                torch.distributed.barrier()
                released.set()
                wait_until(lambda: stored(fs, url))

        before_each_upload(hold)
        background_trainer(url, tmp_path / str(rank), after=[Events(on_save=after_save)], max_steps=4).train()

    run_ranks(program, 2)
    assert names(fs, url) == ["checkpoint-2", "checkpoint-4"]
    assert set(names(fs, f"{url}/checkpoint-2")) == {*FILES, "rng_state_0.pth", "rng_state_1.pth"}


def test_a_failure_stops_all_ranks_at_the_next_step_and_cancels_their_uploads(fs, url, tmp_path):
    def program():
        rank, threads, cancelled = int(os.environ["RANK"]), [], []

        def fail_second(callback):
            threads.append(threading.current_thread())
            if len(threads) == 2 and rank == 1:
                raise OSError(errno.EDQUOT, "quota exceeded")
            if len(threads) == 2:
                # An endless upload.
                with pytest.raises(OSError) as raised:
                    wait_until(lambda: callback.relative_update(0))
                cancelled.append(raised.value.errno == errno.ECANCELED)
                raise raised.value

        def after_save(step):
            if step == 4 and rank == 1:
                wait_until(lambda: len(threads) == 2 and not threads[1].is_alive())

        before_each_upload(fail_second)
        trainer = background_trainer(url, tmp_path / str(rank), after=[Events(on_save=after_save)], save_total_limit=1)
        with pytest.raises(OSError, match="upload of checkpoint-4 has failed on rank 1: quota exceeded") as raised:
            trainer.train()
        assert rank == 1 or cancelled == [True]
        return raised.value.errno, trainer.state.global_step

    assert run_ranks(program, 2) == [(errno.EDQUOT, 5)] * 2
    assert names(fs, url) == ["checkpoint-2"]
    assert not list(tmp_path.glob("*/_*"))


def test_the_end_of_training_reports_any_error_of_the_last_upload(fs, url, tmp_path):
    fs.pipe(f"{url}/checkpoint-1/.sequence", b"x")

    def program():
        with pytest.raises(OSError, match="checkpoint-2 has failed .*ValueError.*must have a whole number"):
            background_trainer(url, tmp_path, max_steps=2).train()

    run_ranks(program)
    assert names(fs, url) == ["checkpoint-1"]


def test_the_best_checkpoint_stays_and_the_last_one_outlasts_its_local_removal(fs, url, tmp_path):
    # The loss falls, so the first checkpoint counts as the best.
    best = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True, "greater_is_better": True}

    def program():
        ended = []
        hold_uploads(lambda: ended or "checkpoint-4" not in stored(fs, url))
        background_trainer(url, tmp_path, before=[Events(on_train_end=ended.append)], save_total_limit=1, **best).train()

    run_ranks(program)
    assert os.listdir(tmp_path) == ["checkpoint-2"]
    assert names(fs, url) == ["checkpoint-2", "checkpoint-6"]


@pytest.mark.parametrize("is_running", [True, False])
def test_a_second_save_of_a_step_replaces_its_upload(fs, url, tmp_path, is_running):
    class SaveAndStop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save = control.should_training_stop = True

        def on_epoch_end(self, args, state, control, model, **_):
            wait_until(lambda: is_running or stored(fs, url))
            model.weight.data.fill_(7)

    def program():
        saves = []
        hold_uploads(lambda: len(saves) == 2 or not is_running)
        background_trainer(url, tmp_path, before=[SaveAndStop(), Events(on_save=saves.append)], save_strategy="epoch").train()
        return saves

    assert run_ranks(program) == [[1, 1]]
    assert names(fs, url) == ["checkpoint-1"]
    assert safetensors.torch.load(fs.cat(f"{url}/checkpoint-1/model.safetensors"))["weight"].item() == 7


def test_a_file_that_changes_during_its_upload_is_not_published(fs, url, tmp_path):
    def program():
        before_each_upload(lambda **_: (tmp_path / "checkpoint-2/optimizer.pt").write_bytes(b""))
        with pytest.raises(OSError, match="changed during the upload.*checkpoint-2/optimizer.pt"):
            background_trainer(url, tmp_path).train()

    run_ranks(program)
    assert names(fs, url) == []


def test_a_save_that_waits_for_the_previous_upload_warns_once(url, tmp_path):
    def program():
        trainer = trainer_for(str(tmp_path), [CheckpointCallback(url, background=True)], max_steps=8)
        hold_uploads(lambda: caught)
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", "torchfs:")
            trainer.train()
        return [str(each.message) for each in caught]

    [[message]] = run_ranks(program)
    assert "training waits for the upload of checkpoint-2" in message


def crash(step):
    if step == 3:
        raise ZeroDivisionError


def test_an_upload_outlasts_a_crash_of_the_loop(fs, url, tmp_path):
    def crashing():
        hold_uploads(lambda: not threading.main_thread().is_alive())
        trainer = background_trainer(url, tmp_path / "run", after=[Events(on_step_end=crash)])
        warnings.filterwarnings("always", "torchfs: the program")
        warnings.showwarning = lambda message, *_: (tmp_path / "warning").write_text(str(message))
        trainer.train()

    def program():
        # Unlike a rank of `run_ranks`, this process ends by itself.
        process = torch.multiprocessing.get_context("fork").Process(target=crashing)
        process.start()
        process.join(DEADLINE_SECONDS)
        return process.exitcode

    assert run_ranks(program) == [1]
    assert "ends after the upload of checkpoint-2" in (tmp_path / "warning").read_text()
    assert names(fs, url) == os.listdir(tmp_path / "run") == ["checkpoint-2"]


def test_an_upload_that_fails_after_the_last_step_fails_the_program(agent, tmp_path):
    program = """if True:
        import fsspec, pathlib, sys
        from torchfs._frameworks.background_upload import BackgroundUpload
        BackgroundUpload(fsspec.filesystem("torchfs"), pathlib.Path(sys.argv[1]), None, 0).start(["x"], None, uses_links=True)
    """
    done = run_python(program, tmp_path / "checkpoint-2")
    assert done.returncode == 1 and "upload of checkpoint-2 has failed" in done.stderr


@pytest.mark.parametrize("is_new", [False, True])
def test_a_download_after_a_crash_waits_for_the_upload(url, tmp_path, is_new):
    def program():
        released = threading.Event()
        hold_uploads(released.is_set)
        checkpoints = CheckpointCallback(url, background=True)
        trainer = trainer_for(str(tmp_path), [checkpoints, Events(on_step_end=crash)])
        with pytest.raises(ZeroDivisionError):
            trainer.train()
        threading.Timer(0.2, released.set).start()
        return (CheckpointCallback(url) if is_new else checkpoints).download(trainer.args)

    assert run_ranks(program) == [str(tmp_path / "checkpoint-2")]


def test_links_that_the_disk_keeps_cost_no_checkpoint(fs, url, tmp_path):
    def program():
        rmdir = os.rmdir

        def keep_links(path, **options):
            if "_torchfs-upload-" in str(path):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
            rmdir(path, **options)

        os.rmdir = keep_links
        background_trainer(url, tmp_path, save_total_limit=1).train()

    run_ranks(program)
    assert names(fs, url) == ["checkpoint-6"]


def test_a_disk_without_hard_links_is_refused_before_the_first_step(url, tmp_path):
    def refuse(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    def program():
        os.link = refuse
        trainer = background_trainer(url, tmp_path)
        with pytest.raises(OSError, match="background=True needs hard links in output_dir"):
            trainer.train()
        return trainer.model.steps

    assert run_ranks(program) == [0]
    assert os.listdir(tmp_path) == []
