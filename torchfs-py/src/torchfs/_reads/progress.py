"""`PassProgress`: one line that a terminal rewrites, or a line now and then for a log."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from datetime import timedelta

_TERMINAL_SECONDS = 0.2
_LOG_SECONDS = 30.0


class PassProgress:
    """Ranks share their output, so all but the main one report seldom."""

    def __init__(self, total: int, *, is_main_rank: bool) -> None:
        self._total = total
        self._is_terminal = is_main_rank and getattr(sys.stderr, "isatty", bool)()
        self._log_seconds = _LOG_SECONDS if is_main_rank else 10 * _LOG_SECONDS
        self._began = time.monotonic()
        self._due = self._began
        self._first_count: int | None = None

    def show(self, count: int) -> None:
        """`count` includes the samples of other ranks and of earlier runs."""
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + (_TERMINAL_SECONDS if self._is_terminal else self._log_seconds)

        count = min(count, self._total)
        line = f"recording reads: {count:,} of {self._total:,} samples"
        if self._first_count is None:
            self._first_count = count
        elif count > self._first_count:
            rate = (count - self._first_count) / (now - self._began)
            line += f", {rate:,.0f}/s, {timedelta(seconds=round((self._total - count) / rate))} left"
        self._write_line(line)

    def finish(self) -> None:
        duration = timedelta(seconds=round(time.monotonic() - self._began))
        self._write_line(f"recorded the reads of {self._total:,} samples in {duration}")

    def close(self) -> None:
        if self._is_terminal:
            _write("\n")

    def _write_line(self, line: str) -> None:
        _write(f"\rtorchfs: {line}\x1b[K" if self._is_terminal else f"torchfs: {line}\n")


def _write(text: str) -> None:
    # A closed or full log does not end the pass.
    with suppress(OSError, ValueError):
        print(text, end="", file=sys.stderr, flush=True)
