"""Describes the machine and the program of a run."""

import os
import platform
import re
import subprocess
import tempfile
import time
from pathlib import Path

SYNCS = 200


def describe(torchfs: str) -> str:
    file_system = output("df", "--output=fstype", tempfile.gettempdir()).split()[-1]
    return (
        f"{output(torchfs, '--version')} on {processors()},\n"
        f"one disk with {file_system} and {syncs_per_second():,.0f} fdatasync per second."
    )


def processors() -> str:
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*: (.*)", cpuinfo)
    kind = "virtual machine" if " hypervisor" in cpuinfo else "machine"
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    return (
        f"one {kind}: {len(os.sched_getaffinity(0))} cores "
        f"({model[1] if model else platform.machine()}), {memory_gib:.0f} GiB, Linux {platform.release().split('-')[0]}"
    )


def output(*command: str) -> str:
    return subprocess.check_output(command, text=True, timeout=60).strip()


def syncs_per_second() -> float:
    with tempfile.TemporaryFile(buffering=0) as file:
        began = time.monotonic()
        for _ in range(SYNCS):
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
        return SYNCS / (time.monotonic() - began)
