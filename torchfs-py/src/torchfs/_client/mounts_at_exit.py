"""Syncs the write-back queues of the mounts that the program has used with this package, when it ends.

A mount may wait for its cluster without a limit, and only a killed caller leaves that wait. So another process asks it.
"""

from __future__ import annotations

import atexit
import os
import re
import subprocess
import sys

from torchfs._client.connection import timeout_seconds
from torchfs._client.job import fail_exit, process

# A mount that does not tell within five seconds what it has queued is left alone.
_SYNC = """
import errno, json, os, signal, sys
signal.alarm(5)
queue = {}
try:
    with open(sys.argv[1] + "/.torchfs/stats", "rb") as file:
        queue = json.load(file).get("write_back") or {}
    signal.alarm(0)
    if queue.get("queued_changes") or queue.get("refusal"):
        os.fsync(os.open(sys.argv[1], os.O_RDONLY))
except OSError as error:
    # The mount was killed.
    if queue or error.errno == errno.ENOTCONN:
        print(error.strerror)
"""

points: set[str] = set()


def _writable_mounts() -> set[str]:
    with open("/proc/self/mounts", "rb") as table:
        rows = [line.split() for line in table]
    found = (row[1] for row in rows if row[2] == b"fuse.torchfs" and row[3].startswith(b"rw"))
    return {os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), point)) for point in found}


@atexit.register
def _sync_mounts() -> None:
    if not points or process.is_worker or not sys.executable or getattr(sys, "frozen", False):
        return
    for point in sorted(points & _writable_mounts()):
        command = [sys.executable, "-I", "-S", "-c", _SYNC, point]
        try:
            reason = subprocess.run(command, capture_output=True, text=True, timeout=timeout_seconds()).stdout.strip()
        except subprocess.TimeoutExpired:
            reason = "its cluster does not respond"
        if reason:
            fail_exit(f"the mount {point} may not have stored its queued changes (write-back): {reason}; see `torchfs recover`")
