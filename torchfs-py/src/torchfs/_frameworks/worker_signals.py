"""Protects the save at SIGTERM from the death of a loader's workers. torchrun and schedulers signal all processes of a job.

A shielded worker has SIGTERM blocked from its start. It ends when its parent sends that signal, or has died.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial, wraps
from multiprocessing.context import SpawnProcess
from multiprocessing.process import BaseProcess
from typing import Any

_POLL_SECONDS = 1

_is_shielding = False


def begin_shielding() -> None:
    """Applies to the workers that start from now on."""
    global _is_shielding
    _adapt_start()
    _is_shielding = True


def end_shielding() -> None:
    global _is_shielding
    _is_shielding = False


@contextmanager
def delaying_worker_errors() -> Iterator[None]:
    """When a worker has died, PyTorch's handler of SIGCHLD raises in whatever code runs. This calls it after the block."""
    handler = signal.getsignal(signal.SIGCHLD) if hasattr(signal, "SIGCHLD") else None
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return

    received: list[int] = []
    try:
        signal.signal(signal.SIGCHLD, lambda number, _: received.append(number))
        yield
    finally:
        signal.signal(signal.SIGCHLD, handler)
        if received:
            handler(signal.SIGCHLD, None)


@cache
def _adapt_start() -> None:
    """A `worker_init_fn` would come too late: a new worker can take seconds to get there."""
    start = BaseProcess.start

    @wraps(start)
    def start_shielded(process: Any) -> None:
        # PyTorch and torchdata use this name.
        if not _is_shielding or getattr(getattr(process, "_target", None), "__name__", None) != "_worker_loop":
            return start(process)
        if (process._start_method or multiprocessing.get_start_method()) == "forkserver":
            # The signal would end the server, and its workers with it.
            process._Popen = SpawnProcess._Popen
        process._target = partial(_run_worker, process._target, os.getpid())
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            start(process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    BaseProcess.start = start_shielded  # type: ignore[method-assign, assignment]


def _run_worker(loop: Callable[..., None], parent: int, /, *args: Any, **kwargs: Any) -> None:
    threading.Thread(target=_exit_with_parent, args=(parent,), name="torchfs-sigterm", daemon=True).start()
    loop(*args, **kwargs)


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        received = signal.sigtimedwait({signal.SIGTERM}, _POLL_SECONDS)
        if received and received.si_pid == parent:
            break
    # As PyTorch's own handler does. The loader would report another code as a failure.
    os._exit(0)
