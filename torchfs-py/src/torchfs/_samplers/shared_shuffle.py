"""`SharedShuffle`: gives the real iterator of a sampler the permutation that its rehearsal has just computed."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.overrides import TorchFunctionMode


class _Shuffle(NamedTuple):
    permutation: torch.Tensor
    state_before: torch.Tensor
    state_after: torch.Tensor


class SharedShuffle(TorchFunctionMode):
    """Remembers the first `torch.randperm(length, generator=...)` in its `with` blocks. Callers must not change the result.

    A call with the same length and generator state gets that tensor, and its generator advances as if it had shuffled.
    """

    _first: _Shuffle | None = None

    def forget(self) -> None:
        self._first = None

    def __torch_function__(self, function: Any, _: Any, arguments: Any = (), keywords: Any = None) -> Any:
        keywords = keywords or {}
        generator = keywords.get("generator")
        if function is not torch.randperm or generator is None or keywords.keys() - {"generator", "device"}:
            return function(*arguments, **keywords)

        first = self._first
        state = generator.get_state()
        if first and arguments == (len(first.permutation),) and torch.equal(state, first.state_before):
            generator.set_state(first.state_after)
            return first.permutation
        permutation = function(*arguments, **keywords)
        self._first = first or _Shuffle(permutation, state, generator.get_state())
        return permutation
