"""`Connection`: the frames of agent-protocol.md on one socket. It carries one request at a time, and a forked child closes it."""

from __future__ import annotations

import errno
import json
import math
import os
import re
import select
import socket
import struct
import sys
import weakref
from array import array
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

from torchfs._client.job import process
from torchfs._client.urls import url_of

Header = dict[str, Any]

_PROTOCOL = 1
# Agents announce it from 0.7 on.
_REQUIRED_CAPABILITY = "dropped_datasets"
_TIMEOUT_SECONDS = 300.0
_HELLO_SECONDS_MAX = 60.0

# For small entries, a second copy costs less than a system call for each.
_SLICED_ENTRY_BYTES_MAX = 16 << 10
_SLICED_BYTES_MAX = 4 << 20

# With the default of 208 KiB, a writer and the agent wake each other for each small part of a shard.
_SEND_BUFFER_BYTES = 2 << 20

# glibc ignores blocks above 32 MiB.
_RETAINED_BYTES_MAX = 31 << 20
_retained_bytes = 0


class AgentLostError(ConnectionResetError):
    """The connection ended. `delivered` tells whether the agent may have received the whole request."""

    delivered = True


class Connection:
    """After any exception of a method, the position in the stream is unknown, and no further request may be sent."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._seconds = 0.0
        self.path = path
        _connections.add(self)
        try:
            self._greet(path)
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        # It uses no global name: at the end of the interpreter, these may be None.
        if hasattr(self, "_socket"):
            self.close()

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """Ends the calls that wait in other threads, which `close` would not."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def has_ended(self) -> bool:
        """Whether one side has closed it. Another thread may be using it."""
        if self._socket.fileno() < 0:
            return True
        poll = select.poll()
        poll.register(self._socket, select.POLLHUP)
        return bool(poll.poll(0))

    def send(self, header: Header, payload: Sequence[Any], seconds: float) -> None:
        """Sends a request. The parts of `payload` are buffers of bytes. Until the answer, no pause may exceed `seconds`."""
        self._set_timeout(seconds)
        text, length = json.dumps(header).encode(), sum(map(len, payload))
        parts = [struct.pack("<II", len(text), length), text, *payload]
        try:
            for part in [b"".join(parts)] if length < (64 << 10) * max(len(payload), 1) else parts:
                self._socket.sendall(part, socket.MSG_NOSIGNAL)
        except BlockingIOError:
            raise self._timeout() from None
        except ConnectionError:
            raise _lost(delivered=False) from None

    def receive(self) -> Header:
        """An answer without a payload."""
        return self.receive_payload()[1]

    def receive_payload(self) -> tuple[bytes, Header]:
        return self._receive(self._number("<Q")), self._header()

    def receive_entries(self, count: int) -> tuple[list[Any], Header]:
        """The answer to `read`: the bytes of each entry, and the header."""
        total = self._number("<Q")
        if not total:
            return [], self._header()
        _retain_heap(total)
        is_sliced = total <= min(_SLICED_BYTES_MAX, _SLICED_ENTRY_BYTES_MAX * count)
        data = self._receive(total if is_sliced else 8 * count)
        lengths: Sequence[int] = struct.unpack_from(f"<{count}q", data)
        if min(lengths) < 0:
            lengths = [max(length, 0) for length in lengths]
        starts = list(accumulate(lengths, initial=8 * count))
        if starts[-1] != total:
            raise OSError(errno.EPROTO, f"the agent sends {total} bytes for entries of {starts[-1]}")
        if is_sliced:
            return [data[start:end] for start, end in zip(starts, starts[1:])], self._header()
        return list(map(self._receive, lengths)), self._header()

    def begin_entries(self, lengths: Sequence[int]) -> bool:
        """Whether the bytes of these entries follow. Otherwise the header has an error."""
        if not self._number("<Q"):
            return False
        if self._receive(8 * len(lengths)) != struct.pack(f"<{len(lengths)}q", *lengths):
            raise OSError(errno.EPROTO, "the agent sends other ranges than those requested")
        return True

    def end_entries(self) -> Header:
        return self._header()

    def fill(self, buffer: memoryview) -> None:
        """Receives the next bytes of entries."""
        try:
            while buffer:
                if not (count := self._socket.recv_into(buffer, 0, socket.MSG_WAITALL)):
                    raise ConnectionError
                buffer = buffer[count:]
        except BlockingIOError:
            raise self._timeout() from None
        except ConnectionError:
            raise _lost(delivered=True) from None

    def _greet(self, path: str) -> None:
        seconds = min(timeout_seconds(), _HELLO_SECONDS_MAX)
        # Blocking, also after socket.setdefaulttimeout. The kernel keeps the deadline, which saves a poll(2) for each call.
        self._socket.settimeout(None)
        self._set_timeout(seconds)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        try:
            self._socket.connect(path)
        except BlockingIOError:
            raise self._timeout() from None
        except (FileNotFoundError, ConnectionError):
            raise _lost(delivered=False) from None
        _, user, _ = struct.unpack("iII", self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if user != os.geteuid():
            raise OSError(errno.EACCES, f"the socket {path} belongs to a process of user {user}")
        try:
            self.send({"op": "hello", "protocol": _PROTOCOL, "umask": _umask(), "id": process.job_id()}, (), seconds)
            answer = self.receive()
        except AgentLostError:
            raise _lost(delivered=False) from None
        if "error" in answer:
            raise OSError(answer["error"]["errno"], answer["error"]["message"])
        if _REQUIRED_CAPABILITY not in answer.get("capabilities", ()):
            advice = "install the same release of the program and the package, and run `torchfs agent stop`"
            raise OSError(errno.EPROTO, f"the agent of torchfs {answer['version']} is too old: {advice}")
        self.agent_pid: int = answer["pid"]
        self.cluster: str = answer["cluster"]
        self.metadata_addrs: list[str] = answer["metadata_addrs"]
        self.instance: str = answer["instance"]

    def _set_timeout(self, seconds: float) -> None:
        if seconds != self._seconds:
            timeval = struct.pack("ll", *divmod(math.ceil(seconds * 1e6), 10**6))
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeval)
            self._seconds = seconds

    def _header(self) -> Header:
        return json.loads(self._receive(self._number("<I")))

    def _number(self, layout: str) -> int:
        return struct.unpack(layout, self._receive(struct.calcsize(layout)))[0]

    def _receive(self, length: int) -> bytes:
        parts = []
        try:
            # One call, unless a signal or the deadline interrupts it.
            while length:
                part = self._socket.recv(length, socket.MSG_WAITALL)
                if not part:
                    raise ConnectionError
                parts.append(part)
                length -= len(part)
        except BlockingIOError:
            raise self._timeout() from None
        except ConnectionError:
            raise _lost(delivered=True) from None
        return b"".join(parts)

    def _timeout(self) -> OSError:
        return OSError(errno.ETIMEDOUT, f"the agent did not respond for {self._seconds:g} s: see `torchfs agent status`")


