"""The moments of a preemption that test_preemption.py hits only by chance, and transfers that outlast a collective."""

import os
import signal
import subprocess
import threading
import time
import warnings
from datetime import timedelta
from functools import partial
from itertools import islice
from pathlib import Path

import fsspec
import lightning
import pytest
import torch
import transformers
from preempted_jobs import Journal, run_job, wait_until
from programs import run_ranks
from test_background_uploads import Events, before_each_upload, stored
from test_trainer_urls import names, trainer_for
from urls import new_directory, run_python

from torchfs._client.staged import StagedDirectory
from torchfs._client.staging_names import is_staging_name, staging_prefix
from torchfs.filesystem import TorchFileSystem
from torchfs.transformers import AnnounceCallback, CheckpointCallback


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture(scope="module")
def point(cluster, agent):
    with cluster.mount() as mounted:
        yield mounted


def kill(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)


def terminate_group():
    """From another process, as a scheduler does."""
    subprocess.run(["sh", "-c", f"trap '' TERM; kill -TERM -{os.getpid()}"], check=True)


@pytest.mark.parametrize(("background", "workers"), [(False, 0), (True, 0), (False, 1)])
def test_no_rank_ends_at_sigterm_before_the_running_upload_is_published(fs, tmp_path, background, workers):
    """The death of a worker raises an error in the training loop."""
    url = f"torchfs://{new_directory(fs)}"

    def program(_):
        def terminate(**_):
            pids[int(os.environ["RANK"])].write_text(str(os.getpid()))
            if workers:
                wait_until(lambda: checkpoints._upload._thread)
                terminate_group()
            else:
                os.kill(os.getpid(), signal.SIGTERM)
            if os.environ["RANK"] == "0":
                # Rank 1 has one small file. A zombie has no executable.
                wait_until(lambda: pids[1].exists() and pids[1].read_text())
                time.sleep(1)
                assert os.path.exists(f"/proc/{pids[1].read_text()}/exe")

        warnings.filterwarnings("ignore", "torchfs: the program ends")
        before_each_upload(terminate)
        checkpoints = CheckpointCallback(url, background=background)
        # In the background, only a thread is left to end the process.
        stuck = Events(on_save=lambda _: threading.Event().wait())
        disk = tmp_path / os.environ["RANK"]
        trainer_for(str(disk), [checkpoints, stuck], dataloader_num_workers=workers).train()

    pids = [tmp_path / f"pid-{rank}" for rank in range(2)]
    codes = run_job(program, Journal(tmp_path / "journal"))
    assert stored(fs, url) == ["checkpoint-2"] and all(codes)


def test_sigterm_has_its_former_handler_after_an_upload(fs, tmp_path):
    def program():
        for handler in (signal.SIG_DFL, print):
            signal.signal(signal.SIGTERM, handler)
            trainer_for(str(tmp_path), [CheckpointCallback(f"torchfs://{new_directory(fs)}")], max_steps=2).train()
            assert signal.getsignal(signal.SIGTERM) == handler

    run_ranks(program)


