"""`StandIn`: an object that frameworks cannot tell from the sampler or iterator inside of it."""

from __future__ import annotations

from typing import Any


class _Attributes:
    """Provides the real `__dict__`, which `StandIn` hides."""


class StandIn(_Attributes):
    """Has the class and the attributes of `_stands_for`. Only names that a subclass defines are its own."""

    _stands_for: Any = None

    # isinstance asks for this, also for protocols such as torchdata's Stateful.
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self) if self._stands_for is None else self._stands_for.__class__

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        return getattr(self._stands_for, "__dict__", {})

    def __dir__(self) -> list[str]:
        return sorted({*dir(type(self)), *dir(self._stands_for)})

    def __getattr__(self, name: str) -> Any:
        # copy and pickle look for special methods on the instance, and would get a result without the stand-in.
        if self._stands_for is None or (name.startswith("__") and name.endswith("__")):
            raise AttributeError(name)
        return getattr(self._stands_for, name)

    def __setattr__(self, name: str, value: Any) -> None:
        inner = self._stands_for
        if hasattr(type(self), name) or not (hasattr(inner, "__dict__") or hasattr(inner, name)):
            object.__setattr__(self, name, value)
        else:
            setattr(inner, name, value)

    def __delattr__(self, name: str) -> None:
        try:
            object.__delattr__(self, name)
        except AttributeError:
            delattr(self._stands_for, name)


def own_attributes(stand_in: StandIn) -> dict[str, Any]:
    return vars(_Attributes)["__dict__"].__get__(stand_in)


def unwrapped(value: Any) -> Any:
    """The object behind all stand-ins."""
    while isinstance(value, StandIn):
        value = value._stands_for
    return value
