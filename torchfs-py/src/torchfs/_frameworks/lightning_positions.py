"""Makes Lightning's training loop save and resume the position of a `ResumableSampler` or a `PackedLoader`.

By itself, Lightning saves only loaders with a state, and only those of one rank. It starts them before it sets their epoch.
Its count of batches is wrong for another number of ranks, and it takes an epoch that `max_steps` has stopped for a whole one.
"""

from __future__ import annotations

import copy
import sys
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import wraps
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torchfs._frameworks.loader_positions import (
    LoaderPosition,
    batch_size_of,
    gather_positions,
    has_own_state,
    is_stateful,
    order_of,
    saved_positions,
    select_positions,
)
from torchfs._frameworks.stateful_loaders import sampler_of
from torchfs._orders.packing import PackedLoader
from torchfs.resumable import ResumableSampler

# Keys in the state of the loop. The first is Lightning's list of the loaders' states.
_LOADERS = "combined_loader"
_POSITIONS = "torchfs_positions"
_WAS_STOPPED = "torchfs_stopped"


class _Stage(Enum):
    """Where a checkpoint is in its epoch."""

    INSIDE = auto()
    # Lightning has ended the epoch before its last batch.
    STOPPED = auto()
    LAST_VALIDATION = auto()
    ENDED = auto()


class _Checkpoint(NamedTuple):
    state: dict[str, Any]
    epoch: int
    stage: _Stage


@dataclass
class _LoaderRun:
    """What this module knows of the present loaders of a loop."""

    # By place: the states of loaders after `states_batches` batches of the whole training.
    states: dict[int, Any] = field(default_factory=dict)
    states_batches: int = -1
    # A copy of the sampler from the start of a resumed pass, and what Lightning had counted of the epoch by then.
    resumed_sampler: ResumableSampler | None = None
    resumed_batches: int = 0
    # The samplers that get their position from their loader when it starts, and those that need it from the program.
    loaded: list[ResumableSampler] = field(default_factory=list)
    lacking: list[ResumableSampler] = field(default_factory=list)


# By loop: the state of a checkpoint, and then its meaning, until the loaders exist.
_loaded_states: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
_checkpoints: WeakKeyDictionary[Any, _Checkpoint] = WeakKeyDictionary()
# By loop: the same for a further `fit` of a trainer that was stopped.
_stopped_states: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
# By Lightning's CombinedLoader.
_runs: WeakKeyDictionary[Any, _LoaderRun] = WeakKeyDictionary()


