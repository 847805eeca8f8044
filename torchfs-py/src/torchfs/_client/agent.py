"""`Agent`: the requests of agent-protocol.md, from any thread and process. It has no lock that signals or forks could block."""

from __future__ import annotations

import errno
import os
import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

from torchfs._client import queues, receiving, url_reads
from torchfs._client.connection import AgentLostError, Connection, Header, little_endian, os_error, timeout_seconds
from torchfs._client.job import fail_exit, process
from torchfs._client.job_cluster import JobCluster, keep_cluster, kept_cluster
from torchfs._client.listing import Listing, ListingText
from torchfs._client.program import agent_variables, start_agent
from torchfs._client.receiving import Buffer
from torchfs._client.urls import url_of

_Result = TypeVar("_Result")
Content = bytes | OSError

# The version of every file and directory in a snapshot.
FROZEN_VERSION = 2**63 - 1

# Less is sent without a question. If it is refused, little is lost.
_ROOM_CHECK_BYTES_MIN = 8 << 20

# The errors of a path that leads nowhere. A cluster that does not answer is not among them.
NOWHERE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES})

# How often a request is sent, if agents end before they answer.
_ATTEMPTS = 4

# With paths of any valid length, these many entries stay within the limits of a request.
_READS_MAX = 16384
_HEADER_CHARACTERS_MAX = 300_000

_IDLE_CONNECTIONS_MAX = 32

# The agent is silent until these are done, which takes longer for larger files and trees.
_LONG_OPERATIONS = frozenset({
    "abort_directory", "commit", "control", "copy", "copy_files", "create_copy", "list_files", "publish_directory", "remove",
    "seal", "stage_directory", "sync", "unpublish",
})
_LONG_FACTOR = 12

_CHANGES = frozenset({
    "commit", "copy", "copy_files", "create_snapshot", "mkdir", "put", "remove", "remove_snapshot", "rename", "restore_snapshot",
    "rmdir", "touch", "stage_directory", "mkdir_staged", "publish_directory", "unpublish",
})


class Entry(NamedTuple):
    """A name in a listing. `type` is "file", "directory", "link" or "other"."""

    path: str
    type: str
    size: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int
    inode: int
    version: int


