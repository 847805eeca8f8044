"""What holds a handle of the agent: `OpenFile`, which reads one version of a file, and `Upload`, which writes a new one."""

from __future__ import annotations

import errno
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from torchfs._client import striped_reads, url_reads
from torchfs._client.agent import Agent, contents, errors_of, header_parts, range_columns
from torchfs._client.connection import Header
from torchfs._client.receiving import Buffer, Deferred
from torchfs._client.urls import url_of
from torchfs.notices import warn

_ENTRIES_MAX = 65536
# A full shard. The agent stores a write that is exactly one without a copy.
_WRITE_BYTES_MAX = 4 << 20
_PUT_BYTES_MAX = 32 << 20
# Spans this close are read as one range.
_GAP_BYTES_MAX = 4 << 10

_Result = TypeVar("_Result")


class Span(NamedTuple):
    """Bytes within a file. `buffers` yields room for exactly these, and is called again if the read is repeated."""

    offset: int
    length: int
    buffers: Callable[[], Iterable[Buffer]]


class _Handle:
    """A handle, which is closed when this object is collected. Only the process that made it closes it."""

    def __init__(self, agent: Agent, header: Header, path: str) -> None:
        self.answer, owner = agent.request_handle({**header, "path": path}, path)
        self.number: int = self.answer["handle"]
        self.process = os.getpid()
        number, process = self.number, self.process

        def close() -> None:
            # An agent that has ended has no handles, and must not be started for this.
            if process == os.getpid() and not owner.has_ended():
                with suppress(OSError):
                    agent.request({"op": "close", "handles": [number]})

        self.finalizer = weakref.finalize(self, close)
        self.finalizer.atexit = False
        # When Python shuts down, the finalizer ends before the `__del__` of an object that still closes its file.
        self.is_open, self._owner = True, owner

    def close(self) -> None:
        self.is_open = False
        self.finalizer()


class OpenFile:
    """One version of a file, for any thread and process. A new agent opens that version again, or fails with ESTALE."""

    def __init__(self, agent: Agent, path: str) -> None:
        self.agent, self.path = agent, path
        handle = _Handle(agent, {"op": "open"}, path)
        self._handle: _Handle | None = handle
        self.attributes: Header = handle.answer["attributes"]

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_handle": None}

    def read(self, offset: int, length: int) -> bytes:
        """A range, cut at the end of the file. A negative offset counts from there. A length of -1 reads to the end."""
        return self.read_ranges([offset], [length])[0]

    def read_ranges(self, offsets: Sequence[int], lengths: Sequence[int]) -> list[bytes]:
        """Like `read` for many ranges at once. Raises the first error."""
        results: list[bytes] = []
        for start in range(0, len(offsets), _ENTRIES_MAX):
            some = offsets[start : start + _ENTRIES_MAX], lengths[start : start + _ENTRIES_MAX]
            results += contents(self._read(*some, partial(self.agent.read_entries, paths=[self.path] * len(some[0]))))
        return results

    def read_uncached(self, offset: int, length: int) -> bytes:
        """Like `read`, without readahead and without filling the cache, which only a lone range gets."""
        return self.read_ranges([offset, 0], [length, 0])[0]

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """Like `read`, for a range that lies within the file."""
        self._read_into([offset], [len(buffer)], lambda: [buffer])

    def read_spans(self, spans: Sequence[Span]) -> None:
        """Like `read_uncached` for a whole plan. Errors are raised at its end, and leave zeros in the buffers."""
        for start in range(0, len(spans), _ENTRIES_MAX - 1):
            some = spans[start : start + _ENTRIES_MAX - 1]
            offsets: list[int] = []
            lengths: list[int] = []
            gaps = []
            for span in some:
                if not offsets or not 0 <= span.offset - offsets[-1] - lengths[-1] <= _GAP_BYTES_MAX:
                    offsets.append(span.offset)
                    lengths.append(0)
                gaps.append(span.offset - offsets[-1] - lengths[-1])
                lengths[-1] += gaps[-1] + span.length
            into = partial(_buffers_of, some, gaps)
            if not self._read_striped(offsets, lengths, into):
                self._read_into([*offsets, 0], [*lengths, 0], into)

    def close(self) -> None:
        """Frees the handle. A later read opens the same version again."""
        handle, self._handle = self._handle, None
        if handle:
            handle.close()

    def _read_striped(self, offsets: Sequence[int], lengths: Sequence[int], into: Callable[[], Iterable[Buffer]]) -> bool:
        """False leaves the read to a single request, which can also open the file again in a new agent."""
        handle = self._handle
        if handle is None or url_reads.log is not None:
            return False
        pieces = striped_reads.pieces_of(offsets, lengths) if handle.answer["streams"] > 1 else []
        return bool(pieces) and striped_reads.read(self.agent, self.path, handle.answer, pieces, into())

    def _read_into(self, offsets: Sequence[int], lengths: Sequence[int], into: Callable[[], Iterable[Buffer]]) -> None:
        self._read(offsets, lengths, partial(self.agent.read_into, path=self.path, lengths=lengths, into=into))

    def _read(self, offsets: Sequence[int], lengths: Sequence[int], request: Callable[[Header, list[bytes]], _Result]) -> _Result:
        def attempt() -> _Result:
            version = {key: self.attributes[key] for key in ("inode", "version")}
            handle = self._handle = self._handle or _Handle(self.agent, {"op": "open", **version}, self.path)
            header = {"op": "read", "count": len(offsets), "ranges": True, "handle": handle.number}
            return request(header, [range_columns(offsets, lengths)])

        if url_reads.log is not None:
            url_reads.note_requested(self.path, self.attributes["size"], zip(offsets, lengths))
        try:
            return attempt()
        except OSError as error:
            if error.errno != errno.EBADF:
                raise
            self._handle = None
            return attempt()