def timeout_seconds() -> float:
    """How long the agent may be silent during a request."""
    text = os.environ.get("TORCHFS_SOCKET_TIMEOUT")
    if not text:
        return _TIMEOUT_SECONDS
    with suppress(ValueError):
        if 0 < float(text) < 1e8:
            return float(text)
    raise ValueError(f"TORCHFS_SOCKET_TIMEOUT is a positive number of seconds, not {text!r}")


def little_endian(numbers: array[int]) -> array[int]:
    """Converts between the byte order of this machine and that of the protocol, in place."""
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers


def os_error(error: Header, path: str | None) -> OSError:
    """The exception for an error of the agent about `path`."""
    if path is None:
        return OSError(error["errno"], error["message"])
    message = error["message"].removeprefix(f"{path}: ")
    if error["errno"] == errno.ENOENT and re.match(r"/[^/]+:\d+(/|$)", path):
        message += " (a URL has no host: TORCHFS_META chooses the cluster)"
    return OSError(error["errno"], message, url_of(path))


def _retain_heap(length: int) -> None:
    """Makes glibc keep the memory of a batch for the next one. Otherwise page faults cost several times more than the read.

    It returns free memory to the kernel above twice the largest block that was freed (mallopt(3)). The block is not touched.
    """
    global _retained_bytes
    if length > _retained_bytes and _retained_bytes < _RETAINED_BYTES_MAX:
        _retained_bytes = min(2 * length, _RETAINED_BYTES_MAX)
        bytes(_retained_bytes)


def _lost(*, delivered: bool) -> AgentLostError:
    error = AgentLostError(errno.ECONNRESET, "the agent has ended")
    error.delivered = delivered
    return error


def _umask() -> int:
    """os.umask would change it for a moment, also for other threads."""
    with suppress(OSError), open("/proc/self/status", "rb") as status:
        if found := re.search(rb"^Umask:\s*(\d+)", status.read(), re.MULTILINE):
            return int(found[1], 8)
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


def _leave_connections_to_parent() -> None:
    for connection in list(_connections):
        connection.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_connections_to_parent)
