"""`Lookahead`: draws items early, while a sampler below them keeps the position of the last item that was handed out.

It works through any iterable in between, such as a BatchSampler, `islice`, or a generator that calls `set_epoch`.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import Any

# The object, its attribute and the value.
Assignments = tuple[tuple[Any, "Deferred", Any], ...]

# The lookaheads that are drawing, by thread.
DRAWING: dict[int, Lookahead] = {}


class Lookahead:
    """Inside of its `with` blocks, this thread has its own values of all `Deferred` attributes."""

    def __init__(self) -> None:
        self.values: dict[tuple[int, str], tuple[Any, Deferred, Any]] = {}
        self.assigned: dict[tuple[int, str], None] = {}
        self.outer: Lookahead | None = None

    def __enter__(self) -> None:
        self.outer = current_lookahead()
        DRAWING[get_ident()] = self

    def __exit__(self, *_: object) -> None:
        if self.outer:
            DRAWING[get_ident()] = self.outer
        else:
            del DRAWING[get_ident()]

    def take(self) -> Assignments:
        """The assignments since the last call, for `publish`. A rollback may have undone some."""
        if not self.assigned:
            return ()
        assignments = tuple(self.values[key] for key in self.assigned if key in self.values)
        self.assigned.clear()
        return assignments


class Deferred:
    """An attribute that a lookahead does not change. Its value is in the `__dict__`, so copies and pickles have it.

    on_publish: gets the object and a deferred value, and returns the value to assign.
    """

    def __init__(self, on_publish: Callable[[Any, Any], Any] | None = None) -> None:
        self.on_publish = on_publish

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, holder: Any, owner: type | None = None) -> Any:
        if holder is None:
            return self
        lookahead = current_lookahead()
        while lookahead:
            if assignment := lookahead.values.get((id(holder), self.name)):
                return assignment[2]
            lookahead = lookahead.outer
        return vars(holder).get(self.name)

    def __set__(self, holder: Any, value: Any) -> None:
        lookahead = current_lookahead()
        if lookahead and self.name in vars(holder):
            lookahead.values[id(holder), self.name] = holder, self, value
            lookahead.assigned[id(holder), self.name] = None
        else:
            vars(holder)[self.name] = value


def current_lookahead() -> Lookahead | None:
    return DRAWING.get(get_ident())


def publish(assignments: Assignments) -> None:
    """Call it when the item that caused them is handed out."""
    for holder, attribute, value in assignments:
        attribute.__set__(holder, attribute.on_publish(holder, value) if attribute.on_publish else value)
