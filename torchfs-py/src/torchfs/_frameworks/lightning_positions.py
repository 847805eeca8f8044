"""Makes Lightning's training loop save and resume the position of a `ResumableSampler` or a `PackedLoader`.

By itself, Lightning saves only loaders with a state, and only those of one rank. It starts them before it sets their epoch.
Its count of batches is wrong for another number of ranks, and it takes an epoch that `max_steps` has stopped for a whole one.
"""

from __future__ import annotations

import copy
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.utils.data import DataLoader

from torchfs._frameworks.stateful_loaders import is_replayed, sampler_of
from torchfs._orders.packing import PackedLoader
from torchfs.notices import package_of
from torchfs.resumable import ResumableSampler

# Keys in the state of the loop: Lightning's list of the loaders' states, and the state of a single loader's sampler.
_LOADERS = "combined_loader"
_POSITION = "torchfs_sampler"


class _ResumedPass(NamedTuple):
    # A copy from the start of the pass.
    sampler: ResumableSampler
    # What Lightning had counted of the epoch by then.
    batches: int


# By loop: the state of a checkpoint, until the loaders exist.
_loaded_states: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
# By Lightning's CombinedLoader.
_resumed_passes: WeakKeyDictionary[Any, _ResumedPass] = WeakKeyDictionary()


def adapt(fit_loop: Any) -> None:
    """Wraps the methods of the class `_FitLoop`. A loop with other loaders is not affected."""
    save = fit_loop.on_save_checkpoint
    load = fit_loop.on_load_checkpoint
    load_loaders = fit_loop._load_combined_loader_states
    set_up = fit_loop.setup_data
    start = fit_loop.on_run_start
    end_epoch = fit_loop.on_advance_end

    @wraps(save)
    def save_positions(loop: Any) -> dict[str, Any]:
        position = _position(loop)
        # `fit` has ended these, so their states would be those of a new pass.
        stopped = [each for each in _stateful_loaders(loop) if loop._data_fetcher is None and sampler_of(each) is not None]
        state = save(loop)
        for place, loader in enumerate(_stateful_loaders(loop)):
            if isinstance(loader, PackedLoader):
                state[_LOADERS][place] = _of_all_ranks(state[_LOADERS][place])
            elif loader in stopped:
                state[_LOADERS][place] = {}
        return state if position is None else {**state, _POSITION: position}

    @wraps(load)
    def keep_state(loop: Any, state_dict: dict[str, Any]) -> None:
        load(loop, state_dict)
        _loaded_states[loop] = state_dict

    @wraps(load_loaders)
    def load_positions(loop: Any) -> None:
        state = _loaded_states.pop(loop, None)
        if state is None or not any(map(_has_position, _loaders(loop))):
            load_loaders(loop)
        else:
            is_inside = _load_positions(loop, state)
            if is_inside:
                _enter_epoch(loop)
            load_loaders(loop)
            if not is_inside:
                _leave_epoch(loop)
        if loop.trainer.ckpt_path is not None:
            for sampler in _samplers(loop).values():
                sampler.set_epoch(loop.epoch_progress.current.processed)

    @wraps(set_up)
    def set_up_or_raise(loop: Any) -> None:
        try:
            set_up(loop)
        except ValueError:
            # The teardown of a fetcher that could not start fails too, which would hide the refusal of a sampler.
            if _samplers(loop):
                loop._data_fetcher = None
            raise

    @wraps(start)
    def start_at_position(loop: Any) -> None:
        # A program may load the state of its sampler in `on_train_start`.
        start(loop)
        if loop.restarting and _samplers(loop):
            _resume_epoch(loop)

    @wraps(end_epoch)
    def end_with_last_step(loop: Any) -> None:
        end_epoch(loop)
        if all(isinstance(each, PackedLoader) and each._is_finished() for each in _loaders(loop)):
            loop.trainer.should_stop = True

    fit_loop.on_save_checkpoint = save_positions
    fit_loop.on_load_checkpoint = keep_state
    fit_loop._load_combined_loader_states = load_positions
    fit_loop.setup_data = set_up_or_raise
    fit_loop.on_run_start = start_at_position
    fit_loop.on_advance_end = end_with_last_step


def _position(loop: Any) -> dict[str, Any] | None:
    """The state of the sampler after the batches that were trained on, if there is a single loader with batches of one size."""
    loaders = _loaders(loop)
    if len(loaders) != 1 or (sampler := sampler_of(loaders[0])) is None or not (batch_size := _batch_size(loaders[0])):
        return None
    has_begun = sampler.epoch < loop.epoch_progress.current.started
    batches = loop.epoch_loop.batch_progress.current.processed if has_begun else 0
    resumed = _resumed_passes.get(loop._combined_loader)
    if resumed and resumed.sampler.epoch == sampler.epoch:
        sampler = resumed.sampler
        batches -= resumed.batches
    return dict(sampler._state(batches * batch_size))


def _of_all_ranks(state: dict[str, str]) -> dict[str, str]:
    """Lightning saves on all ranks together."""
    if not (dist.is_available() and dist.is_initialized()):
        return state
    states: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(states, state)
    return {key: value for each in states for key, value in each.items()}


