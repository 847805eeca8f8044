"""URLs. `torchfs:///a/b`, `torchfs://a/b` and `torchfs:/a/b` all name the path `/a/b`: a URL has no host and no escapes."""

from __future__ import annotations

import os
from posixpath import normpath
from typing import Any

PREFIX = "torchfs://"


def is_url(path: Any) -> bool:
    """Whether `path` is a URL of TorchFS, also after pathlib has collapsed its slashes."""
    text = os.fsdecode(path)
    return text.startswith("torchfs:/") or text == "torchfs:"


def path_of(url: Any) -> str:
    """The absolute path in the cluster that a URL or a path names, without `//`, `.` and `..`."""
    text = os.fsdecode(url)
    if text.startswith("torchfs:/") or text == "torchfs:":
        text = text[len("torchfs:") :]
    return normpath("/" + text.lstrip("/"))


def url_of(path: Any) -> str:
    """The usual form of the URL of a path or URL."""
    return PREFIX + path_of(path)
