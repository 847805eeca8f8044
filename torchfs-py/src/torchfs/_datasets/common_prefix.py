"""`common_prefix`: what `os.path.commonprefix` does, which Python 3.15 deprecates. `commonpath` would change URLs."""

from __future__ import annotations

from collections.abc import Collection


def common_prefix(texts: Collection[str]) -> str:
    first = min(texts, default="")
    last = max(texts, default="")
    differences = (position for position, (one, other) in enumerate(zip(first, last)) if one != other)
    return first[: next(differences, len(first))]
