"""Finds the program `torchfs`, and lets it start an agent."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import subprocess
import sysconfig
from typing import Any

from torchfs._client.connection import timeout_seconds
from torchfs.notices import warn

# The start of an agent may take this much longer than a request.
_START_SECONDS = 120

# By the exit code of the program. None is ENOENT: libraries would take the file that they asked for as absent.
_ERRNOS = {2: errno.EINVAL, 5: errno.EACCES, 6: errno.ECONNREFUSED, 8: errno.ENOSPC, 9: errno.EPROTO}

_INSTALL = "install the wheel torchfs-bin with pip, or set TORCHFS_BIN to the path of the program"

# The variables that choose an agent or its settings. The program has the same list in `identity.rs`.
_AGENT_VARIABLE = re.compile(
    r"(?!AWS_BATCH_|AWS_OFI_)(AWS_|AZURE_|CLOUDSDK_|GOOGLE_|HF_ENDPOINT|HF_HOME|HF_TOKEN|HUGGING_FACE_HUB_TOKEN"
    r"|STORAGE_EMULATOR_HOST|TORCHFS_(AGENT_|CACHE_|GROUP_|MEMORY|CREDENTIALS|INSTANCE_CREDENTIALS|FILL)"
    r"|TORCHFS_SKIP_IMPORT_CHECKSUMS"
    r"|(?i:HOME|XDG_(CACHE|CONFIG)_HOME|(ALL|HTTPS?|NO)_PROXY|SSL_CERT_(DIR|FILE))$)"
)
_latest_variables: tuple[Any, tuple[tuple[str, str], ...]] = None, ()

# The exit code of the program after SIGINT or SIGTERM.
_INTERRUPTED = 130
_START_ATTEMPTS = 3


def agent_variables() -> tuple[tuple[str, str], ...]:
    """The names and values of the variables that matter to an agent."""
    global _latest_variables
    # Comparing the encoded variables takes a microsecond, and decoding them a hundred.
    encoded, (known, variables) = getattr(os.environ, "_data", os.environ), _latest_variables
    if encoded != known:
        known = dict(encoded)
        decoded = ((os.fsdecode(name), os.fsdecode(value)) for name, value in known.items())
        variables = tuple(sorted(pair for pair in decoded if _AGENT_VARIABLE.match(pair[0])))
        _latest_variables = known, variables
    return variables


def find_program() -> str:
    """TORCHFS_BIN, else the program that pip has installed for this Python, else the one in PATH."""
    if given := os.environ.get("TORCHFS_BIN"):
        if found := shutil.which(given):
            return found
        raise OSError(errno.ENOEXEC, f"TORCHFS_BIN is {given!r}, which is no executable file")
    directories = [
        sysconfig.get_path("scripts"),
        sysconfig.get_path("scripts", f"{os.name}_user"),
        # For `pip install --target`.
        os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(__file__))), "bin"),
    ]
    if found := shutil.which("torchfs", path=os.pathsep.join(directories)) or shutil.which("torchfs"):
        return found
    raise OSError(errno.ENOEXEC, f"URLs need the program `torchfs`, which is neither in {directories[0]} nor in PATH: {_INSTALL}")


def start_agent(meta: str | None) -> str:
    """Starts the agent of a cluster unless it runs. Returns the path of its socket."""
    program = find_program()
    command = [program, "agent", "start", "--json", *([f"--meta={meta}"] if meta else [])]
    # TORCHFS_META may have been set since the default cluster was chosen.
    environment = {name: value for name, value in os.environ.items() if name != "TORCHFS_META"}
    for _ in range(_START_ATTEMPTS):
        code, printed, errors = _run(command, environment)
        # A scheduler signals all processes of a job.
        if code >= 0 and code != _INTERRUPTED:
            break
    reason = errors.decode(errors="replace").strip()
    if code == 0:
        try:
            started = json.loads(printed)
            socket = started["socket"]
        except (ValueError, LookupError, TypeError):
            reason = reason or f"{program} printed {printed[:200]!r}"
        else:
            for warning in started.get("warnings", ()):
                warn(warning)
            if environment.get("TORCHFS_CACHE_GROUP") and "TORCHFS_CACHE_GROUP" not in started.get("settings", ()):
                warn(f"TORCHFS_CACHE_GROUP does not apply, because {program} is too old: {_INSTALL}")
            return socket
    if "unrecognized subcommand" in reason:
        reason = f"{program} is too old: {_INSTALL}"
    raise OSError(_ERRNOS.get(code, errno.EIO), f"cannot start the agent: {reason or f'{program} ended with code {code}'}")


def _run(command: list[str], environment: dict[str, str]) -> tuple[int, bytes, bytes]:
    """The exit code, stdout and stderr."""
    pipe, seconds = subprocess.PIPE, _START_SECONDS + round(timeout_seconds())
    try:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=environment)
    except OSError as error:
        raise OSError(errno.ENOEXEC, f"cannot run {command[0]}: {error.strerror}") from None
    with process:
        try:
            for _ in range(seconds):
                code = process.poll()
                try:
                    printed, errors = process.communicate(timeout=1)
                    return process.returncode, printed, errors
                except subprocess.TimeoutExpired as partial:
                    # A process that another thread has forked meanwhile keeps the pipes open.
                    if code is not None:
                        return code, partial.stdout or b"", partial.stderr or b""
        finally:
            process.kill()
    raise OSError(errno.ETIMEDOUT, f"`{command[0]} agent start` did not end within {seconds} s")
