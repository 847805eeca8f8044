"""`ObservedLoader`: starts a loader process, has it load samples, and returns their reads."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import select
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torchfs._reads import loader
from torchfs._reads.mapped_reads import MappingTracker, drop_cached
from torchfs._reads.read_calls import range_of, whole_file
from torchfs._reads.sample_access import SampleAccess
from torchfs._reads.seccomp import CallListener, SystemCall
from torchfs.records import Record

_START_SECONDS = 120
_EXIT_SECONDS = 5
# A request must fit into the buffer of the socket, because the loader may be paused while it is sent.
_SPANS_PER_REQUEST = 512


class LoaderSettings(NamedTuple):
    access: SampleAccess
    # Those of the TorchFS mounts.
    devices: frozenset[int]
    sample_seconds_max: float
    # Whether mapped files leave the page cache, which makes their ranges exact.
    drops_pages: bool = True
    # The id for `worker_init_fn`.
    worker: int = 0


class SampleError(RuntimeError):
    """The program's code has failed in a loader."""


class SampleCrashError(SampleError):
    """The loader is no longer usable."""


class SampleTimeoutError(SampleCrashError):
    """The loader hangs."""


class ObservedLoader:
    """A new one has the dataset as the caller has it, without the handles and caches of earlier samples."""

    def __init__(self, settings: LoaderSettings) -> None:
        # Why reads on mounts cannot be observed. Reads by URL always can.
        self.refusal: str | None = None
        self.is_usable = True
        self._settings = settings
        self._listener: CallListener | None = None
        self._tracker: MappingTracker | None = None
        self._reads: list[Record] = []
        self._task = "starting a loader"

        self._channel, theirs = socket.socketpair()
        self._channel.settimeout(_START_SECONDS)
        self._responses = self._channel.makefile("rb")
        self._poll = select.poll()
        self._poll.register(self._channel, select.POLLIN)
        with theirs:
            theirs.settimeout(None)
            arguments = (settings.access, theirs, settings.devices, os.getpid())
            context: Any = multiprocessing.get_context(settings.access.start_method)
            self._process = context.Process(target=loader.serve, args=arguments)
            self._process.start()
        assert self._process.pid
        self._pid = self._process.pid

        try:
            if not self._channel.recv(1):
                raise RuntimeError(f"a new process for the dataset {self._ending()}")
            if settings.devices:
                self._attach()
            self._task = "worker_init_fn"
            self._request("start_worker", settings.worker)
            if self._tracker:
                self._take_mapped_reads(self._tracker)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Kills the loader and its subprocesses."""
        with suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)
        self._process.kill()
        self._process.join(_EXIT_SECONDS)
        self._responses.close()
        self._channel.close()
        if self._listener:
            os.close(self._listener.descriptor)
        if self._tracker:
            self._tracker.close()

    def load(self, index: int, seed: int = 0) -> list[Record]:
        """The reads of a sample, one for each call. The global random states depend only on the arguments. Raises SampleError."""
        self._task = f"sample {index}"
        self._reads = []
        try:
            self._request("load", index, index + seed * 0x9E3779B1)
        finally:
            if self._tracker and self.is_usable:
                self._reads += self._take_mapped_reads(self._tracker)
        return self._reads

    def bypass_buffers(self) -> None:
        """Later samples read only the bytes that they use."""
        self._request("bypass_buffers")

    def buffered_files(self) -> set[str]:
        """The files whose buffers were bypassed."""
        return self._request("buffered_files")

    def _attach(self) -> None:
        message, descriptors, _, _ = socket.recv_fds(self._channel, 4096, 1)
        if not descriptors:
            self.refusal = message.decode() or f"a process that installs a seccomp filter {self._ending()}"
            if not message:
                raise PermissionError(self.refusal)
            return

        self._listener = CallListener(descriptors[0])
        self._poll.register(self._listener.descriptor, select.POLLIN)
        try:
            self._tracker = MappingTracker(self._pid, self._settings.devices)
        except OSError as error:
            self.refusal = f"cannot read {error.filename} ({error.strerror})"
            return
        self._take_mapped_reads(self._tracker)
        if self._settings.drops_pages:
            self._request("watch_new_mappings")

    def _take_mapped_reads(self, tracker: MappingTracker) -> list[Record]:
        """Also prepares the mappings for the next sample."""
        reads = tracker.collect()
        self._request_for_spans("clear_pages", list(tracker.take_touched()))
        self._request_for_spans("split_into_stripes", tracker.spans_to_split())
        if self._settings.drops_pages:
            new = tracker.take_new()
            self._request_for_spans("disable_readahead", [(mapping.start, mapping.end) for mapping in new])
            for file in {read.file for read in reads} | {mapping.file for mapping in new}:
                drop_cached(file)
        return reads

    def _request_for_spans(self, name: str, spans: Sequence[Any]) -> None:
        for start in range(0, len(spans), _SPANS_PER_REQUEST):
            self._request(name, spans[start : start + _SPANS_PER_REQUEST])

    def _request(self, name: str, *arguments: Any) -> Any:
        # It stays so if anything interrupts the request.
        self.is_usable = False
        try:
            self._channel.sendall(pickle.dumps((name, arguments)), socket.MSG_NOSIGNAL)
            self._serve_until_response()
            result, failure, url_reads = pickle.load(self._responses)
        except (EOFError, ConnectionError, ProcessLookupError, pickle.UnpicklingError):
            raise SampleCrashError(f"{self._task} ended its process, which {self._ending()}") from None
        self.is_usable = True
        if failure:
            raise SampleError(f"{self._task} raised {failure}")
        self._reads += map(Record._make, url_reads)
        return result

    def _serve_until_response(self) -> None:
        seconds = self._settings.sample_seconds_max
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            events = dict(self._poll.poll(250))
            if self._channel.fileno() in events:
                return
            if self._listener and events.get(self._listener.descriptor, 0) & select.POLLIN:
                self._listener.serve(self._inspect)
            elif not self._process.is_alive():
                raise EOFError
        raise SampleTimeoutError(f"{self._task} took more than {seconds:g} s")

    def _inspect(self, call: SystemCall) -> None:
        if self._tracker is None:
            return
        if call.name == "munmap":
            self._reads += self._tracker.before_unmap(call.thread, *call.arguments[:2])
        elif call.name == "mmap":
            if mapped := whole_file(call.thread, call.arguments[4], self._settings.devices):
                self._tracker.before_map(call.thread)
                if self._settings.drops_pages:
                    drop_cached(mapped.file)
        elif read := range_of(call, self._settings.devices):
            self._reads.append(read)

    def _ending(self) -> str:
        self._process.join(_EXIT_SECONDS)
        return describe_exit(self._process.exitcode)


def is_importing_main() -> bool:
    """Whether this is a spawned process that runs the top level of the program again."""
    return getattr(multiprocessing.current_process(), "_inheriting", False)


def describe_exit(code: int | None) -> str:
    if code is None:
        return "closed its connection"
    return f"exited with code {code}" if code >= 0 else f"was killed by signal {-code} ({signal.strsignal(-code)})"
