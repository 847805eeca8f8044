"""The names of unfinished work, for local paths and earlier agents. `is_staging_name` of the Rust library has the same rule."""

from __future__ import annotations

import os
import re

STAGING_PREFIX = ".torchfs-upload-"

_STAGING_NAME = re.compile(
    r"\.(torchfs-uploads|(checkpoint|torchfs-unnamed|torchfs-upload)-[0-9a-f]{32}|torchfs(-upload-.*)?-[0-9a-f]{16})", re.DOTALL
)


def is_staging_name(name: str) -> bool:
    return name.startswith(".") and _STAGING_NAME.fullmatch(name) is not None


def staging_prefix(target: str) -> str:
    """The beginning of the staging names for a name."""
    return f"{STAGING_PREFIX}{target.removeprefix(STAGING_PREFIX)[:40]}-"


def staging_name(target: str) -> str:
    return staging_prefix(target) + os.urandom(8).hex()