def _load_positions(loop: Any, state: dict[str, Any]) -> bool:
    """Loads what Lightning would not. Returns whether the run continues inside of the saved epoch."""
    epochs = loop.epoch_progress.current
    batches = loop.epoch_loop.batch_progress
    is_from_batch = batches.current.completed < batches.current.processed
    has_ended = batches.is_last_batch if is_from_batch else epochs.processed >= epochs.started
    was_stopped = has_ended and not batches.is_last_batch and batches.current.processed > 0

    loaders = _loaders(loop)
    states = dict(zip(map(id, _stateful_loaders(loop)), state.get(_LOADERS, ())))
    for loader in loaders:
        if isinstance(loader, PackedLoader) and id(loader) in states:
            loader.load_state_dict(states[id(loader)])

    sampler = sampler_of(loaders[0])
    if _POSITION not in state or sampler is None or len(loaders) > 1:
        can_continue = all(states.get(id(each)) for each in loaders if _has_position(each))
    elif not has_ended:
        sampler.load_state_dict(state[_POSITION])
        return True
    else:
        can_continue = False
        # The next epoch may have other data. Only that of a mix depends on the epochs before it.
        with suppress(ValueError):
            if was_stopped or sampler._mix:
                sampler.load_state_dict(state[_POSITION])
                can_continue = True

    if was_stopped and can_continue:
        _set_epochs(loop, epochs.processed - 1, epochs.processed)
        return True
    if has_ended and is_from_batch:
        _set_epochs(loop, epochs.processed + 1, epochs.processed + 1)
        batches.increment_completed()
        loop.epoch_loop._batches_that_stepped += 1
    return not has_ended


def _enter_epoch(loop: Any) -> None:
    epoch = loop.epoch_progress.current.processed
    _set_epochs(loop, epoch, epoch + 1)
    loop.restarting = True


def _leave_epoch(loop: Any) -> None:
    """Lightning then begins the next epoch as it does without a checkpoint."""
    epoch = loop.epoch_progress.current.processed
    _set_epochs(loop, epoch, epoch)
    loop.epoch_loop.batch_progress.reset_on_run()
    # The property of this class stays true with `max_steps`.
    loop._restarting = loop.epoch_loop.restarting = False


def _set_epochs(loop: Any, ended: int, begun: int) -> None:
    for epochs in loop.epoch_progress.current, loop.epoch_progress.total:
        epochs.processed = epochs.completed = ended
        epochs.ready = epochs.started = begun


def _resume_epoch(loop: Any) -> None:
    """Makes Lightning's count of batches agree with the positions of the samplers."""
    loaders = _loaders(loop)
    progress = loop.epoch_loop.batch_progress
    counted = progress.current
    for place, sampler in _samplers(loop).items():
        loader = loaders[place]
        is_stateful = loader in _stateful_loaders(loop)
        if counted.processed and not (progress.is_last_batch or is_stateful or sampler._loads):
            raise ValueError(
                f"the checkpoint is from batch {counted.processed} of an epoch, and lacks the position of the ResumableSampler: "
                "resume from the end of an epoch, or call sampler.load_state_dict. Use a StatefulDataLoader to save it"
            )
        if not sampler._loads or not (batch_size := _batch_size(loader)):
            continue

        remaining, partial = divmod(len(sampler._places()), batch_size)
        done = len(loader) - remaining - (partial > 0 and not getattr(loader.batch_sampler, "drop_last", False))
        if len(loaders) > 1:
            # One count cannot be corrected for all of them. A shorter loader starts again, or has ended.
            if done != len(loader) and (counted.processed - done) % len(loader):
                raise ValueError("several training loaders resume inside of an epoch only with the same devices and batch sizes")
            continue

        limit = loop.trainer.num_training_batches
        if progress.is_last_batch:
            done = limit
        elif limit < len(loader):
            # Lightning notices `limit_train_batches` only when a batch reaches it exactly.
            done = min(done, limit - 1)
        # A checkpoint is saved before its batch counts as completed.
        counted.completed += done - counted.processed
        counted.ready = counted.started = counted.processed = done
        _resumed_passes[loop._combined_loader] = _ResumedPass(copy.copy(sampler), done)


def _loaders(loop: Any) -> list[Any]:
    return [] if loop._combined_loader is None else loop._combined_loader.flattened


def _stateful_loaders(loop: Any) -> list[Any]:
    return [each for each in _loaders(loop) if hasattr(each, "state_dict") and hasattr(each, "load_state_dict")]


def _samplers(loop: Any) -> dict[int, ResumableSampler]:
    """By the place of their loader."""
    return {place: sampler for place, sampler in enumerate(map(sampler_of, _loaders(loop))) if sampler is not None}


def _has_position(loader: Any) -> bool:
    return isinstance(loader, PackedLoader) or sampler_of(loader) is not None


def _batch_size(loader: Any) -> int | None:
    """None unless the position of its sampler determines the remaining batches."""
    if not isinstance(loader, DataLoader) or not getattr(loader, "in_order", True) or is_replayed(loader):
        return None
    batches: Any = loader.batch_sampler
    if batches is None:
        return 1
    # A subclass may group the samples in any way.
    return batches.batch_size if package_of(type(batches).__module__) in ("torch", "torchdata") else None
