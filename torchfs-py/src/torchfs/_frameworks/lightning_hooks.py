"""The callback for Lightning without its base class, which differs between the two packages of Lightning."""

from __future__ import annotations

import math
import weakref
from functools import partial
from typing import Any

from torchfs._frameworks.stray_files import refuse_mangled
from torchfs._frameworks.write_checks import check_writable
from torchfs._orders.loaders import Role, Training, torch_loader
from torchfs._orders.packing import PackedLoader


class LightningHooks:
    """Announces the loaders of `fit`, `validate`, `test` and `predict`, as Lightning has rebuilt them for this rank."""

    _training: Training | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_training": None}

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        refuse_mangled("default_root_dir", trainer.default_root_dir)
        for callback in trainer.checkpoint_callbacks:
            refuse_mangled("dirpath", getattr(callback, "dirpath", None))
        for logger in trainer.loggers:
            refuse_mangled("save_dir", logger.save_dir)
        self._training = Training(partial(_role_of, weakref.ref(trainer)))

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        # A ModelCheckpoint without `dirpath` finds one in its `setup`, which runs after that of this callback.
        directories = [callback.dirpath for callback in trainer.checkpoint_callbacks if _saves(callback)]
        if trainer.fast_dev_run or not directories:
            return
        refusal = None
        if trainer.is_global_zero or (trainer.local_rank == 0 and _all_ranks_save(trainer.strategy)):
            try:
                for directory in dict.fromkeys(directories):
                    check_writable(directory)
            except OSError as error:
                refusal = error
        # Otherwise the other ranks would wait for this one.
        if not trainer.strategy.reduce_boolean_decision(refusal is None, all=True):
            raise refusal or OSError(f"torchfs: checkpoints cannot be saved: another rank cannot write to {directories}")

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._end()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._end()

    def _end(self) -> None:
        training, self._training = self._training, None
        if training:
            training.withdraw()


def _saves(callback: Any) -> bool:
    """Whether a checkpoint callback has a directory, and is not set to save nothing."""
    if getattr(callback, "dirpath", None) is None:
        return False
    if not hasattr(callback, "save_top_k") or callback.save_last or getattr(callback, "save_on_exception", False):
        return True
    has_trigger = callback.every_n_epochs or callback._every_n_train_steps or callback._train_time_interval is not None
    return bool(callback.save_top_k and has_trigger)


def _all_ranks_save(strategy: Any) -> bool:
    """FSDP, model parallelism and DeepSpeed save shards. With other strategies, most machines only need to read."""
    return (
        getattr(strategy, "_state_dict_type", None) == "sharded"
        or getattr(strategy, "_save_distributed_checkpoint", False)
        or getattr(strategy, "strategy_name", None) == "deepspeed"
    )


def _role_of(reference: weakref.ref[Any], loader: Any) -> Role | None:
    trainer: Any = reference()
    # Lightning starts its loaders before it calls any hook that could tell them.
    loop = trainer and trainer._active_loop
    combined: Any = loop and loop._combined_loader
    loaders = [] if combined is None else combined.flattened
    place = next((place for place, each in enumerate(loaders) if torch_loader(each) is loader), None)
    # A PackedLoader announces itself, and its steps are not the batches of its documents.
    if place is None or isinstance(loaders[place], PackedLoader):
        return None
    label = "train" if trainer.training else "test" if trainer.testing else "predict" if trainer.predicting else "validation"
    if len(loaders) > 1:
        label += f" {place}"
    epoch = trainer.current_epoch
    limit: Any = combined.limits[place] if combined.limits else math.inf
    # A shorter loader starts again when it ends, and the longest one decides when all stop.
    if limit == math.inf or (trainer.training and len(loaders) > 1):
        return Role(label, epoch)
    done = 0
    if trainer.training and loop.restarting and loop.epoch_progress.current.started > epoch:
        done = loop.epoch_loop.batch_progress.current.processed
    return Role(label, epoch, limit, done) if done < limit else Role(label, epoch + 1, limit)
