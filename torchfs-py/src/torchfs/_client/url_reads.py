"""Hooks for the loader processes that record reads. In all other processes, they are None."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from torchfs._client.urls import url_of

# The URL, offset and length of each read.
log: list[tuple[str, int, int]] | None = None

# While it is set, open files bypass their buffers, and add their URLs to it.
unbuffered: set[str] | None = None

# Replaces `program.start_agent`, because an agent must not inherit the loader's seccomp filter.
start_agent: Callable[[str | None], str] | None = None


def bypasses_buffer(path: str) -> bool:
    if unbuffered is not None:
        unbuffered.add(url_of(path))
    return unbuffered is not None


def note(path: str, offset: int, length: int) -> None:
    if log is not None and length > 0:
        log.append((url_of(path), int(offset), int(length)))


def note_requested(path: str, size: int, ranges: Iterable[tuple[int, int]]) -> None:
    """For ranges as the agent takes them: a negative offset counts from the end, and a length of -1 reads to there."""
    for offset, length in ranges:
        start = max(size + offset, 0) if offset < 0 else offset
        note(path, start, size - start if length < 0 else min(length, size - start))