def adapt(fit_loop: Any) -> None:
    """Wraps the methods of the class `_FitLoop`. A loop with other loaders is not affected."""
    epoch_loop = sys.modules[fit_loop.__module__]._TrainingEpochLoop
    save = fit_loop.on_save_checkpoint
    load = fit_loop.on_load_checkpoint
    load_loaders = fit_loop._load_combined_loader_states
    set_up = fit_loop.setup_data
    start = fit_loop.on_run_start
    start_epoch = fit_loop.on_advance_start
    train_batch = epoch_loop.advance
    end = fit_loop.on_run_end

    @wraps(save)
    def save_positions(loop: Any) -> dict[str, Any]:
        state = save(loop)
        if not _orders(loop):
            return state
        own = saved_positions(_loaders(loop), _positions(loop, state))
        return {**state, _POSITIONS: gather_positions(loop.trainer, _loaders(loop), own), _WAS_STOPPED: _is_stopped(loop)}

    @wraps(load)
    def keep_state(loop: Any, state_dict: dict[str, Any]) -> None:
        load(loop, state_dict)
        _loaded_states[loop] = state_dict

    @wraps(set_up)
    def set_up_saved_epoch(loop: Any) -> None:
        stopped = _stopped_states.pop(loop, None)
        if stopped and _interpret(loop, stopped).stage is _Stage.STOPPED:
            _loaded_states.setdefault(loop, stopped)
        try:
            if loop in _loaded_states:
                _set_up_resumed(loop, set_up)
            else:
                set_up(loop)
        except ValueError:
            # The teardown of a fetcher that could not start fails too, which would hide the refusal of a sampler.
            if _orders(loop):
                loop._data_fetcher = None
            raise

    @wraps(load_loaders)
    def load_positions(loop: Any) -> None:
        checkpoint = _checkpoints.pop(loop, None)
        if checkpoint and _orders(loop):
            _resume(loop, checkpoint)
            return
        load_loaders(loop)
        if loop.trainer.ckpt_path is not None:
            for sampler in map(sampler_of, _loaders(loop)):
                if sampler is not None:
                    sampler.set_epoch(loop.epoch_progress.current.processed)

    @wraps(start)
    def start_at_position(loop: Any) -> None:
        # A program may load the state of its sampler in `on_train_start`.
        start(loop)
        if loop.restarting and _orders(loop):
            _refuse_lacking(loop)
            _correct_count(loop)

    @wraps(start_epoch)
    def start_unless_finished(loop: Any) -> None:
        # The program may make a new loader for this epoch.
        loop.setup_data()
        loaders = _loaders(loop)
        if loaders and not loop.restarting and all(isinstance(each, PackedLoader) and each._is_finished() for each in loaders):
            raise StopIteration
        start_epoch(loop)

    @wraps(train_batch)
    def keep_states_and_train(loop: Any, *args: Any, **kwargs: Any) -> None:
        _keep_states(loop.trainer.fit_loop)
        train_batch(loop, *args, **kwargs)

    @wraps(end)
    def keep_states_and_end(loop: Any) -> None:
        _keep_states(loop)
        if _orders(loop) and _is_stopped(loop):
            _stopped_states[loop] = {_POSITIONS: [saved_positions(_loaders(loop), _positions(loop, {}))]}
        end(loop)

    fit_loop.on_save_checkpoint = save_positions
    fit_loop.on_load_checkpoint = keep_state
    fit_loop.setup_data = set_up_saved_epoch
    fit_loop._load_combined_loader_states = load_positions
    fit_loop.on_run_start = start_at_position
    fit_loop.on_advance_start = start_unless_finished
    epoch_loop.advance = keep_states_and_train
    fit_loop.on_run_end = keep_states_and_end


def _keep_states(loop: Any) -> None:
    """A loader's state is too late during a step, and lost after `fit`."""
    if _orders(loop) and not _counted_batch_size(loop):
        run = _run(loop)
        places = [place for place in _orders(loop) if is_stateful(_loaders(loop)[place])]
        run.states = {place: _loaders(loop)[place].state_dict() for place in places}
        run.states_batches = loop.epoch_loop.batch_progress.total.processed


def _positions(loop: Any, state: dict[str, Any]) -> list[LoaderPosition]:
    """Those after the batches that were trained on."""
    if batch_size := _counted_batch_size(loop):
        return [_counted_position(loop, batch_size)]

    run = _run(loop)
    states = _lightning_states(loop, state)
    if run.states_batches == loop.epoch_loop.batch_progress.total.processed:
        states.update(run.states)
    positions = []
    for place, loader in enumerate(_loaders(loop)):
        position = LoaderPosition.of_state(loader, states.get(place))
        sampler = sampler_of(loader)
        if sampler is not None and _trained_batches(loop, sampler):
            position = position._replace(sampler=dict(sampler._state(sampler._length())))
        elif sampler is not None:
            position = LoaderPosition(dict(sampler._state(0)), is_counted=True)
        positions.append(position)
    return positions


def _counted_position(loop: Any, batch_size: int) -> LoaderPosition:
    run = _run(loop)
    sampler = _orders(loop)[0]
    batches = _trained_batches(loop, sampler)
    if run.resumed_sampler is not None and run.resumed_sampler.epoch == sampler.epoch:
        sampler = run.resumed_sampler
        batches -= run.resumed_batches
    return LoaderPosition(dict(sampler._state(batches * batch_size)), is_counted=True)


