"""The agents in which this job has queued changes, and what has become of these. It holds no lock, like `Agent`.

A change stays queued only while this process or its program will sync at its end. After a loss, no change is sent.
"""

from __future__ import annotations

import atexit
import errno
import os
import time
from contextlib import suppress
from itertools import count
from typing import Any

from torchfs._client.connection import AgentLostError, Connection, timeout_seconds
from torchfs._client.job import WORKER_FAILURE, fail_exit, process

# Windows lacks it, and uses this package only for local files.
with suppress(ImportError):
    import fcntl

_POLL_SECONDS = 0.05

_LOSS = "the agent ended before a sync, and the last changes that it had queued (write-back) may be lost"

# The kinds of entries about queues in a registry. All but one say who has queued changes.
_READ_BY_WORKERS = "program", "worker", "acknowledged"
_READ_BY_PROGRAMS = "worker", "subprocess"

# Orders the queued changes and syncs of all threads.
ticks = count(1)


class LostChangesError(OSError):
    """An agent has ended with changes of this job. A program that gets it from a worker counts as told, too."""

    instance = ""
    is_acknowledged = False

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (self.strerror, self.filename, self.instance, self.is_acknowledged)


class AgentQueue:
    """The queue of one process of an agent."""

    def __init__(self, cluster: str, socket: str, instance: str) -> None:
        self.cluster, self.socket, self.instance = cluster, socket, instance
        # The ticks of this process's latest queued change, and of the start of its latest sync.
        self.queued = self.synced = 0
        # Whether other processes of the program, or other programs that it has started, queue changes there.
        self.is_shared = self.has_subprocess = False
        # The process that has entered it in the registries, if its program will sync for it.
        self.entered_by = 0
        self.is_lost = False
        # Whether the program has got an error about it. After one from a sync, the agent alone decides about changes.
        self.is_told = self.is_acknowledged = False
        self.receipt: int | None = None
        with suppress(OSError):
            self.receipt = os.open(os.path.join(os.path.dirname(socket), f"{instance}.receipt"), os.O_RDONLY)

    def __del__(self, close: Any = os.close) -> None:
        if getattr(self, "receipt", None) is not None:
            with suppress(OSError):
                close(self.receipt)

    def concerns_program(self) -> bool:
        """A subprocess reports its own losses, by its exit code."""
        return self.is_shared or self.queued > self.synced

    def settle(self) -> bool:
        """Returns whether all changes are stored. Raises the error of an agent that still runs, and starts none."""
        deadline = time.monotonic() + timeout_seconds()
        while not self.is_lost:
            # Looked at first: an agent confirms its changes just before it ends.
            is_running = self._is_running()
            if self.receipt is not None and os.fstat(self.receipt).st_size:
                if not is_running:
                    _forget(self)
                return True
            with suppress(AgentLostError):
                connection = Connection(self.socket)
                if connection.instance == self.instance:
                    sync_on(connection)
                    return True
            if not is_running:
                self.is_lost = True
            elif time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
            else:
                raise OSError(errno.ETIMEDOUT, f"the agent of {self.socket} has not stored its queue: see its log there")
        return False

    def acknowledge(self) -> None:
        self.is_told = self.is_acknowledged = True
        if self.is_lost and not process.is_worker and (registry := process.registry()):
            registry.add(self.entry("acknowledged"))

    def error(self, advice: str) -> LostChangesError:
        self.is_told = True
        return _loss(f"{_LOSS}: {advice}", None, self.instance, self.is_acknowledged)

    def entry(self, kind: str) -> dict[str, Any]:
        return {"kind": kind, "cluster": self.cluster, "socket": self.socket, "instance": self.instance}

    def _is_running(self) -> bool:
        if self.receipt is None:
            return False
        try:
            fcntl.flock(self.receipt, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False


_queues: dict[str, AgentQueue] = {}
# The instances that need no further attention, although a registry names them.
_forgotten: set[str] = set()


def note_queued(connection: Connection) -> bool:
    """Notes an answer with `queued`. Returns whether the change may stay queued."""
    queue = _queue(connection.cluster, connection.path, connection.instance)
    queue.queued = next(ticks)
    queue.is_told = queue.is_acknowledged = False
    if queue.receipt is None:
        return False
    registry = process.registry()
    if queue.entered_by != os.getpid():
        for outer in process.outer_registries():
            outer.add(queue.entry("subprocess"))
        is_entered = registry is not None and registry.add(queue.entry("worker" if process.is_worker else "program"))
        if process.is_worker and not is_entered:
            return False
        queue.entered_by = os.getpid()
    # Looked at last: a program that ends closes its registry, and then reads it.
    return registry is not None and registry.is_open() if process.is_worker else not process.is_ending


def has_unsynced(since: int) -> bool:
    """Whether this process has queued a change after the tick `since`, and has not synced it."""
    return any(queue.queued > max(since, queue.synced) for queue in list(_queues.values()))


def admit_change(connection: Connection) -> None:
    """Raises unless the job's changes in earlier agents are stored. Otherwise a marker could overtake its data."""
    for queue in _others(connection):
        is_near = os.path.dirname(queue.socket) == os.path.dirname(connection.path)
        if not (is_near and queue.concerns_program()) or _settle(queue):
            continue
        if refusal := _refusal(connection):
            queue.acknowledge()
            raise queue.error(refusal.strerror or "")
        if not queue.is_acknowledged:
            raise queue.error("no further change is accepted until `torchfs.sync()` has reported that")
        _forget(queue)


def finish_sync(connection: Connection, began: int, refusal: OSError | None, *, acknowledges: bool) -> None:
    """Takes the result of a sync that began at a tick, and extends it to the job's other agents of that cluster."""
    if own := _queues.get(connection.instance):
        if refusal:
            own.acknowledge()
        else:
            own.synced = max(own.synced, began)
    lost = [queue for queue in _others(connection) if _needs_sync(queue) and not _settle(queue) and queue.concerns_program()]
    unreported = [queue for queue in lost if not queue.is_acknowledged]
    for queue in lost:
        if queue.is_acknowledged and not refusal:
            _forget(queue)
        elif refusal or acknowledges:
            queue.acknowledge()
    if reported := lost if refusal else unreported:
        raise reported[0].error(refusal and refusal.strerror or "write them again")
    if refusal:
        raise refusal


def sync_on(connection: Connection) -> None:
    if refusal := _refusal(connection):
        raise refusal


def refusal_in(answer: dict[str, Any]) -> OSError | None:
    """The error in the answer to `sync`."""
    error = answer.get("error")
    return OSError(error["errno"], error["message"]) if error else None


def _refusal(connection: Connection) -> OSError | None:
    connection.send({"op": "sync"}, (), timeout_seconds())
    return refusal_in(connection.receive())


def _needs_sync(queue: AgentQueue) -> bool:
    return queue.concerns_program() or queue.has_subprocess


def _settle(queue: AgentQueue) -> bool:
    began = next(ticks)
    if is_stored := queue.settle():
        queue.synced = max(queue.synced, began)
    return is_stored


def _queue(cluster: str, socket: str, instance: str) -> AgentQueue:
    return _queues.get(instance) or _queues.setdefault(instance, AgentQueue(cluster, socket, instance))


def _forget(queue: AgentQueue) -> None:
    _forgotten.add(queue.instance)
    _queues.pop(queue.instance, None)


def _all() -> list[AgentQueue]:
    """The queues of this process, and those in the registry of its program."""
    registry = process.registry()
    for entry in registry.new_entries() if registry else ():
        kind = entry["kind"]
        if kind in (_READ_BY_WORKERS if process.is_worker else _READ_BY_PROGRAMS) and entry["instance"] not in _forgotten:
            queue = _queue(entry["cluster"], entry["socket"], entry["instance"])
            if kind == "acknowledged":
                queue.is_told = queue.is_acknowledged = True
            elif kind == "subprocess":
                queue.has_subprocess = True
            else:
                queue.is_shared = True
    return list(_queues.values())


def _others(connection: Connection) -> list[AgentQueue]:
    return [queue for queue in _all() if queue.instance != connection.instance and queue.cluster == connection.cluster]


def _loss(message: str, filename: str | None, instance: str, is_acknowledged: bool) -> LostChangesError:
    error = LostChangesError(errno.EIO, message) if filename is None else LostChangesError(errno.EIO, message, filename)
    error.instance, error.is_acknowledged = instance, is_acknowledged
    return error


def _received(message: str, filename: str | None, instance: str, is_acknowledged: bool) -> LostChangesError:
    for queue in _all():
        if queue.instance == instance:
            queue.is_lost = queue.is_told = True
            if is_acknowledged:
                queue.acknowledge()
    return _loss(message, filename, instance, is_acknowledged)


def _check_at_exit(queue: AgentQueue) -> None:
    if queue.settle() or not queue.concerns_program():
        return
    # The next agent fails until a person has dealt with the loss.
    with suppress(AgentLostError):
        sync_on(Connection(queue.socket))
    if not queue.is_told:
        raise queue.error("see `torchfs recover`")


@atexit.register
def _sync_at_exit() -> None:
    """The end of a job or container kills the agent."""
    process.end()
    # A worker answers only for its own changes.
    for queue in [each for each in _all() if (each.queued > each.synced if process.is_worker else _needs_sync(each))]:
        try:
            _check_at_exit(queue)
        except BaseException as error:
            fail_exit(f"files that this job has closed may not be stored: {getattr(error, 'strerror', None) or repr(error)}")
    if not process.is_worker and (registry := process.registry()) and registry.has(WORKER_FAILURE):
        fail_exit("a file that a worker has written is not stored: its error above names the file")
