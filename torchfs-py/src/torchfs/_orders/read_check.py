"""`ReadCheck`: warns if an order has little effect. The cache decides which reads belong to its job, and when they are many."""

from __future__ import annotations

import os
import shlex
import time
from contextlib import suppress
from typing import Any

from torchfs._client.urls import url_of
from torchfs._datasets.record_orders import RecordLines
from torchfs._orders.orders import NamedOrder
from torchfs._orders.samples import SampleFiles
from torchfs.notices import warn

_FIRST_SAMPLES = 128

# The first reads of any order are misses.
_OPENS_MIN = 256

# Prefetching may back off at any time, so that is also checked at this interval.
_WASTE_SECONDS = 5

_RECORD = "`torchfs.announce(loader, record=PATH)`"

# The directories above the announced files that are searched, and the seconds for each.
_SEARCH_LEVELS, _SEARCH_SECONDS = 4, 1.5


class ReadCheck:
    """For all epochs of an order. The time between two questions doubles, and the first warning ends them."""

    def __init__(self, order: NamedOrder) -> None:
        self._order = order
        self._drawn = 0
        self._due: float = _FIRST_SAMPLES
        self._unnamed: tuple[int, int] | None = None
        self._waste_due = time.monotonic() + _WASTE_SECONDS

    def note(self, samples: int, epoch: int, files: SampleFiles, call: str) -> None:
        """So many further samples were drawn. `call` is the beginning of the line that helps."""
        self._drawn += samples
        is_due = self._drawn >= self._due
        if not is_due and time.monotonic() < self._waste_due:
            return
        self._due = 2 * self._drawn if is_due else self._due
        self._waste_due = time.monotonic() + _WASTE_SECONDS
        reads = next((each for each in self._order.epochs() if each["epoch"] == epoch), {})
        if reads.get("backed_off"):
            if reads["unread_bytes"]:
                self._warn(_waste(reads["unread_bytes"], files))
        elif is_due and reads and (fault := self._fault(reads, files)):
            remedy = f"`{call}, paths=lambda index: [file, other_file])`, or for parts of files {_RECORD}"
            remedy = _record_again(files) or remedy
            self._warn(f"{fault}. Announce each loader, and include everything that its samples read: {remedy}")

    def _warn(self, message: str) -> None:
        self._due = self._waste_due = float("inf")
        warn(message)

    def _fault(self, reads: dict[str, Any], files: SampleFiles) -> str | None:
        opens, unnamed, examples = reads["opens"], reads["unnamed"], reads["unnamed_examples"]
        if examples and set(examples["inodes"]) <= files.loaded_inodes():
            # The lookup of Arrow's offsets has read these.
            examples = None
        before, self._unnamed = self._unnamed, (reads["epoch"], unnamed) if examples else None
        if examples and before is None:
            # Workers may only have imported their modules.
            self._due = self._drawn + _FIRST_SAMPLES // 4
        elif examples and before != self._unnamed:
            path = url_of(examples["path"]) if examples["path"] else self._find(set(examples["inodes"]), files)
            return f"{unnamed} of {opens + unnamed} reads in this epoch were not announced and are not prefetched, such as {path}"
        if opens >= _OPENS_MIN and 2 * reads["misses"] > opens:
            return f"{reads['misses']} of {opens} reads were not prefetched, so they may not follow the announced order"
        return None

    def _find(self, inodes: set[int], files: SampleFiles) -> str:
        """A mount knows only inodes. The search begins at the announced files, and widens."""
        point = self._order.mount.point
        searched, top = "", os.path.join(point, files.label)
        for _ in range(_SEARCH_LEVELS):
            if len(top) >= len(point) and (found := _search(top, searched, inodes)):
                return found
            searched, top = top, os.path.dirname(top)
        return f"the file of `find {shlex.quote(point)} -inum {min(inodes)}`"


def _waste(unread_bytes: int, files: SampleFiles) -> str:
    fact = f"{unread_bytes / 2**20:,.1f} MiB were prefetched and not read, so prefetching backs off"
    if isinstance(files.lines, RecordLines):
        cause = "That is harmless if the page cache has these ranges. Otherwise the samples read others"
    else:
        cause = "More was announced than the samples read. Announce only what they read"
    return f"{fact}. {cause}: {_record_again(files) or _RECORD}"


def _record_again(files: SampleFiles) -> str | None:
    locations = " and ".join(files.table_locations)
    return f"remove {locations}, and record again with {_RECORD}" if locations else None


def _search(top: str, skipped: str, inodes: set[int]) -> str | None:
    waiting, deadline = [top], time.monotonic() + _SEARCH_SECONDS
    while waiting:
        with suppress(OSError), os.scandir(waiting.pop()) as entries:
            for entry in entries:
                if entry.inode() in inodes:
                    return entry.path
                if time.monotonic() > deadline:
                    return None
                if entry.is_dir(follow_symlinks=False) and entry.path != skipped:
                    waiting.append(entry.path)
    return None
