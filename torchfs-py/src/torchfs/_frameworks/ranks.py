"""How the ranks of a `transformers.Trainer` wait for each other. No collective lasts as long as a transfer."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

_Result = TypeVar("_Result")

# Ranks that wait for a transfer meet this often, so that a long one exceeds no timeout of a collective.
POLL_SECONDS = 0.2


def gather(value: Any) -> list[Any]:
    """The value of each rank. No rank returns before all have called."""
    from accelerate.utils import gather_object

    return gather_object([value])


def run_together(function: Callable[[], _Result], *, is_active: bool = True) -> _Result | None:
    """Calls `function` on the active ranks, and returns when it has ended on all. If it has raised on one, all raise.

    The wait needs no further limit, because each request of a transfer has a deadline.
    """
    outcome: Future[_Result | None] = Future()

    def run() -> None:
        try:
            outcome.set_result(function() if is_active else None)
        except BaseException as error:
            outcome.set_exception(error)

    # After Ctrl-C, the program must not wait for it.
    thread = threading.Thread(target=run, name="torchfs-transfer", daemon=True)
    thread.start()
    while not all(gather(bool(wait([outcome], POLL_SECONDS).done))):
        pass
    thread.join()

    failures = [each for each in gather(_portable(outcome.exception())) if each]
    if failures and outcome.exception() is None:
        raise failures[0]
    return outcome.result()


def _portable(error: BaseException | None) -> OSError | None:
    """The error for other ranks. Not each one can be pickled."""
    if isinstance(error, OSError):
        return OSError(error.errno, error.strerror or str(error), error.filename)
    if error is None:
        return None
    return OSError(errno.EIO, f"torchfs: another rank has failed: {type(error).__name__}: {error}")
