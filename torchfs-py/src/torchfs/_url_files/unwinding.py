"""Tells a file whether it is closed because of a failure.

`fsspec.open`, text wrappers, pandas and tar writers call a plain `close()` when their block fails, so the file never gets
the exception. `sys.exc_info` alone is not enough: a program may finish a good file in `except StopIteration:`.
"""

from __future__ import annotations

import dis
import sys
import threading
import traceback
from types import FrameType

from torchfs._client.job import fail_job

_RAISES = {"RERAISE", "RAISE_VARARGS"}
_ALWAYS_JUMPS = {"JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT", "JUMP_FORWARD"}


def handled_exceptions() -> list[BaseException]:
    """The exceptions that this thread is handling, the innermost first."""
    found: list[BaseException] = []
    error = sys.exc_info()[1]
    while error is not None and not any(error is each for each in found):
        found.append(error)
        error = error.__context__
    return found


def is_unwinding(earlier: list[BaseException]) -> bool:
    """Whether the caller runs in `__exit__`, `finally` or a handler that always raises, for an exception not in `earlier`."""
    _, error, trace = sys.exc_info()
    if error is None or any(error is each for each in earlier):
        return False
    reached = {frame for frame, _ in traceback.walk_tb(trace)}
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame not in reached:
        frame = frame.f_back
    return frame is not None and _passes_exception_on(frame)


def fail_clean_exit(cause: object, url: str) -> None:
    """If `cause` has discarded a file and would end without an error, makes the program print one and end with code 1."""
    if isinstance(cause, GeneratorExit):
        fail_job(f"{url} is not stored, because its generator was closed inside its `with`: catch GeneratorExit there")
    elif isinstance(cause, SystemExit) and threading.current_thread() is not threading.main_thread():
        fail_job(f"{url} is not stored, because its thread has exited inside its `with`: exit after that")
    elif isinstance(cause, SystemExit) and cause.code in (None, 0):
        cause.code = f"torchfs: error: {url} is not stored, because the program has exited inside its `with`: exit after that"


def _passes_exception_on(frame: FrameType) -> bool:
    """Whether the handler that runs in `frame` is the exit of a `with`, or ends with a raise on all paths."""
    code = list(dis.get_instructions(frame.f_code))
    index_of = {instruction.offset: index for index, instruction in enumerate(code)}
    current = max(index for offset, index in index_of.items() if offset <= frame.f_lasti)
    if code[current].opname == "WITH_EXCEPT_START":
        return True
    pending, seen = [current], set()
    while pending:
        index = pending.pop()
        if index in seen or index == len(code):
            continue
        seen.add(index)
        instruction = code[index]
        name = instruction.opname
        if name == "POP_EXCEPT" or name.startswith("RETURN_"):
            return False
        # Before Python 3.11, SETUP_... names a handler as if it were a jump.
        if instruction.opcode in dis.hasjrel + dis.hasjabs and not name.startswith("SETUP_"):
            pending.append(index_of[instruction.argval])
        if name not in _RAISES | _ALWAYS_JUMPS:
            pending.append(index + 1)
    return any(code[index].opname in _RAISES for index in seen)
