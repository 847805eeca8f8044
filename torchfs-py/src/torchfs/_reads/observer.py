"""`Observer`: a process that runs jobs with loaders, so that the calling process neither inspects reads nor holds them."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from typing import Any

from torchfs._reads import linux
from torchfs._reads.observed_loader import describe_exit

_EXIT_SECONDS = 10

# Takes the requests, and yields responses.
Job = Callable[[Iterator[Any]], Generator[Any, None, None]]


class Observer:
    """It ends with the thread that has made it. The waits of its job have their own deadlines."""

    def __init__(self, job: Job) -> None:
        context = multiprocessing.get_context("fork")
        self.connection, theirs = context.Pipe()
        with theirs:
            self._process = context.Process(target=_run, args=(job, theirs, os.getpid()))
            self._process.start()

    def has_ended(self) -> bool:
        return not self._process.is_alive()

    def receive(self, while_waiting: Callable[[], object] = object) -> Any:
        """The next response. Raises the exception of the job. `while_waiting` is called once a second."""
        try:
            while_waiting()
            while not self.connection.poll(1):
                while_waiting()
                if self.has_ended() and not self.connection.poll():
                    raise EOFError
            response = self.connection.recv()
        except (EOFError, ConnectionError):
            self._process.join(_EXIT_SECONDS)
            raise RuntimeError(f"a process that records reads {describe_exit(self._process.exitcode)}") from None
        if isinstance(response, Exception):
            raise response
        return response

    def close(self) -> None:
        self._process.terminate()
        self._process.join(_EXIT_SECONDS)
        self._process.kill()
        self._process.join(_EXIT_SECONDS)
        self.connection.close()


def _run(job: Job, connection: Connection, caller: int) -> None:
    # Finalizers of the caller's garbage must not run here, and neither must its exit handlers.
    gc.freeze()
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, _unwind)
        linux.end_with_parent(caller, signal.SIGTERM)
        with closing(job(iter(connection.recv, None))) as responses:
            for response in responses:
                connection.send(response)
    except Exception as error:
        with suppress(OSError):
            connection.send(error)
    finally:
        os._exit(1)


def _unwind(*_: Any) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # Within a finalizer, the exception would only be printed. The loader ends with this process.
    sys.unraisablehook = lambda _: os._exit(1)
    sys.exit()
