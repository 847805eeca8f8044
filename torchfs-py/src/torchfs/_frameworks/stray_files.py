"""Libraries without fsspec take a URL for a relative path, and write below `./torchfs:/`. This refuses that, or fails the job."""

from __future__ import annotations

import atexit
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchfs._client.job import fail_job
from torchfs._client.urls import PREFIX, url_of

_NAME = "torchfs:"

# The times of files lag by a tick of the kernel.
_began = time.time() - 0.02
_first_directory = os.curdir
with suppress(OSError):
    _first_directory = os.getcwd()


def intended_url(path: Any) -> str | None:
    """The URL that a setting means, also after pathlib or `abspath` has made a local path of it."""
    parts = Path(path).parts if isinstance(path, (str, os.PathLike)) else ()
    return url_of("/".join(parts[parts.index(_NAME) + 1 :])) if _NAME in parts else None


def refuse_mangled(setting: str, path: Any) -> None:
    """For a setting that takes URLs, but would take this one for a local path."""
    if (url := intended_url(path)) and PREFIX not in os.fspath(path):
        remove_empty_directories(path)
        raise ValueError(f"torchfs: {setting} is the local path {os.fspath(path)!r}. Pass {url!r} as a str, not as a Path")


def refuse_local_save(writer: str, path: Any, advice: str) -> None:
    """For a writer that takes any form of a URL for a local path."""
    if not hasattr(path, "write") and (url := intended_url(path)):
        raise ValueError(
            f"torchfs: {writer} would write {url} to the local disk. {advice}, "
            "or save to a local directory and store that with torchfs.upload"
        )


def remove_empty_directories(path: Any) -> None:
    """Removes what `os.makedirs` has made of a URL. Directories with content stay."""
    for directory in (Path(path), *Path(path).parents):
        if _NAME in directory.parts:
            with suppress(OSError):
                directory.rmdir()


def _new_file(top: str) -> str | None:
    for directory, _, names in os.walk(top):
        for name in names:
            with suppress(OSError):
                if os.lstat(path := os.path.join(directory, name)).st_ctime >= _began:
                    return path
    return None


@atexit.register
def _report() -> None:
    """Calls such as `tokenizer.save_pretrained(url)` reach no adapter, so only their result shows them."""
    if path := _new_file(os.path.join(_first_directory, _NAME)) or _new_file(_NAME):
        fail_job(
            f"{path!r} is on the local disk, NOT in the cluster: a library took a URL for a local path. "
            "Store the files with `torchfs.upload` or `torchfs put -r`, "
            "and give that library a local directory or one on a mount"
        )
