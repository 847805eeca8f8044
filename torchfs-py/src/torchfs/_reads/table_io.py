"""Runs `torchfs read-table`, which knows the format, and moves the bytes of tables to and from paths and URLs."""

from __future__ import annotations

import errno
import json
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import IO, Any

from torchfs._client.agent import Agent
from torchfs._client.connection import timeout_seconds
from torchfs._client.handles import OpenFile, Upload
from torchfs._client.program import find_program
from torchfs._client.urls import is_url, path_of, refuse_other_url, url_of
from torchfs.mount import PathLike

_COPY_BYTES = 8 << 20
_POLL_SECONDS = 0.003

# The exit code of the program after SIGINT or SIGTERM.
_INTERRUPTED = 130
_ATTEMPTS = 3


class TableError(OSError):
    """The content of a table is refused. `problem` is "damaged", "truncated", "newer-version", "replaced" or "not-a-table"."""

    problem: str


def request(agent: Agent, location: str, operation: str, fields: dict[str, Any], extra_seconds: float = 0) -> dict[str, Any]:
    """The response of the program. Errors name `location`."""
    program = find_program()
    meta = agent.kept_meta()
    command = [program, "read-table", *([f"--meta={meta}"] if meta else [])]
    text = json.dumps({operation: fields}, separators=(",", ":")).encode()
    for _ in range(_ATTEMPTS):
        code, printed, reason = _run(command, text, timeout_seconds() + extra_seconds)
        # A scheduler signals all processes of a job.
        if code >= 0 and code != _INTERRUPTED:
            break
    if "unrecognized subcommand" in reason:
        raise OSError(errno.ENOEXEC, f"{program} is too old for recorded reads: upgrade the wheel torchfs-bin")
    if code or not printed:
        raise OSError(errno.EIO, reason or f"`{program} read-table` ended with code {code}", location)

    response = json.loads(printed)
    if response.get("problem"):
        error = TableError(response["errno"], response["error"], location)
        error.problem = response["problem"]
        raise error
    if "error" in response:
        raise OSError(response["errno"], response["error"], location)
    return response


def _run(command: list[str], text: bytes, seconds: float) -> tuple[int, bytes, str]:
    """The exit code, stdout and stderr. A loader may fork meanwhile, and its workers would keep the pipes of `Popen` open."""
    # TORCHFS_META may have been set since the default cluster was chosen.
    environment = {name: value for name, value in os.environ.items() if name != "TORCHFS_META"}
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        stdin.write(text)
        stdin.seek(0)
        streams = [(os.POSIX_SPAWN_DUP2, file.fileno(), number) for number, file in enumerate([stdin, stdout, stderr])]
        code = _wait(os.posix_spawn(command[0], command, environment, file_actions=streams), seconds)
        stdout.seek(0)
        stderr.seek(0)
        return code, stdout.read(), stderr.read().decode(errors="replace").strip()


def _wait(process: int, seconds: float) -> int:
    deadline = time.monotonic() + seconds
    try:
        while time.monotonic() < deadline:
            ended, status = os.waitpid(process, os.WNOHANG)
            if ended:
                return os.waitstatus_to_exitcode(status)
            time.sleep(_POLL_SECONDS)
        raise OSError(errno.ETIMEDOUT, f"`torchfs read-table` did not end within {seconds:g} s")
    except ChildProcessError:
        # This process ignores SIGCHLD, so only the response shows success.
        return 0
    except BaseException:
        # A process that waits for a stalled mount does not end at once, so nothing waits for it.
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)
        raise


def inherited_path(file: IO[bytes]) -> str:
    """The path by which the program opens a temporary file. The file has no name, so a kill leaves nothing behind."""
    file.flush()
    os.set_inheritable(file.fileno(), True)
    return f"/proc/self/fd/{file.fileno()}"


def encode_path(path: str) -> str:
    return os.fsencode(path).decode("latin-1")


def decode_path(text: str) -> str:
    return text if text.isascii() else os.fsdecode(text.encode("latin-1"))


def absolute_location(location: PathLike) -> str:
    refuse_other_url(location)
    return url_of(location) if is_url(location) else os.path.realpath(os.fsdecode(location))


def directory_of(location: str) -> str:
    """It ends with `/`."""
    return location[: location.rindex("/") + 1]


def size_of(agent: Agent, location: str) -> int | None:
    """None if the file does not exist."""
    try:
        return agent.stat(path_of(location))["size"] if is_url(location) else os.stat(location).st_size
    except (FileNotFoundError, NotADirectoryError):
        return None


def mtime_ns_of(agent: Agent, location: str) -> int:
    return agent.stat(path_of(location))["mtime_ns"] if is_url(location) else os.stat(location).st_mtime_ns


def create_directory(agent: Agent, location: str, *, parents: bool = False) -> None:
    """Without `parents`, it raises FileExistsError for all but one of the processes that create it."""
    if is_url(location):
        agent.mkdir(path_of(location), parents=parents)
    elif parents:
        os.makedirs(location, exist_ok=True)
    else:
        os.mkdir(location)


def remove_directory(agent: Agent, location: str) -> None:
    """Raises OSError unless it is empty."""
    if is_url(location):
        agent.rmdir(path_of(location))
    else:
        os.rmdir(location)


def names_in(agent: Agent, directory: str) -> Sequence[str]:
    """A directory that does not exist, or is removed meanwhile, has none."""
    try:
        return [entry.path for entry in agent.entries(path_of(directory))] if is_url(directory) else os.listdir(directory)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return []


def append_content(agent: Agent, location: str, target: IO[bytes]) -> int:
    """Returns the number of copied bytes."""
    start = target.tell()
    if is_url(location):
        with closing(OpenFile(agent, path_of(location))) as remote:
            for offset in range(0, remote.attributes["size"], _COPY_BYTES):
                target.write(remote.read_uncached(offset, _COPY_BYTES))
    else:
        with open(location, "rb") as local:
            shutil.copyfileobj(local, target)
    return target.tell() - start


def store(agent: Agent, source: IO[bytes], location: str, temporary: str) -> None:
    """Replaces a file atomically and durably. A local file is written under the path `temporary` first."""
    if is_url(location):
        with agent.durable():
            upload = Upload(agent, path_of(location))
            try:
                while block := source.read(_COPY_BYTES):
                    upload.write(block)
                upload.commit()
            finally:
                upload.abort()
        return

    try:
        with open(temporary, "xb") as target:
            shutil.copyfileobj(source, target, _COPY_BYTES)
            target.flush()
            os.fsync(target.fileno())
        os.replace(temporary, location)
    except BaseException:
        with suppress(OSError):
            os.remove(temporary)
        raise

    directory = os.open(directory_of(location), os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def remove(agent: Agent, location: str) -> None:
    """Removes a file if it exists."""
    with suppress(FileNotFoundError):
        if not is_url(location):
            os.remove(location)
        elif error := agent.remove([path_of(location)])[0]:
            raise error
