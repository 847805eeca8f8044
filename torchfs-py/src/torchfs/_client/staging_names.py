"""The names of unfinished work, for local paths. `is_staging_name` of the Rust library has the same rule."""

from __future__ import annotations

import os
import re

STAGING_PREFIX = ".torchfs-upload-"
_LABEL_LENGTH_MAX = 40

_STAGING_NAME = re.compile(
    r"\.(torchfs-uploads|(checkpoint|torchfs-unnamed|torchfs-upload)-[0-9a-f]{32}|torchfs(-upload-.*)?-[0-9a-f]{16})", re.DOTALL
)


def is_staging_name(name: str) -> bool:
    return name.startswith(".") and _STAGING_NAME.fullmatch(name) is not None


def staging_prefix(target: str) -> str:
    """The beginning of the staging names for a name. That is in hexadecimal, because programs search for parts of names."""
    if target.startswith(STAGING_PREFIX):
        return f"{STAGING_PREFIX}{target.removeprefix(STAGING_PREFIX)[:_LABEL_LENGTH_MAX]}-"
    return f"{STAGING_PREFIX}{os.fsencode(target)[:_LABEL_LENGTH_MAX].hex()}-"


def is_staged_for(name: str, beginning: str) -> bool:
    """Whether `name` is unfinished work for a name that begins so. Release 0.7 has that name in plain text."""
    prefixes = staging_prefix(beginning).removesuffix("-"), STAGING_PREFIX + beginning[:_LABEL_LENGTH_MAX]
    return name.startswith(prefixes) and is_staging_name(name)


def staging_name(target: str) -> str:
    return staging_prefix(target) + os.urandom(8).hex()
