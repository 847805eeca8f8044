"""Gives a mix the epochs of `transformers.Trainer`, counted from the epoch at which the program has put its sampler.

The trainer sets the epoch only of loaders that Accelerate has prepared. After a resume, a mix would start from its first epoch.
"""

from __future__ import annotations

from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

# By sampler: its epoch in the first epoch of the trainer.
_first_epochs: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


def adapt(handler_class: Any) -> None:
    """Wraps a method of the class `CallbackHandler`. The callbacks of the program run later, so their `set_epoch` counts."""
    begin = handler_class.on_train_begin

    @wraps(begin)
    def begin_at_epoch(handler: Any, args: Any, state: Any, *others: Any, **kwargs: Any) -> Any:
        # The callbacks can be imported without PyTorch.
        from torchfs._frameworks.stateful_loaders import sampler_of

        sampler = sampler_of(handler.train_dataloader)
        # A program that has loaded a state keeps the position by itself.
        if sampler is not None and sampler._continues_by_itself() and not sampler._loads:
            if not state.epoch or sampler not in _first_epochs:
                _first_epochs[sampler] = sampler.epoch + (sampler._requested_epoch is None and sampler._is_finished())
            sampler.set_epoch(_first_epochs[sampler] + int(state.epoch or 0))
        return begin(handler, args, state, *others, **kwargs)

    handler_class.on_train_begin = begin_at_epoch
