"""`NamedOrder`: one reader's sequence of epochs on a mount. It ends with the object or its process (docs/mount/schedule.md)."""

from __future__ import annotations

import errno
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, count
from typing import Any

from torchfs._client.control_files import across_restart
from torchfs._datasets.order_lines import range_lines
from torchfs._datasets.record_orders import SourceOrder
from torchfs.agent_mount import AgentMount
from torchfs.mount import Mount

# A mount accepts names of 200 bytes. The rest is for the suffix that makes a name unique.
_LABEL_BYTES_MAX = 150

# Seconds between two questions to a mount whether it was restarted.
_RESTART_CHECK_INTERVAL = 0.2

# Linux gives the first pid namespace this inode number.
_HOST_PID_NAMESPACE = 0xEFFFFFFC


class NamedOrder:
    """The orders of one reader, such as a data loader of one rank. The mount follows them independently of all others.

    They are withdrawn when this object is collected or the process ends, also by a signal. A copy, and this object in a
    forked child, start without orders and get another name. Methods raise OSError with the reason if the mount refuses.
    """

    def __init__(self, mount: Mount, label: str) -> None:
        self.mount = mount
        self.label = label
        self._claim: _Claim | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return NamedOrder, (self.mount, self.label)

    @property
    def name(self) -> str:
        """The name on the mount, such as `train rank 0 (pid 4711)`."""
        return self._claimed().name

    def announce(
        self,
        epoch: int,
        lines: Iterable[str | None],
        *,
        begins: bool = False,
        workers: int | None = None,
        batch_size: int | None = None,
    ) -> None:
        """Announces the files of `epoch`, and withdraws later epochs. Lines that are None are left out.

        With `begins`, the epoch is read now, so earlier epochs are withdrawn too. An epoch without files is not announced.
        """
        files = [line for line in lines if line is not None]
        self.announce_lines(epoch, files.__iter__, begins=begins, workers=workers, batch_size=batch_size)

    def announce_lines(self, epoch: int, lines: Callable[[], Iterable[str]], **optional: int | None) -> None:
        """Like `announce`, with any fields for the first line. `lines` is called several times, so no list is needed."""
        if next(iter(lines()), None) is None:
            if optional.get("begins"):
                self.withdraw()
            return
        with _lock:
            claim = self._claimed()
            header = {"name": claim.name, "epoch": epoch, **{key: value for key, value in optional.items() if value}}
            if optional.get("begins") or not claim.announced:
                claim.note_server()
            across_restart(lambda: claim.announce(header, lines))

    def announce_records(
        self, epoch: int, files: Sequence[str], ranges: Iterable[Sequence[tuple[int, int, int]]], **optional: int
    ) -> None:
        """Like `announce`, for the records that `AgentMount.announce_records` takes."""
        if not isinstance(self.mount, AgentMount):
            self.announce_lines(epoch, list(range_lines(files, chain.from_iterable(ranges))).__iter__, ranges=True, **optional)
            return
        rest = iter(ranges)
        if (first := next(rest, None)) is None:
            if optional.get("begins"):
                self.withdraw()
            return
        ranges = chain([first], rest)
        with _lock:
            claim = self._claimed()
            self.mount.announce_records({"name": claim.name, "epoch": epoch, "until": "exit", **optional}, files, ranges)
            claim.announced = True

    def announce_indices(self, epoch: int, path: str, digest: str, numbers: Iterable[int], **optional: Any) -> None:
        """Like `announce`, for numbers in the listing of a directory. The error is ESTALE if it has another digest by now."""
        assert isinstance(self.mount, AgentMount)
        with _lock:
            claim = self._claimed()
            header = {"name": claim.name, "epoch": epoch, "until": "exit", "path": path, "digest": digest, **optional}
            self.mount.announce_indices(header, numbers)
            claim.announced = True

    def announce_sources(self, epoch: int, files: Sequence[str], order: SourceOrder, **optional: int) -> None:
        """Like `announce_indices`, for any number of listings and datasets. The error is EBADF if the agent lacks a dataset."""
        assert isinstance(self.mount, AgentMount)
        with _lock:
            claim = self._claimed()
            header = {"name": claim.name, "epoch": epoch, "until": "exit", "sources": order.sources, **optional}
            self.mount._announce_sources(header, order.indices, files, order.ranges)
            claim.announced = True

    def is_lost(self) -> bool:
        """Whether the epoch that is read has ended with its agent, or with the server of its mount."""
        if self._claim is None:
            return False
        return self.mount.has_lost(self._claim.name) if isinstance(self.mount, AgentMount) else self._claim.has_new_server()

    def begin(self, epoch: int) -> None:
        """Says that `epoch`, which was announced ahead, is read now. The error is EINVAL if the mount does not have it."""
        with _lock:
            self._claimed().note_server()
            across_restart(lambda: self.mount.announce({"name": self.name, "epoch": epoch, "begins": True}, ()))

    def withdraw(self) -> None:
        """Withdraws all epochs. Others can be announced afterwards."""
        with _lock:
            self._claimed().withdraw()

    def epochs(self) -> list[dict[str, Any]]:
        """The announced epochs as the mount reports them, with `epoch`, `entries`, `read` and `unknown`."""
        name = self.name
        return [each for each in self.mount.announced().get("epochs", []) if each.get("name") == name]

    def _claimed(self) -> _Claim:
        with _lock:
            if self._claim is None or not self._claim.is_ours():
                self._claim = _Claim(self.mount, _unused_name(self.label))
                _claims[self._claim.name] = self._claim
                # At exit there is nothing to do: the mount notices it.
                weakref.finalize(self, self._claim.release).atexit = False
            return self._claim


