"""`SigtermDelay`: lets an upload use the grace period between SIGTERM and SIGKILL."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable

# If another rank has died, the upload never ends. Schedulers send SIGKILL earlier.
_DELAY_SECONDS_MAX = 600
_POLL_SECONDS = 0.1


class SigtermDelay:
    """Until `release`, SIGTERM ends the process only once `is_done` returns true. A program's own handler stays in place."""

    def __init__(self, is_done: Callable[[], bool]) -> None:
        self._is_done = is_done
        self._pid = os.getpid()
        self._is_pending = False
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)

    def release(self) -> None:
        """Does not return if SIGTERM has arrived."""
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if self._is_pending:
                signal.raise_signal(signal.SIGTERM)

    def _handle(self, *_: object) -> None:
        """It must not wait: the interrupted code may hold a lock that the upload needs."""
        if signal.getsignal(signal.SIGTERM) != self._handle:
            # A later handler of the program passes the signal on. It would not have called the default action.
            return
        was_pending = self._is_pending
        self._is_pending = True
        if os.getpid() != self._pid:
            self.release()
        elif not was_pending:
            # Python must wait for it: the signal may also end the workers of a loader, which raises in the training loop.
            threading.Thread(target=self._exit_when_done, name="torchfs-sigterm", daemon=False).start()

    def _exit_when_done(self) -> None:
        """The main thread may never get to `release`, as in a collective with a rank that has ended."""
        deadline = time.monotonic() + _DELAY_SECONDS_MAX
        try:
            while not self._is_done() and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
        finally:
            os._exit(128 + signal.SIGTERM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
