"""Warnings. Announcing is optional, so its errors must not stop a training."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

_Result = TypeVar("_Result")

# The packages that rebuild data loaders and drive samplers.
FRAMEWORKS = frozenset({"accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "torchdata", "transformers"})
LIBRARIES = FRAMEWORKS | {"torch", "torchfs"}


def package_of(module: str | None) -> str:
    return (module or "").partition(".")[0]


def name_of(sampler: Any) -> str:
    """The class of the sampler that the program has made. Loaders and frameworks put their batch samplers around it."""
    while package_of(sampler.__class__.__module__) in LIBRARIES:
        inner = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
        if inner is None or inner is sampler:
            break
        sampler = inner
    return sampler.__class__.__name__


def quietly(work: Callable[..., _Result], *arguments: Any) -> _Result | None:
    """The result of `work`, or None and a warning if it fails."""
    try:
        return work(*arguments)
    except Exception as error:
        warn(f"an order is not announced, but training continues: {error}")
        return None


def warn(message: str) -> None:
    """Warns about the calling line outside of this package, PyTorch and the frameworks."""
    level = 1
    frame: FrameType = sys._getframe()
    while frame.f_back and package_of(frame.f_globals.get("__name__")) in LIBRARIES:
        level, frame = level + 1, frame.f_back
    warnings.warn(f"torchfs: {message}", RuntimeWarning, stacklevel=level)
