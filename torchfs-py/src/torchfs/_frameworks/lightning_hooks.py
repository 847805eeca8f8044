"""The callback for Lightning without its base class, which differs between the two packages of Lightning."""

from __future__ import annotations

import math
import weakref
from functools import partial
from typing import Any

from torchfs._frameworks.stray_files import refuse_mangled
from torchfs._orders.loaders import Role, Training, torch_loader
from torchfs.resumable import is_resumable, resume_lightning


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

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        # Among several loaders, this raises an error: one count of batches cannot be corrected for all of them.
        if trainer.ckpt_path is not None and any(map(is_resumable, trainer.fit_loop._combined_loader.flattened)):
            resume_lightning(trainer)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._end()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._end()

    def _end(self) -> None:
        training, self._training = self._training, None
        if training:
            training.withdraw()


def _role_of(reference: weakref.ref[Any], loader: Any) -> Role | None:
    trainer: Any = reference()
    # Lightning starts its loaders before it calls any hook that could tell them.
    loop = trainer and trainer._active_loop
    combined: Any = loop and loop._combined_loader
    loaders = [] if combined is None else combined.flattened
    place = next((place for place, each in enumerate(loaders) if torch_loader(each) is loader), None)
    if place is None:
        return None
    label = "train" if trainer.training else "test" if trainer.testing else "predict" if trainer.predicting else "validation"
    if len(loaders) > 1:
        label += f" {place}"
    epoch = trainer.current_epoch
    limit: Any = combined.limits[place] if combined.limits else math.inf
    # A shorter loader starts again when it ends, and the longest one decides when all stop.
    if trainer.sanity_checking or limit == math.inf or (trainer.training and len(loaders) > 1):
        return Role(label, epoch)
    done = 0
    if trainer.training and loop.restarting and loop.epoch_progress.current.started > epoch:
        done = loop.epoch_loop.batch_progress.current.processed
    return Role(label, epoch, limit, done) if done < limit else Role(label, epoch + 1, limit)
