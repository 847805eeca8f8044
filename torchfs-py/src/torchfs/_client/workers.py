"""`Workers`: threads that belong to one transfer, and end with it.

A `ThreadPoolExecutor` refuses work once the main thread has ended. A background save, or one in `atexit`, runs later than that.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeVar

_Result = TypeVar("_Result")


class Workers:
    """Starts jobs in their order. The owner bounds the number of unfinished jobs, and each job has its own deadline."""

    def __init__(self, count: int, name: str) -> None:
        self._count = count
        self._name = name
        self._threads: list[threading.Thread] = []
        self._jobs: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._is_closed = False

    def submit(self, job: Callable[[], _Result]) -> Future[_Result]:
        if len(self._threads) < self._count:
            thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            # Early releases of Python 3.12 start no thread while they shut down. The result is the same without one.
            with suppress(RuntimeError):
                thread.start()
                self._threads.append(thread)

        future: Future[_Result] = Future()
        if self._threads:
            self._jobs.put((future, job))
        else:
            future.set_result(job())
        return future

    def close(self) -> None:
        """Drops the jobs that have not started, and waits for the others."""
        self._is_closed = True
        for _ in range(self._count):
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        for future, job in iter(self._jobs.get, None):
            if self._is_closed:
                future.cancel()
                continue
            try:
                future.set_result(job())
            except BaseException as error:
                future.set_exception(error)
