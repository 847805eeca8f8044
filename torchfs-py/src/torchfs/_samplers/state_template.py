"""`StateTemplate`: a state of a sampler into which `torch.distributed.checkpoint.load` can also load an earlier release's.

That function fills the present state, and fails if the checkpoint lacks one of its keys. A state of live data lacks `snapshot`.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterator
from types import FrameType
from typing import Any

_LOADER = "torch.distributed.checkpoint.state_dict_loader"
_FIRST_KEYS = ("seed", "epoch", "consumed")

# `shuffle` in the state of a full shuffle: the order of DistributedSampler, and that of `KeyedPermutation`.
SHUFFLE_STORED, SHUFFLE_COMPUTED = 1, 4


class StateTemplate(dict[str, Any]):
    """Hides the later keys from a load whose checkpoint has none. They keep their values, so they match the sampler."""

    def items(self) -> Any:
        for frame in _loader_frames():
            stored = getattr(frame.f_locals.get("metadata"), "state_dict_metadata", None)
            if not stored:
                continue
            samplers = [key.removesuffix("consumed") for key in stored if key.endswith("consumed")]
            if "window" not in self and not any(f"{sampler}fingerprint" in stored for sampler in samplers):
                if self.get("shuffle") == SHUFFLE_COMPUTED:
                    # A release without these keys computed no order.
                    self["shuffle"] = SHUFFLE_STORED
                return {key: self[key] for key in _FIRST_KEYS}.items()
            if not any(f"{sampler}snapshot" in stored for sampler in samplers):
                return {key: value for key, value in super().items() if key != "snapshot"}.items()
        return super().items()

    def __reduce__(self) -> Any:
        # `torch.load` accepts this class with `weights_only`.
        return OrderedDict, (), None, None, iter(super().items())

    def __deepcopy__(self, memo: Any) -> StateTemplate:
        return StateTemplate(self)


def loadable(state: dict[str, Any]) -> dict[str, Any]:
    """A template if `state` may become one: during a load, or before the first sample. Any other stays a plain dict."""
    is_template = _LOADER in sys.modules and (not state["consumed"] or any(_loader_frames()))
    return StateTemplate(state) if is_template else state


def _loader_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == _LOADER:
            yield frame
        frame = frame.f_back