def _buffers_of(spans: Sequence[Span], gaps: Sequence[int]) -> Iterator[Buffer]:
    skipped = memoryview(bytearray(_GAP_BYTES_MAX))
    for span, gap in zip(spans, gaps):
        if gap:
            yield Deferred(skipped[:gap])
        yield from span.buffers()


class Upload:
    """New content of a file, invisible until its commit. It is discarded when it is collected, or its process ends.

    After a write that failed or was interrupted, the commit fails. A forked child can neither change nor end it.
    """

    _sent_bytes = 0

    def __init__(
        self, agent: Agent, path: str, *, exclusive: bool = False, append: bool = False, parents: bool = False, mode: int = 0o666
    ) -> None:
        self.agent, self.path = agent, path
        header = {"op": "create", "exclusive": exclusive, "append": append, "parents": parents, "mode": mode}
        self._handle = _Handle(agent, header, path)
        # Where an append begins. An agent that does not tell it buffers no appends either.
        self.start: int | None = self._handle.answer.get("size")

    def __reduce__(self) -> Any:
        raise TypeError(f"cannot pickle {url_of(self.path)}, which is open for writing")

    def write(self, data: Any) -> None:
        """Appends a buffer of any length."""
        try:
            view = memoryview(_bytes_of(data))
            while view:
                part = view[: _WRITE_BYTES_MAX - self._sent_bytes % _WRITE_BYTES_MAX]
                self._request("write", [part])
                view, self._sent_bytes = view[len(part) :], self._sent_bytes + len(part)
        except BaseException:
            self.abort()
            raise

    def seal(self) -> None:
        """Stores all bytes and frees their memory. Only `commit` or `abort` may follow."""
        self._request("seal", [])

    def commit(self, *, gather: bool = False) -> None:
        """With `gather`, the agent may keep an append for a second, and commit it with further ones."""
        if error := commit([self], gather=gather and self.start is not None)[0]:
            raise error

    def abort(self) -> None:
        """Discards the upload unless it is committed. Raises nothing."""
        self._handle.close()

    def _request(self, operation: str, payload: list[Any]) -> None:
        if refusal := self._refusal():
            raise refusal
        try:
            self.agent.request({"op": operation, "handle": self._handle.number}, payload, path=self.path)
        except OSError as error:
            raise _explained(error) from None

    def _refusal(self) -> OSError | None:
        if self._handle.process != os.getpid():
            return OSError(errno.EBADF, "only the process that opened the file can write it", url_of(self.path))
        if not self._handle.is_open:
            return OSError(errno.EBADF, "the write has failed or ended before", url_of(self.path))
        return None


