"""The oldest supported releases of other libraries, and what happens with a release that an adapter does not fit.

Such a library still imports, because most programs need none of its adapters. The error comes with the call that needs one.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from functools import wraps
from types import FrameType, ModuleType

from torchfs.notices import package_of

_Adapter = Callable[[ModuleType], None]

OLDEST_RELEASES = {"lightning": "2.5.5", "pytorch_lightning": "2.5.5", "torch": "2.9", "transformers": "4.57"}


class UnsupportedRelease(RuntimeError):
    """A library is too old, or has changed a part that an adapter wraps."""


def require_release(package: str, purpose: str) -> None:
    """Raises if the imported release of `package` is older than the oldest supported one."""
    oldest = OLDEST_RELEASES[package]
    if is_older(package, oldest):
        raise UnsupportedRelease(f"torchfs: {purpose} needs {package} {oldest} or newer, not {_release_of(package)}")


def is_older(package: str, release: str) -> bool:
    return _numbers(_release_of(package)) < _numbers(release)


def changed_release(module: ModuleType, purpose: str, cause: Exception) -> UnsupportedRelease:
    package = package_of(module.__name__)
    advice = f"upgrade torchfs, or install an earlier {package}"
    return UnsupportedRelease(f"torchfs: {purpose} does not work with {package} {_release_of(package)} ({cause}): {advice}")


class Feature:
    """Something that gives a wrong result in a module of another library, unless that is adapted."""

    def __init__(self, purpose: str) -> None:
        self.purpose = purpose
        # By the name of the module.
        self.refusals: dict[str, str] = {}

    def adapter(self, adapt: _Adapter) -> _Adapter:
        """A decorator that remembers why a module could not be adapted."""

        @wraps(adapt)
        def adapt_or_remember(module: ModuleType) -> None:
            try:
                adapt(module)
            except UnsupportedRelease as error:
                self.refusals[module.__name__] = str(error)
            except AttributeError as error:
                self.refusals[module.__name__] = str(changed_release(module, self.purpose, error))

        return adapt_or_remember

    def check_callers(self) -> None:
        """Raises if such a module has led to this call."""
        frame: FrameType | None = sys._getframe() if self.refusals else None
        while frame is not None:
            if refusal := self.refusals.get(frame.f_globals.get("__name__", "")):
                raise UnsupportedRelease(refusal)
            frame = frame.f_back


def _release_of(package: str) -> str:
    return str(getattr(sys.modules.get(package), "__version__", "of an unknown release"))


def _numbers(release: str) -> list[int]:
    """A build such as 2.9.0a0+git1234 counts as its release."""
    return [int(number) for number in re.findall(r"\d+", release)[:3]]


URL_CHECKPOINTS = Feature("a checkpoint by URL")
SAMPLER_POSITIONS = Feature("ResumableSampler")
