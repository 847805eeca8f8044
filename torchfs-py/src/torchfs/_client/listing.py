"""`Listing`: many paths in two arrays. It has no object for each, so forked workers share its memory."""

from __future__ import annotations

import io
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import accumulate, islice

# So many paths are Python objects at a time.
NAMES_AT_ONCE = 8192


@dataclass(frozen=True, repr=False)
class Listing:
    """Relative paths. Number `n` begins at `starts[n]` in `text`, and ends with a NUL before `starts[n + 1]`."""

    text: bytes
    starts: array[int]
    # The error handler of UTF-8. Only "surrogatepass" keeps local names in every locale.
    errors: str
    # The remaining fields are for a directory in the cluster. It is sorted by the bytes of its paths.
    sizes: array[int] | None = field(default=None, compare=False)
    # The number of symbolic links, which are not listed.
    links: int = 0
    # Lets an order consist of indices.
    digest: str | None = None
    # The number of pipes, sockets and devices, which are not listed.
    special_files: int = 0
    # The inode of its directory in a snapshot, to which requests are bound, and the ids of that snapshot.
    bound: int | None = None
    snapshot_id: str | None = None
    state_ids: tuple[str, ...] = ()

    @staticmethod
    def of(names: Iterable[str], errors: str = "surrogatepass") -> Listing:
        text, remaining = ListingText(), iter(names)
        while some := [f"{name}\0".encode(errors=errors) for name in islice(remaining, NAMES_AT_ONCE)]:
            text.append(b"".join(some), accumulate(map(len, some)))
        return Listing(text.joined(), text.starts, errors)

    @staticmethod
    def of_sizes(files: Iterable[tuple[str, int]]) -> Listing:
        """For the paths and sizes of files in the cluster."""
        sizes = array("Q")

        def names() -> Iterator[str]:
            for name, size in files:
                sizes.append(size)
                yield name

        return replace(Listing.of(names(), "surrogateescape"), sizes=sizes)

    def __len__(self) -> int:
        return len(self.starts) - 1

    def names(self, numbers: Iterable[int]) -> list[str]:
        text, starts = self.text, self.starts
        if isinstance(numbers, range) and numbers and numbers.step == 1:
            chosen = text[starts[numbers.start] : starts[numbers.stop]]
        else:
            chosen = b"".join([text[starts[number] : starts[number + 1]] for number in numbers])
        return chosen.decode(errors=self.errors).split("\0")[:-1]

    def below(self, directory: str) -> range:
        """The numbers of the paths in a directory, if the listing is sorted."""
        name = directory.encode(errors=self.errors)
        # "0" follows "/".
        return range(self._count_before(name + b"/"), self._count_before(name + b"0"))

    def _count_before(self, path: bytes) -> int:
        low, high = 0, len(self)
        while low < high:
            middle = (low + high) // 2
            if self.text[self.starts[middle] : self.starts[middle + 1]] < path:
                low = middle + 1
            else:
                high = middle
        return low


class ListingText:
    """The `text` and `starts` of a listing while its parts arrive."""

    def __init__(self) -> None:
        self.starts = array("I", [0])
        # Unlike a list or a bytearray, it gives its bytes without a copy.
        self._text = io.BytesIO()

    def append(self, paths: bytes | memoryview, ends: Iterable[int]) -> None:
        """`ends` count from the start of `paths`."""
        start = self._text.tell()
        if start + self._text.write(paths) >= 1 << 8 * self.starts.itemsize:
            self.starts = array("Q", self.starts)
        self.starts.extend(map(start.__add__, ends))

    def joined(self) -> bytes:
        return self._text.getvalue()


def spans(count: int) -> Iterator[slice]:
    """Divides `count` paths into as many as may be objects at a time."""
    return (slice(start, start + NAMES_AT_ONCE) for start in range(0, count, NAMES_AT_ONCE))
