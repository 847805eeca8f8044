"""Finds the program `torchfs`, and lets it start an agent."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile

_START_SECONDS = 120

# By the exit code of the program. None is ENOENT: libraries would take the file that they asked for as absent.
_ERRNOS = {2: errno.EINVAL, 5: errno.EACCES, 6: errno.ECONNREFUSED, 8: errno.ENOSPC, 9: errno.EPROTO}

_INSTALL = "install the wheel torchfs-bin with pip, or set TORCHFS_BIN to the path of the program"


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
        os.path.join(os.path.dirname(os.path.dirname(__file__)), "bin"),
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
    # Not pipes: a process that another thread forks meanwhile would keep them open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            code = subprocess.call(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, env=environment, timeout=_START_SECONDS
            )
        except subprocess.TimeoutExpired:
            raise OSError(errno.ETIMEDOUT, f"`{program} agent start` did not end within {_START_SECONDS} s") from None
        except OSError as error:
            raise OSError(errno.ENOEXEC, f"cannot run {program}: {error.strerror}") from None
        output.seek(0)
        errors.seek(0)
        printed, reason = output.read(), errors.read().decode(errors="replace").strip()
    if code == 0:
        try:
            return json.loads(printed)["socket"]
        except (ValueError, LookupError, TypeError):
            reason = reason or f"{program} printed {printed[:200]!r}"
    if "unrecognized subcommand" in reason:
        reason = f"{program} is too old: {_INSTALL}"
    raise OSError(_ERRNOS.get(code, errno.EIO), f"cannot start the agent: {reason or f'{program} ended with code {code}'}")