def _set_up_resumed(loop: Any, set_up: Any) -> None:
    """Asks the program for the loaders of the saved epoch. Lightning then reloads them when it would without a resume."""
    checkpoint = _checkpoints[loop] = _interpret(loop, _loaded_states.pop(loop))
    epochs = loop.epoch_progress.current
    interval = loop.trainer.reload_dataloaders_every_n_epochs
    counted = epochs.processed, epochs.completed
    if _POSITIONS in checkpoint.state and (checkpoint.stage is _Stage.STOPPED or interval):
        # Lightning reloads them at the multiples of the interval.
        epoch = max(checkpoint.epoch, 0)
        epochs.processed = epochs.completed = epoch - epoch % (interval or 1)
    requested = loop.trainer.current_epoch
    if _orders(loop) and loop._data_fetcher is not None:
        # `estimated_stepping_batches` has started the loaders before Lightning read the checkpoint.
        loop._data_fetcher.teardown()
        loop._combined_loader = None

    set_up(loop)
    _checkpoints.pop(loop, None)

    if not _orders(loop):
        epochs.processed, epochs.completed = counted
        return
    if interval:
        loop._last_train_dl_reload_epoch = requested - requested % interval
    for sampler in _run(loop).loaded:
        sampler._loaded_epoch = None


def _interpret(loop: Any, state: dict[str, Any]) -> _Checkpoint:
    epochs = loop.epoch_progress.current
    progress = loop.epoch_loop.batch_progress
    batches = progress.current
    is_from_batch_end = batches.completed < batches.processed
    if is_from_batch_end or epochs.processed < epochs.started:
        if not progress.is_last_batch or batches.processed < batches.ready:
            return _Checkpoint(state, epochs.processed, _Stage.INSIDE)
        return _Checkpoint(state, epochs.processed, _Stage.ENDED if is_from_batch_end else _Stage.LAST_VALIDATION)
    # A loader may have fewer batches than its length.
    is_early = batches.processed > 0 and not progress.is_last_batch and epochs.ready == epochs.started
    was_stopped = is_early and state.get(_WAS_STOPPED, True)
    return _Checkpoint(state, epochs.processed - 1, _Stage.STOPPED if was_stopped else _Stage.ENDED)


def _resume(loop: Any, checkpoint: _Checkpoint) -> None:
    """Gives the loaders their positions, and the loop the epoch that follows from them."""
    loaders = _loaders(loop)
    if _POSITIONS in checkpoint.state:
        positions = select_positions(loop.trainer, loaders, checkpoint.state[_POSITIONS])
    else:
        states = _lightning_states(loop, checkpoint.state)
        positions = [LoaderPosition.of_state(loader, states.get(place)) for place, loader in enumerate(loaders)]
    refused = _refused_places(loop, checkpoint, positions)
    for place in refused:
        positions[place] = LoaderPosition()

    # Those without a position in the saved epoch, unless the program has loaded one.
    lacking = [each for place, each in _orders(loop).items() if not positions[place].is_exact() and each._loaded_epoch is None]
    if checkpoint.stage in (_Stage.INSIDE, _Stage.STOPPED):
        is_inside = not (lacking and (refused or _selects_later_epoch(loop, checkpoint)))
    else:
        is_inside = checkpoint.stage is _Stage.LAST_VALIDATION

    epoch = checkpoint.epoch if is_inside else checkpoint.epoch + 1
    for loader, position in zip(loaders, positions):
        _load(loop, loader, position, epoch, is_inside=is_inside)
    loop._combined_loader_states_to_load = []
    if not is_inside:
        _leave_epoch(loop, epoch)
        return

    if checkpoint.stage is _Stage.LAST_VALIDATION:
        for sampler in set(lacking) & set(map(sampler_of, loaders)):
            sampler._move(epoch, sampler._length())
    elif loop.epoch_loop.batch_progress.current.processed:
        _run(loop).lacking = lacking
    _enter_epoch(loop, checkpoint)