def test_transfers_may_outlast_the_timeout_of_a_collective(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"

    def shorten_timeout(_):
        # The ranks of a busy machine get here at different times.
        torch.distributed.barrier()
        torch.distributed.distributed_c10d._set_pg_timeout(timeout)

    def slow(transfer, *args, **options):
        if os.environ["RANK"] == "0":
            time.sleep(1.5 * timeout.seconds)
        transfer(*args, **options)

    def program():
        checkpoints = CheckpointCallback(url)
        trainer = trainer_for(str(tmp_path), [Events(on_save=shorten_timeout), checkpoints], max_steps=2)
        put, get = TorchFileSystem.put, TorchFileSystem.get
        TorchFileSystem.put = lambda *args, **options: slow(put, *args, **options)
        TorchFileSystem.get = lambda *args, **options: slow(get, *args, **options)
        trainer.train()
        return checkpoints.download(trainer.args)

    timeout = timedelta(seconds=3)
    assert run_ranks(program, 2) == [str(tmp_path / "checkpoint-2")] * 2


def test_all_ranks_raise_the_error_of_a_download(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}"
    fs.pipe(f"{url}/checkpoint-2/model.safetensors", b"")

    def program():
        with pytest.raises(FileNotFoundError, match="trainer_state.json"):
            CheckpointCallback(url).download(trainer_for(str(tmp_path), []).args)

    run_ranks(program, 2)


def test_a_checkpoint_on_a_mount_replaces_the_last_one_only_with_the_files_of_all_ranks(fs, point, tmp_path):
    run = point + new_directory(fs)

    def program(_):
        def save_or_die(value, path, **options):
            if str(path).endswith("checkpoint-4/rng_state_1.pth"):
                Path(path).write_bytes(b"PK")
                wait_until(Path(run, "checkpoint-4/rng_state_0.pth").exists)
                time.sleep(0.5)
                for pid in pids:
                    os.kill(pid, signal.SIGKILL)
            save(value, path, **options)

        save, torch.save, pids = torch.save, save_or_die, [None, None]
        trainer = trainer_for(run, [], save_total_limit=1)
        torch.distributed.all_gather_object(pids, os.getpid())
        trainer.train()

    def resume():
        trainer = trainer_for(run, [])
        trainer.train(resume_from_checkpoint=True)
        return trainer.model.steps

    assert run_job(program, Journal(tmp_path / "journal")) == [-signal.SIGKILL] * 2
    assert transformers.trainer_utils.get_last_checkpoint(run) == f"{run}/checkpoint-2"
    assert run_ranks(resume, 2) == [4, 4]
    assert not list(Path(run).rglob(".torchfs-*"))


def test_an_earlier_import_of_the_search_skips_an_unfinished_checkpoint_too(fs, point, tmp_path):
    run = point + new_directory(fs)
    for top in (run, tmp_path):
        for step, state in ((9, "{}"), (10, "{}"), (11, '{"global_')):
            Path(top, f"checkpoint-{step}").mkdir()
            Path(top, f"checkpoint-{step}/trainer_state.json").write_text(state)
    program = """if True:
        from transformers.trainer_utils import get_last_checkpoint
        import sys, torchfs
        print(*map(get_last_checkpoint, sys.argv[1:]))
    """
    assert run_python(program, run, tmp_path).stdout.split() == [f"{run}/checkpoint-10", f"{tmp_path}/checkpoint-11"]


def test_the_search_skips_only_what_a_killed_trainer_has_left(fs, point):
    run = point + new_directory(fs)
    find = partial(transformers.trainer_utils.get_last_checkpoint, run)

    def program():
        trainer = trainer_for(run, [])
        trainer._save_optimizer_and_scheduler = lambda _: 1 / 0
        with pytest.raises(ZeroDivisionError):
            trainer.train()

    # As `Accelerator.save_state` writes it.
    Path(run, "checkpoint-1").mkdir()
    Path(run, "checkpoint-1/model.safetensors").touch()
    run_ranks(program)
    Path(run, "checkpoint-3").mkdir()
    assert Path(run, "checkpoint-2").exists() and find() == f"{run}/checkpoint-1"
    # The save at SIGTERM begins with this file.
    Path(run, "checkpoint-3/checkpoint-is-incomplete.txt").touch()
    assert find() == f"{run}/checkpoint-1"
    Path(run, "checkpoint-3/checkpoint-is-incomplete.txt").unlink()
    # As release 0.7 has left a killed save.
    Path(run, "checkpoint-1/trainer_state.json").write_text("{}")
    Path(run, "checkpoint-3/model.safetensors").touch()
    assert find() == f"{run}/checkpoint-1"


def test_a_rank_may_begin_a_second_save_of_a_step_while_rank_0_waits_for_the_first(fs, point):
    run = point + new_directory(fs)

    def program():
        def save_late(directory):
            time.sleep(0.5 * trainer.is_world_process_zero())
            save(directory)

        trainer = trainer_for(run, [], max_steps=1, save_strategy="no")
        trainer.train()
        save, trainer._save_rng_state, trainer.args.ddp_timeout = trainer._save_rng_state, save_late, 30
        for _ in range(2):
            trainer._save_checkpoint(trainer.model, None)

    run_ranks(program, 2)


def request_save(_):
    signal.getsignal(signal.SIGTERM).__self__.is_checkpoint_requested = True


def test_the_save_at_sigterm_does_not_overwrite_the_checkpoint_of_its_step(fs, point):
    run = point + new_directory(fs)

    def program(event, resume):
        def record(directory):
            saves.append(os.path.basename(directory))
            save(directory)

        trainer = trainer_for(run, [Events(**{event: request_save})], enable_jit_checkpoint=True, save_total_limit=1)
        saves, save, trainer._save_rng_state = [], trainer._save_rng_state, record
        trainer.train(resume_from_checkpoint=resume)
        return saves

    assert run_ranks(partial(program, "on_save", None), 2) == [["checkpoint-2"]] * 2
    assert run_ranks(partial(program, "on_train_begin", True), 2) == [[]] * 2


def test_the_save_at_sigterm_stays_beside_the_best_checkpoint(fs, point):
    run = point + new_directory(fs)

    def program():
        warnings.filterwarnings("ignore", "torchfs: .*not announced")
        best = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 2}
        callbacks = [AnnounceCallback(), Events(on_save=request_save)]
        trainer = trainer_for(run, callbacks, enable_jit_checkpoint=True, save_total_limit=1, **best)
        trainer.train()
        return trainer.args.save_total_limit

    assert run_ranks(program) == [1]
    assert sorted(os.listdir(run)) == ["checkpoint-2", "checkpoint-3"]


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_worker_ends_only_at_the_sigterm_of_its_parent(fs, tmp_path, method):
    def use_worker(_):
        batches = iter(torch.utils.data.DataLoader(range(9), batch_size=None, num_workers=1, multiprocessing_context=method))
        # The worker is still starting.
        terminate_group()
        assert list(islice(batches, 8)) == list(range(8))
        [worker] = batches._workers
        worker.terminate()
        worker.join(60)
        assert worker.exitcode == 0

    def program():
        callbacks = [CheckpointCallback(f"torchfs://{new_directory(fs)}"), Events(on_step_begin=use_worker)]
        trainer_for(str(tmp_path), callbacks, enable_jit_checkpoint=True, max_steps=1).train()

    run_ranks(program)