class Agent:
    """The agent of one cluster. Paths are absolute paths in the cluster. The first request starts the agent."""

    def __init__(self, meta: str | None) -> None:
        self.meta = meta
        self._cluster: JobCluster | None = None
        self._socket: str | None = None
        self._idle: list[Connection] = []
        # Handles end with the connection that made them. These carry only the short requests that make handles.
        self._idle_owners: list[Connection] = []
        # That of the latest connection.
        self._instance = ""

    def __reduce__(self) -> tuple[Any, ...]:
        return _shared, (self.meta,)

    def __repr__(self) -> str:
        return f"Agent({self.meta!r})"

    def kept_meta(self) -> str | None:
        """The `--meta` with which a command reaches the job's cluster, whatever the default is by now."""
        self._cluster = self._cluster or kept_cluster(self.meta)
        return self._cluster.meta if self._cluster else self.meta

    def read(
        self,
        paths: Sequence[str],
        offsets: Sequence[int] | None = None,
        lengths: Sequence[int] | None = None,
        *,
        directory: str | None = None,
        bound: int | None = None,
    ) -> list[Content]:
        """The bytes or the error of each file, or of each range. A length of -1 reads to the end.

        With `directory`, the paths are relative to it. `bound` is its inode, if it is in a snapshot.
        """
        results: list[Content] = []
        for start in range(0, len(paths), _READS_MAX):
            part = slice(start, start + _READS_MAX)
            some = paths[part]
            columns = [] if offsets is None or lengths is None else [range_columns(offsets[part], lengths[part])]
            header = {"op": "read", "count": len(some), "ranges": bool(columns)}
            if directory is not None:
                header["directory"] = directory
            if bound is not None:
                header["bound"] = bound
            results += self.read_entries(header, [*columns, path_column(some)], some)
        self.note_reads(paths, offsets, results, directory or "")
        return results

    def note_reads(self, paths: Sequence[str], offsets: Sequence[int] | None, results: Sequence[Content], directory: str) -> None:
        """Reports the results of a `read` if this process is a loader that records reads."""
        if url_reads.log is None:
            return
        for name, offset, content in zip(paths, [0] * len(paths) if offsets is None else offsets, results):
            if isinstance(content, bytes):
                path = os.path.join(directory, name)
                url_reads.note(path, max(self.stat(path)["size"] + offset, 0) if offset < 0 else offset, len(content))

    def stat(self, path: str, *, follow: bool = True) -> Header:
        """The attributes of `path`. Those of a link also have `target`."""
        answer = self.request({"op": "stat", "path": path, "no_follow": not follow}, path=path, repeatable=True)
        return {**answer["attributes"], **({"target": answer["target"]} if answer.get("target") else {})}

    def entries(self, path: str, depth: int | None = 1, *, skip_snapshots: bool = False) -> list[Entry]:
        """What is in a directory, down to `depth` levels, with relative paths. Parents come first. Links are not followed.

        skip_snapshots: a snapshot below a live directory is listed, but its content is not.
        """

        def receive(connection: Connection) -> tuple[list[Entry], Header]:
            found: list[Entry] = []
            while True:
                answer = connection.receive()
                found += _entries_in(answer, "entries")
                if not answer.get("more"):
                    return found, answer

        header = {"op": "list", "path": path, "depth": depth, **({"skip_snapshots": True} if skip_snapshots else {})}
        (found, answer), _ = self._exchange(header, (), receive, path, repeatable=True)
        _check(answer, path)
        return found

    def list_directories(self, paths: Sequence[str]) -> list[tuple[list[Entry], list[Entry]]]:
        """For each directory: its entries without links, and its links with the attributes of what they lead to.

        A link that leads nowhere has its own attributes.
        """
        results: list[tuple[list[Entry], list[Entry]]] = [([], []) for _ in paths]
        try:
            for part in header_parts(paths):
                header = {"op": "list_directories", "paths": list(paths[part])}
                for answer in self.answers(header, path=paths[part.start], repeatable=True)[:-1]:
                    plain, links = results[part.start + answer["index"]]
                    plain += _entries_in(answer, "entries")
                    links += _entries_in(answer, "links")
        except OSError as error:
            # One by one, an error names its own directory.
            if error.errno not in NOWHERE:
                raise
            return list(map(self._list_directory, paths))
        return results

    def _list_directory(self, path: str) -> tuple[list[Entry], list[Entry]]:
        def followed(link: Entry) -> Entry:
            try:
                target = self.stat(os.path.join(path, link.path))
            except OSError as error:
                if error.errno not in NOWHERE:
                    raise
                return link
            return Entry(link.path, *(target[field] for field in Entry._fields[1:]))

        found = self.entries(path)
        return [each for each in found if each.type != "link"], [followed(each) for each in found if each.type == "link"]

    def list_files(self, path: str, *, bound: int | None = None) -> Listing:
        """The regular files below a directory, in the order of the bytes of their paths. Links are not followed."""
        request = {"op": "list_files", "path": path, **({} if bound is None else {"bound": bound})}
        (listing, answer), _ = self._exchange(request, (), _receive_listing, path, repeatable=True)
        _check(answer, path)
        return listing

    def mkdir(self, path: str, *, parents: bool = False, mode: int = 0o777) -> None:
        self.request({"op": "mkdir", "path": path, "parents": parents, "mode": mode}, path=path, repeatable=parents)

    def rmdir(self, path: str) -> None:
        self.request({"op": "rmdir", "path": path}, path=path)

    def rename(self, source: str, target: str, *, exclusive: bool = False) -> None:
        self._request_for_pair({"op": "rename", "exclusive": exclusive}, source, target)

    def check_room(self, path: str, size: int) -> None:
        """Raises EDQUOT or ENOSPC if a file of this size cannot be stored at `path`, so that none of it need be sent."""
        if size < _ROOM_CHECK_BYTES_MIN:
            return
        try:
            self.request({"op": "check_room", "path": path, "size": size}, path=path, repeatable=True)
        except OSError as error:
            # The write itself reports other errors.
            if error.errno in (errno.EDQUOT, errno.ENOSPC):
                raise

    def copy(self, source: str, target: str, *, exclusive: bool = False, parents: bool = False) -> Header:
        return self._request_for_pair({"op": "copy", "exclusive": exclusive, "parents": parents}, source, target)["attributes"]

    def copy_files(self, sources: Sequence[str], targets: Sequence[str]) -> list[OSError | None]:
        """Copies files in batches, and makes missing directories. Returns the error of each, or None."""
        results: list[OSError | None] = []
        for part in header_parts([source + target for source, target in zip(sources, targets)]):
            some = list(sources[part])
            header = {"op": "copy_files", "paths": some, "targets": list(targets[part]), "parents": True}
            results += errors_of(self.request(header, path=some[0]), some)
        return results

    def touch(self, path: str, mtime_ns: int | None = None) -> Header:
        time = {} if mtime_ns is None else {"mtime_ns": mtime_ns}
        return self.request({"op": "touch", "path": path, **time}, path=path, repeatable=True)["attributes"]

    def remove(self, paths: Sequence[str], *, recursive: bool = False) -> list[OSError | None]:
        """The error of each path, or None."""
        results: list[OSError | None] = []
        for part in header_parts(paths):
            some = list(paths[part])
            results += errors_of(self.request({"op": "remove", "paths": some, "recursive": recursive}, path=some[0]), some)
        return results

    def sync(self, path: str | None = None) -> None:
        """Makes all changes durable that the agent has queued, also those of other programs, and those of this job elsewhere.

        Raises for missing changes of this job, and for those of any job at `path`.
        """
        self._sync(acknowledges=True, path=path)

    @contextmanager
    def durable(self) -> Iterator[None]:
        """The changes of the block are durable at its end. That takes no request unless one of them was queued."""
        began = next(queues.ticks)
        yield
        if queues.has_unsynced(began):
            self._sync(acknowledges=False)

    def _sync(self, *, acknowledges: bool, path: str | None = None) -> None:
        began = next(queues.ticks)
        answer, connection = self._exchange({"op": "sync", "path": path}, (), Connection.receive, None, repeatable=True)
        queues.finish_sync(connection, began, queues.refusal_in(answer), acknowledges=acknowledges)

    def _sync_change(self, path: str | None) -> None:
        """Makes a change durable for which no process would sync later."""
        try:
            self._sync(acknowledges=False)
        except OSError as error:
            # Python ignores exceptions in `atexit` and `__del__`.
            if process.is_ending:
                fail_exit(f"a change at the end of the program may not be stored: {error.strerror}")
            raise error if path is None else _about(path, error) from None

    def stats(self) -> Header:
        return self.request({"op": "stats"}, repeatable=True)

    def request(
        self, header: Header, payload: Sequence[Any] = (), *, path: str | None = None, repeatable: bool = False
    ) -> Header:
        """The answer to any request. Errors name `path`. A `repeatable` request is sent again if the agent ends meanwhile."""
        answer, connection = self._exchange(header, payload, Connection.receive, path, repeatable=repeatable)
        if answer.get("queued") is True and not queues.note_queued(connection):
            self._sync_change(path)
        return _check(answer, path)

    def answers(self, header: Header, *, path: str | None, repeatable: bool) -> list[Header]:
        """Like `request`, for one with several answers. Leaves out those that only show that the agent is working."""

        def receive(connection: Connection) -> list[Header]:
            found = []
            while (answer := connection.receive()).get("more"):
                if len(answer) > 1:
                    found.append(answer)
            return [*found, answer]

        found, _ = self._exchange(header, (), receive, path, repeatable=repeatable)
        _check(found[-1], path)
        return found

    def request_with_progress(self, header: Header, payload: Sequence[Any], report: Callable[[Header], None]) -> Header:
        """The last answer to a request that changes nothing. `report` gets the earlier ones."""

        def receive(connection: Connection) -> Header:
            while (answer := connection.receive()).get("more"):
                report(answer)
            return answer

        return _check(self._exchange(header, payload, receive, None, repeatable=True)[0], None)

    def read_indices(self, fields: Header, indices: array[int], path: str) -> tuple[list[bytes], Header]:
        """One `read` of the samples of a dataset. The caller raises the `errors` of the answer, because it knows their files."""
        count = len(indices)
        header = {"op": "read", "count": count, **fields}
        payload = [little_endian(indices[:]).tobytes()]
        (results, answer), _ = self._exchange(header, payload, lambda on: on.receive_entries(count), path, repeatable=True)
        return results, _check(answer, path)

    def request_payload(self, header: Header, payload: Sequence[Any], path: str) -> bytes:
        """The payload of the answer to a request that changes nothing."""
        (found, answer), _ = self._exchange(header, payload, Connection.receive_payload, path, repeatable=True)
        _check(answer, path)
        return found

    def request_handle(self, header: Header, path: str) -> tuple[Header, Connection]:
        """The answer to `open` or `create`, and the connection, which the caller keeps as long as the handle."""
        answer, owner = self._exchange(header, (), Connection.receive, path, repeatable=True, idle=self._idle_owners)
        return _check(answer, path), owner

    def read_entries(self, header: Header, payload: Sequence[Any], paths: Sequence[str]) -> list[Content]:
        """The results of one `read`. `paths` has the path of each entry, for errors."""
        count, directory = len(paths), header.get("directory", "")
        first = os.path.join(directory, paths[0])
        (results, answer), _ = self._exchange(header, payload, lambda on: on.receive_entries(count), first, repeatable=True)
        for error in _check(answer, first).get("errors", ()):
            results[error["index"]] = os_error(error, os.path.join(directory, paths[error["index"]]))
        return results

    def read_into(
        self, header: Header, payload: Sequence[Any], path: str, lengths: Sequence[int], into: Callable[[], Iterable[Buffer]]
    ) -> None:
        """One `read` of ranges that lie within a file. Each attempt calls `into`. Raises the first error."""

        def receive(connection: Connection) -> Header:
            if connection.begin_entries(lengths):
                receiving.receive([connection], [sum(lengths)], into())
            return connection.end_entries()

        answer, _ = self._exchange(header, payload, receive, path, repeatable=True)
        if errors := _check(answer, path).get("errors"):
            raise os_error(errors[0], path)

    def connect(self) -> Connection:
        """A new connection to an agent of the job's cluster. Starts one if none answers."""
        connection = self._new_connection()
        self._cluster = self._cluster or keep_cluster(self.meta, connection)
        if connection.cluster != self._cluster.id:
            # The job's cluster may return, and its agent has another socket.
            self._socket = None
            raise self._cluster.replaced_by(connection.cluster)

        if connection.instance != self._instance:
            self._instance = connection.instance
            self._forget_connections()
        return connection

    def _forget_connections(self) -> None:
        self._idle.clear()
        self._idle_owners.clear()

    def _new_connection(self) -> Connection:
        if self._socket is not None:
            try:
                return Connection(self._socket)
            except AgentLostError:
                pass
        for _ in range(_ATTEMPTS):
            self._socket = (url_reads.start_agent or start_agent)(self.kept_meta())
            try:
                return Connection(self._socket)
            except AgentLostError:
                continue
        raise OSError(errno.ECONNREFUSED, f"the agent at {self._socket} ends as soon as it has started: see its log there")

    def _request_for_pair(self, header: Header, source: str, target: str) -> Header:
        try:
            return self.request({**header, "from": source, "to": target}, path=source)
        except OSError as error:
            error.filename2 = url_of(target)
            raise

    def _exchange(
        self,
        header: Header,
        payload: Sequence[Any],
        receive: Callable[[Connection], _Result],
        path: str | None,
        *,
        repeatable: bool,
        idle: list[Connection] | None = None,
    ) -> tuple[_Result, Connection]:
        """A connection returns to `idle` only after its whole answer, so no request gets the answer to an interrupted one."""
        idle = self._idle if idle is None else idle
        seconds = timeout_seconds() * (_LONG_FACTOR if header["op"] in _LONG_OPERATIONS else 1)
        attempts = 0
        while True:
            attempts += 1
            connection, is_sent = None, False
            try:
                connection = self._pop(idle) or self.connect()
                # A `commit` without handles changes nothing.
                if header["op"] in _CHANGES and header.get("handles") != []:
                    queues.admit_change(connection)
                is_sent = True
                connection.send(header, payload, seconds)
                result = receive(connection)
            except BaseException as error:
                # An owner ends with its last handle.
                if connection and idle is self._idle:
                    connection.close()
                if isinstance(error, AgentLostError):
                    idle.clear()
                    if attempts < _ATTEMPTS and (repeatable or not is_sent or not error.delivered):
                        continue
                if isinstance(error, OSError) and error.errno and path is not None:
                    raise _about(path, error) from None
                raise
            if len(idle) < _IDLE_CONNECTIONS_MAX:
                idle.append(connection)
            return result, connection

    def _pop(self, idle: list[Connection]) -> Connection | None:
        """A connection to the latest agent. An earlier one may still run, and knows neither its handles nor its queue."""
        while True:
            try:
                connection = idle.pop()
            except IndexError:
                return None
            if connection.instance == self._instance:
                return connection


