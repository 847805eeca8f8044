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
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from torchfs._client.staging_names import staging_prefix
from torchfs._frameworks.write_checks import path_on_mount

CHECKPOINT_NAME = re.compile(r"checkpoint-(\d+)")
# Rank 0 writes it last, and then removes old checkpoints.
STATE_NAME = "trainer_state.json"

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
        paths = (os.path.join(folder, name) for name in sorted(steps, key=steps.__getitem__, reverse=True))
        return next(filter(_is_complete, paths), None)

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
    if save is None or save_random_state is None:
        return

    @wraps(save)
    def save_marked(trainer: Any, model: Any, trial: Any, *args: Any, **kwargs: Any) -> Any:
        run = trainer._get_output_dir(trial=trial)
        if not path_on_mount(run):
            return save(trainer, model, trial, *args, **kwargs)
        # The save begins with a collective, so these changes precede the files of all ranks.
        directory = Path(run, f"checkpoint-{trainer.state.global_step}")
        if trainer.args.process_index == 0:
            (directory / STATE_NAME).unlink(missing_ok=True)
            return save(trainer, model, trial, *args, **kwargs)
        marker = _marker(directory, trainer.args.process_index)
        directory.mkdir(parents=True, exist_ok=True)
        marker.touch()
        result = save(trainer, model, trial, *args, **kwargs)
        marker.unlink(missing_ok=True)
        return result

    @wraps(save_random_state)
    def save_and_wait(trainer: Any, output_dir: str) -> None:
        save_random_state(trainer, output_dir)
        if trainer.args.process_index == 0 and path_on_mount(output_dir):
            _wait_for_other_ranks(Path(output_dir), trainer.args)

    module.Trainer._save_checkpoint = save_marked
    module.Trainer._save_rng_state = save_and_wait


def _is_complete(directory: str) -> bool:
    try:
        json.loads(Path(directory, STATE_NAME).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    return True


def _wait_for_other_ranks(directory: Path, args: Any) -> None:
    deadline = time.monotonic() + args.ddp_timeout
    markers = {_marker(directory, rank).name for rank in range(1, args.world_size)}
    while markers.intersection(os.listdir(directory)):
        if time.monotonic() > deadline:
            raise OSError(errno.ETIMEDOUT, "torchfs: another rank has not finished its save within ddp_timeout", str(directory))
        time.sleep(_POLL_SECONDS)


def _marker(directory: Path, rank: int) -> Path:
    """It has a staging name, so copies leave out that of a killed rank."""
    return directory / f"{staging_prefix('rank')}{rank:016x}"