def test_lightning_finds_no_killed_save_and_the_next_one_removes_it(fs, point, tmp_path):
    run = point + new_directory(fs)
    save = partial(lightning.fabric.plugins.TorchCheckpointIO().save_checkpoint, {}, f"{run}/hpc_ckpt_2.ckpt")

    def program(_):
        if os.environ["RANK"] == "0":
            os.replace = kill
            save()
        kill()

    run_job(program, Journal(tmp_path / "journal"))
    [left] = os.listdir(run)
    assert is_staging_name(left) and "ckpt" not in left
    # As release 0.7 has left it.
    Path(run, f".torchfs-upload-hpc_ckpt_2.ckpt-{0:016}").write_text("x")
    save()
    assert os.listdir(run) == ["hpc_ckpt_2.ckpt"]


def test_the_death_of_a_worker_raises_only_after_a_save_of_lightning(fs, point):
    class KillsWorker:
        def __reduce__(self):
            signal.raise_signal(signal.SIGCHLD)
            return int, ()

    def program():
        # As the handler of PyTorch does.
        signal.signal(signal.SIGCHLD, lambda *_: 1 / 0)
        for path in (f"{point}{directory}/mount.ckpt", f"torchfs://{directory}/url.ckpt"):
            with pytest.raises(ZeroDivisionError):
                lightning.fabric.plugins.TorchCheckpointIO().save_checkpoint({"state": KillsWorker()}, path)

    directory = new_directory(fs)
    run_ranks(program)
    assert sorted(names(fs, directory)) == ["mount.ckpt", "url.ckpt"]


def test_a_save_fails_after_its_mount_has_ended(cluster, fs):
    """A mount within the job ends at its SIGTERM. The directory below it takes files."""

    def unmount(step):
        if step == 3:
            cluster.run("umount", "--lazy", point)

    def program():
        trainer = trainer_for(run, [Events(on_step_end=unmount)])
        with pytest.raises(OSError, match=f"the mount at {point} has ended"):
            trainer.train()
        with pytest.raises(OSError, match=f"the mount at {point} has ended"):
            lightning.fabric.plugins.TorchCheckpointIO().save_checkpoint({}, f"{run}/last.ckpt")

    with cluster.mount(tolerated="nothing is mounted") as point:
        run = point + new_directory(fs)
        run_ranks(program)


@pytest.mark.parametrize("name", ["hpc_ckpt_2.ckpt", "ü" * 100])
def test_the_library_names_a_staged_directory_as_this_package_does(fs, name):
    directory = new_directory(fs)
    staged = StagedDirectory.begin(fs._agent, f"{directory}/{name}")
    [staging] = names(fs, directory)
    staged.abort()
    assert staging.startswith(staging_prefix(name)) and name[:3] not in staging
