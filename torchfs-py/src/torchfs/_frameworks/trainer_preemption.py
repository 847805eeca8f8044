"""Makes the save of `enable_jit_checkpoint` an ordinary one, at the end of a step on which all ranks agree.

The trainer's own calls no `on_save`. Each rank begins it when its timer ends, so in different steps or within one.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

from transformers import TrainerCallback

from torchfs._frameworks.ranks import gather
from torchfs._frameworks.worker_signals import begin_shielding, end_shielding


def saves_at_sigterm(args: Any) -> bool:
    return getattr(args, "enable_jit_checkpoint", False)


def coordinate_sigterm_save() -> None:
    """Call it in `on_train_begin` of all ranks."""
    handler = calling_handler()
    for callback in handler.callbacks:
        if getattr(callback, "jit_manager", None):
            # A new list, because the handler is iterating over the old one. As the last callback, this one keeps the
            # handler of SIGTERM until `CheckpointCallback` has finished its upload.
            handler.callbacks = [*(each for each in handler.callbacks if each is not callback), _SigtermSave(callback)]
            begin_shielding()


def calling_handler() -> Any:
    """The `CallbackHandler` of the running event. It passes no reference to itself."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_code.co_name != "call_event":
        frame = frame.f_back
    if frame is None:
        raise RuntimeError("torchfs: this callback works only when transformers.Trainer calls it")
    return frame.f_locals["self"]


class _SigtermSave(TrainerCallback):
    """Replaces `JITCheckpointCallback`, whose manager still receives the signal."""

    def __init__(self, replaced: Any) -> None:
        self._replaced = replaced
        self._saved_step: int | None = None
        self._has_raised_limit = False

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if any(gather(self._replaced.jit_manager.is_checkpoint_requested)):
            control.should_training_stop = True
            control.should_save = state.global_step != self._saved_step
            # It would come before the save.
            control.should_evaluate = False
            if args.save_total_limit == 1 and state.best_model_checkpoint:
                # With either limit, the rotation keeps the best and the newest. With 1, the end of training removes the newest.
                args.save_total_limit = 2
                self._has_raised_limit = True

    on_epoch_end = on_step_end

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._saved_step = state.global_step

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        end_shielding()
        self._saved_step = None
        if self._has_raised_limit:
            args.save_total_limit = 1
            self._has_raised_limit = False
        self._replaced.jit_manager.is_checkpoint_requested = False
        self._replaced.on_train_end(args, state, control, **kwargs)