def agent_for(meta: str | None = None) -> Agent:
    """The agent of the cluster with the metadata nodes `meta`. By default TORCHFS_META, or else the default cluster."""
    return _shared(meta or os.environ.get("TORCHFS_META") or None)


def contents(results: list[Content]) -> list[bytes]:
    """`results` without errors. Raises the first one."""
    for result in results:
        if type(result) is not bytes:
            raise result  # type: ignore[misc]
    return results  # type: ignore[return-value]


def errors_of(answer: Header, paths: Sequence[str]) -> list[OSError | None]:
    results: list[OSError | None] = [None] * len(paths)
    for error in answer.get("errors", ()):
        results[error["index"]] = os_error(error, paths[error["index"]])
    return results


def header_parts(paths: Sequence[str]) -> Iterator[slice]:
    """Divides paths among requests that have them in their headers. JSON needs up to 12 bytes for a character."""
    start = characters = 0
    for end, path in enumerate(paths):
        if end > start and characters + len(path) > _HEADER_CHARACTERS_MAX:
            yield slice(start, end)
            start, characters = end, 0
        characters += len(path) + 8
    if paths:
        yield slice(start, len(paths))


def path_column(paths: Sequence[str]) -> bytes:
    column = "\0".join(paths).encode(errors="surrogateescape")
    if column.count(0) >= len(paths):
        raise ValueError(f"embedded null byte in {next(path for path in paths if chr(0) in path)!r}")
    return column


