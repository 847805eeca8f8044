"""The callbacks for `transformers.Trainer`."""

from __future__ import annotations

import weakref
from typing import Any

from transformers import TrainerCallback

from torchfs._frameworks.ranks import gather
from torchfs._frameworks.trainer_checkpoints import CheckpointCallback, check_saves, refuse_urls
from torchfs._frameworks.trainer_preemption import calling_handler, coordinate_sigterm_save, saves_at_sigterm
from torchfs._frameworks.write_checks import path_on_mount
from torchfs._orders.loaders import Role, Training, torch_loader

__all__ = ["AnnounceCallback", "CheckpointCallback"]


class AnnounceCallback(TrainerCallback):
    """Announces the orders of all loaders of a trainer: `Trainer(..., callbacks=[AnnounceCallback()])`.

    Raises ValueError at the start if `output_dir` is a URL, which the trainer would take for a local path. Raises
    OSError if it is on a mount that takes no checkpoints.
    """

    _progress: _Progress | None = None
    _training: Training | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_progress": None, "_training": None}

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        refuse_urls(args)
        self._attach()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        refuse_urls(args)
        check_saves(args)
        if saves_at_sigterm(args) and any(gather(path_on_mount(args.output_dir))):
            coordinate_sigterm_save()
        progress = self._attach()
        progress.trains, progress.epochs_ended = True, 0

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        progress = self._attach()
        # For a dataset without a length, `state.epoch` is the part of `max_steps` that is done.
        progress.epoch = max(int(state.epoch or 0), progress.epochs_ended)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        progress = self._attach()
        progress.epochs_ended = progress.epoch + 1

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._attach().trains = False
        self._withdraw()

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._withdraw()

    def on_predict(self, args: Any, state: Any, control: Any, metrics: Any, **_: Any) -> None:
        self._withdraw()

    def _attach(self) -> _Progress:
        """Only the handler knows the loader of an evaluation before the first batch is read."""
        handler = calling_handler()
        if self._progress is None or self._progress.handler() is not handler:
            self._progress = _Progress(handler)
            self._training = Training(self._progress.role_of)
        return self._progress

    def _withdraw(self) -> None:
        if not self._attach().trains and self._training:
            self._training.withdraw()


class _Progress:
    """Where a trainer is."""

    def __init__(self, handler: Any) -> None:
        self.handler = weakref.ref(handler)
        self.epoch = 0
        self.epochs_ended = 0
        self.trains = False

    def role_of(self, loader: Any) -> Role | None:
        handler = self.handler()
        if handler is None:
            return None
        if torch_loader(handler.eval_dataloader) is loader:
            return Role("eval", self.epoch)
        # A resumed epoch has another loader, which skips batches.
        train = torch_loader(handler.train_dataloader)
        if self.trains and train is not None and train.dataset is loader.dataset and train.collate_fn is loader.collate_fn:
            return Role("train", self.epoch)
        return None
