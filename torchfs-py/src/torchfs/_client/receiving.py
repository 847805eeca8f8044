"""Receives the bytes of a read into a sequence of buffers. Only `recv` leaves the calling thread, so results keep their order."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import cycle
from typing import NamedTuple

from torchfs._client.connection import Connection
from torchfs._client.workers import Workers

# The most deferred buffers that are in use at a time.
DEFERRED_MAX = 8
# Fewer bytes do not repay a thread switch.
THREAD_BYTES_MIN = 256 << 10


class Deferred(NamedTuple):
    """A buffer that may be filled in the background while the next ones are requested. The calling thread then runs `use`."""

    memory: memoryview
    use: Callable[[], None] = lambda: None


# A plain buffer is filled after all earlier ones were used, and before the next one is requested.
Buffer = memoryview | Deferred


def receive(connections: Sequence[Connection], lengths: Iterable[int], buffers: Iterable[Buffer]) -> None:
    """The connections take turns to deliver pieces of these lengths. No thread writes to a buffer after the call.

    A lone connection gets no thread. Its agent is slower than any copy, or shares few cores with this process.
    """
    has_threads = len(connections) > 1
    turns = _Turns(connections, lengths)
    receivers = {connection: Workers(1, "torchfs-receive") for connection in connections}
    pending: deque[tuple[Deferred, list[Future[None]]]] = deque()

    def use_until(count: int) -> None:
        while len(pending) > count:
            deferred, fills = pending.popleft()
            for fill in fills:
                fill.result()
            deferred.use()

    try:
        for buffer in buffers:
            if has_threads and isinstance(buffer, Deferred) and (pending or len(buffer.memory) >= THREAD_BYTES_MIN):
                fills = [receivers[source].submit(partial(source.fill, part)) for source, part in turns.split(buffer.memory)]
                pending.append((buffer, fills))
                use_until(DEFERRED_MAX - 1)
                continue

            use_until(0)
            for source, part in turns.split(buffer.memory if isinstance(buffer, Deferred) else buffer):
                source.fill(part)
            if isinstance(buffer, Deferred):
                buffer.use()
        use_until(0)
    except BaseException:
        for connection in connections:
            connection.interrupt()
        raise
    finally:
        for receiver in receivers.values():
            receiver.close()


class _Turns:
    """Which connection delivers the next bytes."""

    def __init__(self, connections: Sequence[Connection], lengths: Iterable[int]) -> None:
        self._pieces = zip(cycle(connections), lengths)
        self._connection, self._left = next(self._pieces)

    def split(self, buffer: memoryview) -> Iterator[tuple[Connection, memoryview]]:
        while buffer:
            if not self._left:
                self._connection, self._left = next(self._pieces)
            part = buffer[: self._left]
            buffer = buffer[len(part) :]
            self._left -= len(part)
            yield self._connection, part
