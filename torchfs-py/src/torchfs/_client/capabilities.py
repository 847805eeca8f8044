"""What an agent can do. `earlier_agents` has what the package does in its place."""

from __future__ import annotations

import errno
from typing import Any

# What each release has added whose agents do not say it.
_ADDED = {(0, 3): ("versions", "snapshots"), (0, 4): ("exchange", "skip_snapshots", "snapshot_details", "indexes")}


def capabilities_of(hello: dict[str, Any]) -> frozenset[str]:
    if "capabilities" in hello:
        return frozenset(hello["capabilities"])
    release = tuple(int(number) for number in str(hello.get("version", "")).split(".")[:2] if number.isdigit())
    return frozenset(name for since, names in _ADDED.items() if release >= since for name in names)


def too_old(purpose: str, url: str | None) -> OSError:
    advice = "install the same release of the program and the package, and run `torchfs agent stop`"
    return OSError(errno.EOPNOTSUPP, f"the running agent is too old {purpose}: {advice}", url)