class PendingCopy(Upload):
    """An upload that shares the present content of `source`."""

    def __init__(self, agent: Agent, source: str, path: str) -> None:
        self.agent, self.path, self.start = agent, path, None
        self._handle = _Handle(agent, {"op": "create_copy", "from": source, "parents": True}, path)


class _AppendingThread:
    """Commits buffered appends when the thread that made them ends, before its `join` returns.

    TensorBoard's `close` does nothing to its file, but joins its thread. Other machines then see the whole log.
    """

    def __init__(self) -> None:
        self.agents: set[Agent] = set()
        self.process = os.getpid()

    def __del__(self, is_finalizing: Any = sys.is_finalizing) -> None:
        # The end of the program has its own sync, and a fork drops the other threads.
        if is_finalizing() or self.process != os.getpid():
            return
        for agent in self.agents:
            try:
                agent.request({"op": "commit", "handles": []}, repeatable=True)
            except OSError as error:
                warn(f"buffered appends are not committed yet, and the next sync or the exit fails unless they are: {error}")


_thread = threading.local()


def _note_buffered(agent: Agent) -> None:
    appending = getattr(_thread, "appending", None)
    if appending is None or appending.process != os.getpid():
        appending = _thread.appending = _AppendingThread()
    appending.agents.add(agent)


def commit(uploads: Sequence[Upload], *, gather: bool = False) -> list[OSError | None]:
    """Commits uploads of one agent, each atomically. Returns the error of each, or None."""
    results = [upload._refusal() for upload in uploads]
    ready = [index for index, refusal in enumerate(results) if refusal is None]
    for start in range(0, len(ready), _ENTRIES_MAX):
        indices = ready[start : start + _ENTRIES_MAX]
        handles, paths = [uploads[index]._handle for index in indices], [uploads[index].path for index in indices]
        header = {"op": "commit", "handles": [each.number for each in handles], **({"gather": True} if gather else {})}
        answer = uploads[0].agent.request(header, path=paths[0])
        if gather and answer.get("queued"):
            _note_buffered(uploads[0].agent)
        for index, handle, error in zip(indices, handles, errors_of(answer, paths)):
            handle.finalizer.detach()
            handle.close()
            results[index] = error and _explained(error)
    return results


def put(agent: Agent, files: Sequence[tuple[str, Any]], *, exclusive: bool = False, mode: int = 0o666) -> list[OSError | None]:
    """Writes pairs of path and buffer, each atomically, and makes missing directories. Returns the error of each, or None."""
    paths, buffers = [path for path, _ in files], [_bytes_of(data) for _, data in files]
    results: list[OSError | None] = []
    for part in header_parts(paths):
        start = part.start
        while start < part.stop:
            end, size = start, 0
            while end < part.stop and (size := size + len(buffers[end])) <= _PUT_BYTES_MAX:
                end += 1
            if end == start:
                results.append(_put_large(agent, paths[start], buffers[start], exclusive=exclusive, mode=mode))
            else:
                named = list(zip(paths[start:end], map(len, buffers[start:end])))
                header = {"op": "put", "files": named, "exclusive": exclusive, "mode": mode}
                results += errors_of(agent.request(header, buffers[start:end], path=paths[start]), paths[start:end])
            start = len(results)
    return results


def _put_large(agent: Agent, path: str, data: Any, *, exclusive: bool, mode: int) -> OSError | None:
    try:
        agent.check_room(path, len(data))
        upload = Upload(agent, path, exclusive=exclusive, parents=True, mode=mode)
        upload.write(data)
        upload.commit()
    except OSError as error:
        return error
    return None


def _bytes_of(data: Any) -> Any:
    """A buffer whose length counts bytes."""
    if type(data) is bytes:
        return data
    view = memoryview(data)
    return view.cast("B") if view.c_contiguous and view.nbytes else view.tobytes()


def _explained(error: OSError) -> OSError:
    if error.errno != errno.EBADF:
        return error
    return OSError(errno.EIO, "the agent ended during the write, and the file is unchanged", error.filename)