@dataclass
class _Claim:
    """A name that this process uses. It outlives its `NamedOrder`, to withdraw the orders."""

    mount: Mount
    name: str
    until: str = "exit"
    announced: bool = False
    # The open file that keeps the orders alive, if `until` is "close".
    descriptor: int | None = None
    # The server of a mount that has got the beginning of the epoch, and when to ask for it again.
    server: bytes | None = None
    next_check: float = 0.0

    def note_server(self) -> None:
        if not isinstance(self.mount, AgentMount):
            self.server = self.mount._restarts()

    def has_new_server(self) -> bool:
        if self.server is None or not self.announced or time.monotonic() < self.next_check:
            return False
        self.next_check = time.monotonic() + _RESTART_CHECK_INTERVAL
        return self.mount._restarts() not in (self.server, None)

    def is_ours(self) -> bool:
        return _claims.get(self.name) is self

    def announce(self, header: dict[str, Any], lines: Callable[[], Iterable[str]]) -> None:
        if self.until == "exit":
            try:
                self.mount.announce({**header, "until": "exit"}, lines())
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP or self.announced:
                    raise
                # The mount cannot watch this process, for example from another pid namespace.
                self.until = "close"
        if self.until == "close":
            descriptor = self.mount._announce_open({**header, "until": "close"}, lines())
            self.close()
            self.descriptor = descriptor
        self.announced = True

    def withdraw(self) -> None:
        try:
            if self.announced:
                self.mount.announce({"name": self.name}, ())
                self.announced = False
        finally:
            self.close()

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, None
        if descriptor is not None:
            with suppress(OSError):
                os.close(descriptor)

    def release(self) -> None:
        with _lock:
            if self.is_ours():
                # The mount may be gone, and the garbage collector cannot report an error.
                with suppress(OSError):
                    self.withdraw()
                del _claims[self.name]


_claims: dict[str, _Claim] = {}

# Also held during a fork, because a child that closes a half-written text makes it count.
_lock = threading.RLock()


def _unused_name(label: str) -> str:
    label = label.encode(errors="replace")[:_LABEL_BYTES_MAX].decode(errors="ignore")
    process = f"pid {os.getpid()}"
    # Containers that share a mount have the same pids.
    with suppress(OSError):
        namespace = os.stat("/proc/self/ns/pid").st_ino
        if namespace != _HOST_PID_NAMESPACE:
            process += f" in {namespace}"
    names = chain([f"{label} ({process})"], (f"{label} #{number} ({process})" for number in count(2)))
    return next(name for name in names if name not in _claims)


def _leave_names_to_parent() -> None:
    inherited = list(_claims.values())
    _claims.clear()
    for claim in inherited:
        claim.close()
    _lock.release()


os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_leave_names_to_parent)
