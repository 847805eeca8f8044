"""`Mount`: access to a mount through the hidden directory `.torchfs` at its root. The TorchFS repository describes its files in
docs/mount/schedule.md (`schedule`) and docs/mount/stats.md (`stats`, `version`)."""

from __future__ import annotations

import errno
import json
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar, Union

PathLike = Union[str, "os.PathLike[str]"]
Result = TypeVar("Result")

# The first release whose mounts get orders.
_RELEASE_MIN = (0, 7)

# Restarts of a mount that one request outlasts.
_RESTARTS_MAX = 3

# Lines per write. This limits a write to some hundred KiB for any length of the order.
_LINES_PER_WRITE = 16384

# Explanations of errno values for orders.
_REASONS: dict[int | None, str] = {
    errno.EROFS: "`remount,ro` made the mount read-only, and it accepts no orders: unmount it, then mount it with `-o ro`"
}


class Mount:
    """The TorchFS mount at `point`. Only `find_mount` checks that it exists."""

    def __init__(self, point: PathLike) -> None:
        self.point = os.path.realpath(point)

    def __fspath__(self) -> str:
        return self.point

    def __repr__(self) -> str:
        return f"Mount({self.point!r})"

    def announce(self, header: dict[str, Any], lines: Iterable[str]) -> None:
        """Announces the order of an epoch, with one file per line.

        Raises OSError with the mount's reason if it does not accept the order.
        """
        try:
            # The mount reads the order at close, which reports errors.
            os.close(self._write(header, lines))
        except OSError as error:
            raise self._explained(error) from error

    def _announce_open(self, header: dict[str, Any], lines: Iterable[str]) -> int:
        """Like `announce`, but returns the open descriptor, for orders that last until it is closed."""
        descriptor = None
        try:
            descriptor = self._write(header, lines)
            os.fsync(descriptor)
        except OSError as error:
            if descriptor is not None:
                _close_quietly(descriptor)
            raise self._explained(error) from error
        return descriptor

    def announced(self) -> dict[str, Any]:
        """The announced orders as reported by the mount. Empty if it does not respond."""
        try:
            report = self._read("schedule")
        except (OSError, ValueError):
            return {}
        return report if isinstance(report, dict) else {}

    def forget(self) -> None:
        """Withdraws all orders of the current user. Root withdraws those of all users."""
        descriptor = self._open()
        try:
            # An empty text works, too, but only some time after close: until then, more text could follow.
            _write_all(descriptor, b"\n")
        finally:
            os.close(descriptor)

    def stats(self) -> dict[str, Any]:
        """The counters of the mount since its server began."""
        return self._read("stats")

    def _obstacle(self) -> str | None:
        """Why the mount gets no orders, if it is too old."""
        version = across_restart(Path(self._file("version")).read_text).strip()
        release = re.match(r"(\d+)\.(\d+)", version)
        if release and (int(release[1]), int(release[2])) < _RELEASE_MIN:
            return f"the mount of torchfs {version} at {self.point} is too old: mount it again with a newer torchfs"
        return None

    def _restarts(self) -> bytes | None:
        """A value that changes when the server of the mount is replaced, and its orders are gone."""
        try:
            return os.getxattr(self.point, "system.torchfs.restarts")
        except OSError:
            return None

    def _read(self, name: str) -> Any:
        def read() -> Any:
            with open(self._file(name), encoding="utf-8") as file:
                return json.load(file)

        return across_restart(read)

    def _file(self, name: str) -> str:
        return os.path.join(self.point, ".torchfs", name)

    def _open(self) -> int:
        # Without O_CREAT, so that no file is created outside of a mount.
        return os.open(self._file("schedule"), os.O_WRONLY | os.O_TRUNC)

    def _explained(self, error: OSError) -> OSError:
        # The mount explains EINVAL in words. Other errno values have no explanation there.
        reason = self.announced().get("error") if error.errno == errno.EINVAL else _REASONS.get(error.errno)
        return OSError(error.errno, reason or error.strerror, self._file("schedule"))

    def _write(self, header: dict[str, Any], lines: Iterable[str]) -> int:
        remaining = iter(lines)
        descriptor = self._open()
        try:
            some = [json.dumps(header)]
            while some:
                _write_all(descriptor, ("\n".join(some) + "\n").encode())
                some = list(islice(remaining, _LINES_PER_WRITE))
        except BaseException:
            _close_quietly(descriptor)
            raise
        return descriptor


def across_restart(work: Callable[[], Result]) -> Result:
    """Repeats `work` with a file of `.torchfs` if the server of the mount was replaced meanwhile."""
    for _ in range(_RESTARTS_MAX):
        try:
            return work()
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
    return work()


def _write_all(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def _close_quietly(descriptor: int) -> None:
    """Closes a file after another error, which is the one to report."""
    with suppress(OSError):
        os.close(descriptor)