def _refused_places(loop: Any, checkpoint: _Checkpoint, positions: list[LoaderPosition]) -> list[int]:
    """The loaders that have other data now. Raises ValueError if a position that the training needs would be lost."""
    samplers = _orders(loop)
    refusals = {place: error for place, each in samplers.items() if (error := positions[place].refusal(each))}
    may_differ = checkpoint.stage is not _Stage.INSIDE
    if checkpoint.stage is _Stage.STOPPED:
        # The rest of the epoch is given up only for data that is all new.
        may_differ = loop.trainer.strategy.reduce_boolean_decision(len(refusals) == len(samplers), all=True)
    is_replaced = checkpoint.stage is _Stage.ENDED and loop.trainer.reload_dataloaders_every_n_epochs

    for place, error in refusals.items():
        is_chosen = samplers[place]._loaded_epoch is not None or _selects_later_epoch(loop, checkpoint)
        continues = isinstance(_loaders(loop)[place], PackedLoader) or positions[place].shares_source(samplers[place])
        is_other_data = may_differ and not continues
        if not (is_chosen or is_replaced or is_other_data):
            raise ValueError(f"{error}. {_skipping_advice(checkpoint.epoch)}") from None
    return list(refusals)


def _selects_later_epoch(loop: Any, checkpoint: _Checkpoint) -> bool:
    return any(each._requested_epoch is not None and each._requested_epoch > checkpoint.epoch for each in _orders(loop).values())


def _skipping_advice(epoch: int) -> str:
    return f"To give up the saved position and begin the next epoch, call sampler.set_epoch({epoch + 1}) when you make the loader"


def _load(loop: Any, loader: Any, position: LoaderPosition, epoch: int, *, is_inside: bool) -> None:
    """Only a load of the program keeps its `_loaded_epoch`, so another `fit` may return to an earlier epoch."""
    sampler = sampler_of(loader)
    if sampler is None:
        # A PackedLoader continues through the epochs. Lightning loads other loaders whenever it restarts.
        if position.loader is not None and (is_inside or loop.restarting or order_of(loader) is not None):
            loader.load_state_dict(position.loader)
        return

    # An earlier `fit` may have left the sampler inside of this epoch, and a save after it has begun a pass of the loader.
    if sampler._loaded_epoch is None:
        sampler._move(epoch, 0)
    if getattr(loader, "_initial_iter_for_state_dict", False):
        loader._iterator = None
        loader._initial_iter_for_state_dict = False
    if is_inside and position.loader is not None:
        loader.load_state_dict(position.loader)
        _run(loop).loaded.append(sampler)
    # Only the next epoch of a mix depends on the epochs before it.
    elif position.sampler is not None and (position.is_counted if is_inside else sampler._mix):
        sampler.load_state_dict(position.sampler)
        sampler._loaded_epoch = None
    sampler.set_epoch(epoch)


def _enter_epoch(loop: Any, checkpoint: _Checkpoint) -> None:
    _set_epochs(loop, checkpoint.epoch, checkpoint.epoch + 1)
    progress = loop.epoch_loop.batch_progress
    progress.is_last_batch = checkpoint.stage is _Stage.LAST_VALIDATION
    # A step that did not end is repeated.
    for batches in progress.current, progress.total:
        batches.ready = batches.started = batches.processed
    loop.restarting = True


def _leave_epoch(loop: Any, following: int) -> None:
    """Lightning then begins the epoch `following` as it does without a checkpoint."""
    _set_epochs(loop, following, following)
    progress = loop.epoch_loop.batch_progress
    if progress.current.completed < progress.current.processed:
        progress.increment_completed()
        loop.epoch_loop._batches_that_stepped += 1
    progress.reset_on_run()
    # The property of this class stays true with `max_steps`.
    loop._restarting = loop.epoch_loop.restarting = False


