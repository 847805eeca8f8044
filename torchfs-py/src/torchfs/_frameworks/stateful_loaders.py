"""Makes torchdata's `StatefulDataLoader` resume at the position of its `ResumableSampler`.

With `batch_sampler=`, torchdata saves only a count, and *replays* the pass to skip so many batches. That needs the same pass
again, so the state gets its start and its number of ranks.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from copy import deepcopy
from functools import wraps
from typing import Any

from torchfs.resumable import ResumableSampler

# A key of torchdata that such a loader leaves at None. With a new key, `torch.distributed.checkpoint` would refuse older states.
_PASS = "_index_sampler_state"


def adapt(loader_class: Any) -> None:
    load = loader_class.load_state_dict
    save = loader_class.state_dict
    start = loader_class._get_iterator

    @wraps(load)
    def load_with_epoch(loader: Any, state_dict: Any) -> None:
        # The original applies a state only when it starts. A loop that begins at `sampler.epoch` needs the epoch before that.
        load(loader, state_dict)
        sampler = sampler_of(loader)
        if sampler is not None and state_dict:
            saved = _saved_pass(loader, state_dict)
            sampler._expect_state(saved["start"] if saved else state_dict)

    @wraps(save)
    def save_with_pass(loader: Any) -> Any:
        sampler = sampler_of(loader)
        if sampler is None:
            return save(loader)
        # The original would begin the pass before the program has selected its epoch.
        if loader.next_iter_state:
            return deepcopy(loader.next_iter_state)
        state = save(loader)
        if not is_replayed(loader):
            return state
        # After `set_epoch`, the count is still that of the last pass.
        has_begun = sampler._drawn > 0 or getattr(loader._iterator, "_replayed_epoch", None) == sampler.epoch
        saved = {"start": sampler._state(0), "ranks": int(sampler.num_replicas), "has_begun": has_begun}
        return _with_main_state(state, {_PASS: json.dumps(saved)})

    @wraps(start)
    def start_saved_pass(loader: Any) -> Any:
        sampler = sampler_of(loader)
        if sampler is None or not loader.next_iter_state or not is_replayed(loader):
            return start(loader)
        if saved := _saved_pass(loader, loader.next_iter_state):
            loader.next_iter_state = _replay(sampler, saved, loader.next_iter_state)
        iterator = start(loader)
        iterator._replayed_epoch = sampler.epoch
        return iterator

    loader_class.load_state_dict = load_with_epoch
    loader_class.state_dict = save_with_pass
    loader_class._get_iterator = start_saved_pass


def sampler_of(loader: Any) -> ResumableSampler | None:
    sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))
    return sampler if isinstance(sampler, ResumableSampler) else None


def is_replayed(loader: Any) -> bool:
    """Whether it is a StatefulDataLoader whose batch sampler has no state."""
    batches = getattr(loader, "batch_sampler", None)
    if batches is None or not hasattr(loader, "next_iter_state") or hasattr(batches, "state_dict"):
        return False
    # torchdata's own has its state in its iterator.
    return not type(batches).__iter__.__module__.startswith("torchdata.")


def has_yielded(state: Any) -> bool:
    """False for the state of a StatefulDataLoader before its first batch."""
    if not isinstance(state, Mapping):
        return False
    if "_snapshot" in state:
        return bool(state["_snapshot"]["_snapshot_step"] or state["_steps_since_snapshot"])
    return bool(state.get("_num_yielded", True))


def sampler_state_in(state: Any) -> dict[str, Any] | None:
    """The state of the ResumableSampler in that of a StatefulDataLoader."""
    if not isinstance(state, Mapping):
        return None
    if "consumed" in state and "epoch" in state:
        return dict(state)
    keys = ("_snapshot", "_main_snapshot", "_sampler_iter_state", "sampler_iter_state")
    return next(filter(None, (sampler_state_in(state.get(key)) for key in keys)), None)


def _replay(sampler: ResumableSampler, saved: dict[str, Any], state: dict[str, Any]) -> dict[str, Any]:
    """Moves `sampler` to the start of the saved pass, and returns the state for the loader."""
    requested = sampler._requested_epoch
    sampler._take_ranks()
    sampler.load_state_dict(saved["start"])
    if requested is not None:
        sampler.set_epoch(requested)

    is_finished = state["_iterator_finished"]
    if is_finished and saved["has_begun"] and requested is None and sampler._continues_by_itself():
        sampler.set_epoch(sampler.epoch + 1)
    if sampler.epoch > saved["start"]["epoch"] or not saved["has_begun"]:
        return {**_with_main_state(state, {"_sampler_iter_yielded": 0}), "_steps_since_snapshot": 0, "_iterator_finished": False}
    if is_finished and requested is None:
        return state
    if is_finished:
        # torchdata would repeat the epoch. No number of ranks has more batches than samples.
        return {**_with_main_state(state, {"_sampler_iter_yielded": sampler._length()}), "_iterator_finished": False}
    if saved["ranks"] != sampler.num_replicas:
        raise ValueError(
            f"the state of this loader counts the batches of {saved['ranks']} ranks, and cannot resume with "
            f"{sampler.num_replicas}: give the StatefulDataLoader sampler= and batch_size=, not batch_sampler="
        )
    return state


def _saved_pass(loader: Any, state: dict[str, Any]) -> dict[str, Any] | None:
    """States of earlier releases have none."""
    text = state.get("_snapshot", {}).get("_main_snapshot", state).get(_PASS)
    return json.loads(text) if isinstance(text, str) and is_replayed(loader) else None


def _with_main_state(state: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    """A copy of `state` with other values for the main process."""
    if "_snapshot" not in state:
        return {**state, **values}
    snapshot = state["_snapshot"]
    return {**state, "_snapshot": {**snapshot, "_main_snapshot": {**snapshot["_main_snapshot"], **values}}}
