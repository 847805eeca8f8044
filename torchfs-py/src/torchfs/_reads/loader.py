"""The loader process: it loads samples at the request of its observer, and shares no file position with the caller."""

from __future__ import annotations

import dataclasses
import fcntl
import os
import pickle
import random
import signal
import socket
import stat
import sys
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from torchfs._client import url_reads
from torchfs._client.program import start_agent
from torchfs._reads import linux, page_tables, seccomp
from torchfs._reads.buffers import BufferBypass
from torchfs._reads.sample_access import SampleAccess

_FAILURE_CHARACTERS_MAX = 300
_SAMPLE_DEPTH_MAX = 8


def serve(access: SampleAccess, channel: socket.socket, devices: Collection[int], observer: int) -> None:
    """Sends a byte, and then the listener of its filter or the reason for having none. It answers requests until it is killed."""
    linux.end_with_parent(observer, signal.SIGKILL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    detach_from_caller()
    channel.sendall(b"\0")
    if devices:
        _install_filter(channel)

    bypass = BufferBypass(devices)
    operations: dict[str, Any] = {
        "start_worker": access.start_worker,
        "load": partial(_load, access),
        "bypass_buffers": bypass.start,
        "buffered_files": bypass.files,
        "clear_pages": page_tables.clear_pages,
        "disable_readahead": page_tables.disable_readahead,
        "split_into_stripes": page_tables.split_into_stripes,
        "watch_new_mappings": partial(_watch_new_mappings, devices),
    }
    requests = channel.makefile("rb")
    while True:
        name, arguments = pickle.load(requests)
        url_reads.log = []
        result = None
        failure = None
        try:
            result = operations[name](*arguments)
        except BaseException as error:
            failure = " ".join(f"{type(error).__name__}: {error}".split())[:_FAILURE_CHARACTERS_MAX]
        channel.sendall(pickle.dumps((result, failure, url_reads.log)))


def detach_from_caller() -> None:
    """Prepares a fork for running the program's code."""
    _reopen_files()
    if torch := sys.modules.get("torch"):
        # The caller's pool of OpenMP threads does not exist in a fork.
        torch.set_num_threads(1)


def _install_filter(channel: socket.socket) -> None:
    # A thread from before the filter stays free of it.
    unfiltered = ThreadPoolExecutor(1)
    unfiltered.submit(int).result()
    url_reads.start_agent = lambda meta: unfiltered.submit(start_agent, meta).result()
    os.register_at_fork(after_in_child=lambda: setattr(url_reads, "start_agent", None))

    try:
        listener = seccomp.install_filter()
    except OSError as error:
        channel.sendall(str(error.strerror).encode())
    else:
        socket.send_fds(channel, [b"listener"], [listener])
        os.close(listener)


def _reopen_files() -> None:
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        try:
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            if descriptor <= 2 or flags & os.O_WRONLY or not stat.S_ISREG(os.fstat(descriptor).st_mode):
                continue
            position = os.lseek(descriptor, 0, os.SEEK_CUR)
        except OSError:
            # It has no position, or was that of the listing.
            continue

        try:
            own = os.open(f"/proc/self/fd/{descriptor}", flags & (os.O_ACCMODE | os.O_APPEND | os.O_DIRECT))
            os.lseek(own, position, os.SEEK_SET)
        except OSError:
            # A sample that needs this file then fails with EBADF, instead of moving the caller's position.
            own = os.open(os.devnull, os.O_PATH)
        os.dup2(own, descriptor, os.get_inheritable(descriptor))
        os.close(own)


def _load(access: SampleAccess, index: int, seed: int) -> None:
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed % 2**32)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)
    _touch(access.load(index), _SAMPLE_DEPTH_MAX)


def _touch(value: Any, depth: int) -> None:
    """Reads what only collating would read: views of mapped files, and images that are not decoded yet."""
    if not depth or isinstance(value, (int, float, str, bytes)):
        return

    inner: Iterable[Any] = ()
    if isinstance(value, Mapping):
        inner = value.values()
    elif isinstance(value, (list, tuple)):
        inner = value
    elif isinstance(value, memoryview):
        value.tobytes()
    elif _is_instance(value, "numpy", "ndarray"):
        value.copy()
    elif _is_instance(value, "torch", "Tensor"):
        value.clone()
    elif _is_instance(value, "PIL.Image", "Image"):
        # The program may need only the size of an image that it has closed.
        with suppress(Exception):
            value.load()
    elif dataclasses.is_dataclass(value):
        inner = (getattr(value, field.name, None) for field in dataclasses.fields(value))
    for each in inner:
        _touch(each, depth - 1)


def _is_instance(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _watch_new_mappings(devices: Collection[int]) -> None:
    """Disables readahead for mappings that a sample makes with `mmap.mmap`, as `numpy.load` does, before it reads them."""

    def after_mapping(frame: FrameType, *_: Any) -> None:
        sys.settrace(None)
        frame.f_trace = None
        page_tables.disable_readahead((mapping.start, mapping.end) for mapping in page_tables.file_mappings(os.getpid(), devices))

    def audit(event: str, _: Any) -> None:
        # The event comes before the mapping. A slice of that is no call, so only a trace of each instruction precedes it.
        if event == "mmap.__new__":
            caller = sys._getframe(1)
            caller.f_trace_opcodes = True
            caller.f_trace = after_mapping
            sys.settrace(lambda *_: None)

    sys.addaudithook(audit)