def _set_epochs(loop: Any, ended: int, begun: int) -> None:
    for epochs in loop.epoch_progress.current, loop.epoch_progress.total:
        epochs.processed = epochs.completed = ended
        epochs.ready = epochs.started = begun


def _refuse_lacking(loop: Any) -> None:
    if any(sampler._loaded_epoch is None for sampler in _run(loop).lacking):
        raise ValueError(
            f"the checkpoint is from batch {loop.epoch_loop.batch_progress.current.processed} of an epoch, and lacks the "
            "position of the ResumableSampler. Several loaders or a batch sampler of your own need StatefulDataLoader to save "
            "it, and ranks with their own data need the same number of ranks. "
            + _skipping_advice(loop.epoch_progress.current.processed)
        )


def _correct_count(loop: Any) -> None:
    """Makes Lightning's count of batches agree with the positions of the samplers."""
    loaders = _loaders(loop)
    progress = loop.epoch_loop.batch_progress
    counted = progress.current
    limit = loop.trainer.num_training_batches
    done = limit if progress.is_last_batch and limit != float("inf") else counted.processed
    for loader in loaders:
        sampler = sampler_of(loader)
        if progress.is_last_batch or sampler is None or not sampler._loads or not (batch_size := batch_size_of(loader)):
            continue
        remaining, partial = divmod(len(sampler._places()), batch_size)
        own = len(loader) - remaining - (partial > 0 and not getattr(loader.batch_sampler, "drop_last", False))
        if len(loaders) == 1:
            # Lightning notices `limit_train_batches` only when a batch reaches it exactly.
            done = min(own, limit - 1) if limit < len(loader) else own
        # One count cannot be corrected for all of them. A shorter loader starts again, or has ended.
        elif own != len(loader) and (done - own) % len(loader):
            raise ValueError("several training loaders resume inside of an epoch only with the same devices and batch sizes")

    # A checkpoint is saved before its batch counts as completed.
    counted.completed += done - counted.processed
    counted.ready = counted.started = counted.processed = done
    if _counted_batch_size(loop):
        run = _run(loop)
        run.resumed_sampler = copy.copy(_orders(loop)[0])
        run.resumed_batches = done


def _is_stopped(loop: Any) -> bool:
    trainer = loop.trainer
    return bool(trainer.should_stop or 0 <= trainer.max_steps <= trainer.global_step)


def _run(loop: Any) -> _LoaderRun:
    return _runs.setdefault(loop._combined_loader, _LoaderRun())


def _loaders(loop: Any) -> list[Any]:
    return [] if loop._combined_loader is None else loop._combined_loader.flattened


def _orders(loop: Any) -> dict[int, ResumableSampler]:
    """By the place of their loader."""
    return {place: sampler for place, sampler in enumerate(map(order_of, _loaders(loop))) if sampler is not None}


def _lightning_states(loop: Any, state: dict[str, Any]) -> dict[int, Any]:
    """By the place of their loader."""
    places = [place for place, each in enumerate(_loaders(loop)) if is_stateful(each)]
    states = state.get(_LOADERS, ())
    return dict(zip(places, states)) if len(places) == len(states) else {}


def _counted_batch_size(loop: Any) -> int | None:
    """The batch size of a single loader whose whole position follows from Lightning's count."""
    loaders = _loaders(loop)
    return batch_size_of(loaders[0]) if len(loaders) == 1 and not has_own_state(loaders[0]) else None


def _trained_batches(loop: Any, sampler: ResumableSampler) -> int:
    """Those of its epoch. At the start of an epoch, Lightning's count is still that of the last one."""
    is_ahead = sampler._requested_epoch is not None and sampler.epoch >= loop.epoch_progress.current.started
    return 0 if is_ahead else loop.epoch_loop.batch_progress.current.processed
