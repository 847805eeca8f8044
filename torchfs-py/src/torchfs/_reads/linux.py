"""Calls of the C library that Python does not wrap."""

from __future__ import annotations

import ctypes
import os
from functools import cache
from typing import Any

_PR_SET_PDEATHSIG = 1


def call(name: str, *arguments: int) -> int:
    """Calls a function that takes integers or addresses. Raises OSError if it returns -1."""
    result: int = _function(name)(*map(ctypes.c_long, arguments))
    if result == -1:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result


def end_with_parent(parent: int, signal_number: int) -> None:
    """Makes this process the leader of a new group, which Ctrl-C does not reach. It gets the signal when `parent` ends."""
    os.setpgid(0, 0)
    call("prctl", _PR_SET_PDEATHSIG, signal_number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


@cache
def _function(name: str) -> Any:
    function = ctypes.CDLL(None, use_errno=True)[name]
    function.restype = ctypes.c_long if name in ("mremap", "syscall") else ctypes.c_int
    return function
