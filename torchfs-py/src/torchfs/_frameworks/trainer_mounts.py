"""Adapts `transformers.Trainer` on a mount: a checkpoint counts once it has its state, which comes after all other files.

The ranks use no collective here, because some may lack the mount, or not have imported this package.
"""

from __future__ import annotations

import errno
import json
import os
import re
import sys
import time
from contextlib import suppress
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from torchfs._client.staging_names import staging_prefix
from torchfs._frameworks.write_checks import path_on_mount, read_mounts, refuse_ended_mount

CHECKPOINT_NAME = re.compile(r"checkpoint-(\d+)")
# Rank 0 writes it last, and then removes old checkpoints.
STATE_NAME = "trainer_state.json"

_MARKER_PREFIX = staging_prefix("rank")
# The trainer's own marker, with which its save at SIGTERM begins.
_SIGTERM_MARKER = "checkpoint-is-incomplete.txt"
_POLL_SECONDS = 0.01


def adapt_search(module: ModuleType) -> None:
    """`get_last_checkpoint` returns the directory of a killed save, from which no job can start."""
    find = module.get_last_checkpoint

    @wraps(find)
    def find_complete(folder: Any) -> str | None:
        last = find(folder)
        if last is None or not path_on_mount(folder):
            return last
        steps = {name: int(match[1]) for name in os.listdir(folder) if (match := CHECKPOINT_NAME.fullmatch(name))}
        paths = [os.path.join(folder, name) for name in sorted(steps, key=steps.__getitem__, reverse=True)]
        # Other programs use these names too, and write no state. A killed save may lack markers, as in release 0.7.
        has_states = any(os.path.exists(os.path.join(path, STATE_NAME)) for path in paths)
        return next(filter(_is_complete if has_states else _has_unmarked_files, paths), None)

    # The trainer and the program may have imported it by its name.
    for importer in [module, *sys.modules.values()]:
        if isinstance(importer, ModuleType):
            # A lazy module would load at any other access.
            variables = object.__getattribute__(importer, "__dict__")
            if variables.get("get_last_checkpoint") is find:
                variables["get_last_checkpoint"] = find_complete


def adapt_saves(module: ModuleType) -> None:
    """Rank 0 does not wait for the files of the others. Each has a marker during its save, for whose removal it now waits."""
    save = getattr(module.Trainer, "_save_checkpoint", None)
    save_random_state = getattr(module.Trainer, "_save_rng_state", None)
    load = getattr(module.Trainer, "_load_optimizer_and_scheduler", None)
    if save is None or save_random_state is None or load is None:
        return
    read_mounts()

    @wraps(save)
    def save_marked(trainer: Any, model: Any, trial: Any, *args: Any, **kwargs: Any) -> Any:
        directory = _directory_of_step(trainer, trial)
        refuse_ended_mount(directory)
        trainer._torchfs_repeats = _repeats(trainer) + 1 if _has_saved(trainer, directory) else 0
        marker = directory / _marker_name(trainer, trainer.args.process_index)
        # The save begins with a collective, so these changes precede the files of all ranks.
        if is_marked := bool(path_on_mount(directory.parent)):
            # `push_to_hub` would list a file, and then miss it.
            marker.mkdir(parents=True, exist_ok=True)
            if trainer.args.process_index == 0:
                (directory / STATE_NAME).unlink(missing_ok=True)
        result = save(trainer, model, trial, *args, **kwargs)
        if is_marked:
            refuse_ended_mount(directory)
            with suppress(FileNotFoundError):
                marker.rmdir()
        trainer._torchfs_checkpoint = os.path.realpath(directory)
        return result

    @wraps(load)
    def load_and_record(trainer: Any, checkpoint: str | None, *args: Any, **kwargs: Any) -> Any:
        trainer._torchfs_checkpoint = checkpoint and os.path.realpath(checkpoint)
        return load(trainer, checkpoint, *args, **kwargs)

    @wraps(save_random_state)
    def save_and_wait(trainer: Any, output_dir: str) -> None:
        save_random_state(trainer, output_dir)
        if trainer.args.process_index == 0 and path_on_mount(output_dir):
            _wait_for_other_ranks(Path(output_dir), trainer)

    module.Trainer._save_checkpoint = save_marked
    module.Trainer._save_rng_state = save_and_wait
    module.Trainer._load_optimizer_and_scheduler = load_and_record


def adapt_sigterm_save(module: ModuleType) -> None:
    """It would overwrite the checkpoint that the trainer has just saved or resumed from, which may be the only one."""
    save = getattr(getattr(module, "CheckpointManager", None), "execute_jit_checkpoint", None)
    if save is None:
        return

    @wraps(save)
    def save_new_step(manager: Any) -> None:
        # It does not depend on the mount, so that the ranks agree.
        if _has_saved(manager.trainer, _directory_of_step(manager.trainer, None)):
            manager.is_checkpoint_requested = False
        else:
            save(manager)

    module.CheckpointManager.execute_jit_checkpoint = save_new_step


def _directory_of_step(trainer: Any, trial: Any) -> Path:
    return Path(trainer._get_output_dir(trial=trial), f"checkpoint-{trainer.state.global_step}")


def _has_saved(trainer: Any, directory: Path) -> bool:
    """Whether it is the last checkpoint that this trainer has saved or loaded."""
    return os.path.realpath(directory) == getattr(trainer, "_torchfs_checkpoint", None)


def _has_unmarked_files(directory: str) -> bool:
    try:
        names = os.listdir(directory)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return bool(names) and not any(name.startswith((_MARKER_PREFIX, _SIGTERM_MARKER)) for name in names)


def _is_complete(directory: str) -> bool:
    try:
        json.loads(Path(directory, STATE_NAME).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    return True


def _wait_for_other_ranks(directory: Path, trainer: Any) -> None:
    deadline = time.monotonic() + trainer.args.ddp_timeout
    markers = {_marker_name(trainer, rank) for rank in range(1, trainer.args.world_size)}
    while markers.intersection(os.listdir(directory)):
        if time.monotonic() > deadline:
            raise OSError(errno.ETIMEDOUT, "torchfs: another rank has not finished its save within ddp_timeout", str(directory))
        time.sleep(_POLL_SECONDS)


def _marker_name(trainer: Any, rank: int) -> str:
    """It is a staging name, so copies leave out that of a killed rank.

    A repeated save of a step has other names, because a rank may begin it while rank 0 still waits for the previous one.
    """
    return f"{_MARKER_PREFIX}{_repeats(trainer):08x}{rank:08x}"


def _repeats(trainer: Any) -> int:
    return getattr(trainer, "_torchfs_repeats", 0)