def range_columns(offsets: Sequence[int], lengths: Sequence[int]) -> bytes:
    try:
        return struct.pack(f"<{2 * len(offsets)}q", *offsets, *lengths)
    except struct.error as error:
        raise ValueError(f"each range needs an offset and a length, as whole numbers of 64 bits: {error}") from None


def _receive_listing(connection: Connection) -> tuple[Listing, Header]:
    text, sizes = ListingText(), array("Q")
    while True:
        payload, answer = connection.receive_payload()
        count = answer.get("count", 0)
        sizes += little_endian(array("Q", payload[: 8 * count]))
        text.append(memoryview(payload)[12 * count :], little_endian(array("I", payload[8 * count : 12 * count])))
        if not answer.get("more"):
            details = answer.get("links", 0), answer.get("digest"), answer.get("special_files", 0)
            return Listing(text.joined(), text.starts, "surrogateescape", sizes, *details), answer


def _entries_in(answer: Header, field: str) -> list[Entry]:
    return [Entry(*each[: len(Entry._fields)]) for each in answer.get(field, ())]


def _check(answer: Header, path: str | None) -> Header:
    # The answer to `orders` has a text under this name.
    if isinstance(answer.get("error"), dict):
        raise os_error(answer["error"], path)
    return answer


def _about(path: str, error: OSError) -> OSError:
    if isinstance(error, queues.LostChangesError):
        error.filename = url_of(path)
        return error
    return OSError(error.errno, error.strerror, url_of(path))


_agents: dict[tuple[str | None, tuple[tuple[str, str], ...]], Agent] = {}


def _shared(meta: str | None) -> Agent:
    key = meta, agent_variables()
    if agent := _agents.get(key):
        return agent
    # The agents for earlier keys of buckets end when they are idle.
    _forget_connections()
    return _agents.setdefault(key, Agent(meta))


def _forget_connections() -> None:
    for agent in list(_agents.values()):
        agent._forget_connections()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_connections)
