"""`RecentPages`: leaves out of an order the pages that earlier samples have brought into the page cache."""

from __future__ import annotations

from collections.abc import Iterator

from torchfs._datasets.page_advice import PAGE_BYTES, PageSpan
from torchfs.records import RECORD_BYTES_MAX

# A page is expected in the page cache until the loader has read so many other bytes.
_PAGE_CACHE_BYTES = 32 << 20


class RecentPages:
    """Samples share headers, and the pages at their ends. A mount would fetch these for each, but gets only the first read."""

    def __init__(self) -> None:
        self._read_bytes = 0
        # The value of `_read_bytes` at the last use of a span.
        self._uses: dict[PageSpan, int] = {}

    def unseen(self, spans: list[PageSpan]) -> Iterator[PageSpan]:
        for span in spans:
            file, start, end = span
            if end == RECORD_BYTES_MAX:
                # A whole file counts at each open.
                yield span
            elif not self._use(span):
                if end - start > PAGE_BYTES:
                    start += PAGE_BYTES * self._use((file, start, start + PAGE_BYTES))
                    end -= PAGE_BYTES * self._use((file, end - PAGE_BYTES, end))
                if start < end:
                    self._read_bytes += end - start
                    yield file, start, end

    def _use(self, span: PageSpan) -> bool:
        """Returns whether it was used recently."""
        last = self._uses.get(span)
        self._uses[span] = self._read_bytes
        return last is not None and self._read_bytes - last < _PAGE_CACHE_BYTES
