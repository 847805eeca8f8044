"""URLs. `torchfs:///a/b`, `torchfs://a/b` and `torchfs:/a/b` all name the path `/a/b`: a URL has no host and no escapes."""

from __future__ import annotations

import errno
import os
import re
import shlex
from posixpath import normpath
from typing import Any

PREFIX = "torchfs://"


def is_url(path: Any) -> bool:
    """Whether `path` is a URL of TorchFS, also after pathlib has collapsed its slashes."""
    text = os.fsdecode(path)
    return text.startswith("torchfs:/") or text == "torchfs:"


def refuse_other_url(path: Any) -> None:
    """Raises FileNotFoundError for the URL of a bucket or a web server, which would be taken for a local path."""
    text = os.fsdecode(path)
    if re.match(r"(?!file:)[a-z][a-z0-9]+://", text) and not is_url(text) and not os.path.exists(text):
        commands = f"`torchfs sync {shlex.quote(text)} /DIR`, or `torchfs import --lazy`"
        mounting = f"without a cluster, run `torchfs mount {shlex.quote(text)} DIR` and read DIR"
        raise FileNotFoundError(errno.ENOENT, f"bring it into TorchFS with {commands}, and read torchfs:///DIR; {mounting}", text)


def path_of(url: Any) -> str:
    """The absolute path in the cluster that a URL or a path names, without `//`, `.` and `..`."""
    text = os.fsdecode(url)
    if text.startswith("torchfs:/") or text == "torchfs:":
        text = text[len("torchfs:") :]
    return normpath("/" + text.lstrip("/"))


def url_of(path: Any) -> str:
    """The usual form of the URL of a path or URL."""
    return PREFIX + path_of(path)


def as_url(value: Any) -> str | None:
    """The usual form of a URL. None for any other value, such as a local path or an open file."""
    return url_of(value) if isinstance(value, (str, os.PathLike)) and is_url(value) else None
