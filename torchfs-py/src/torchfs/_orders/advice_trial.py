"""`AdviceTrial`: advises pages only while the samples read them.

The mount cannot tell advice from the reads of a program, so advice would hide unread bytes from its back-off. Therefore some
ranges, the *witnesses*, get no advice. If the page cache lacks one after its batch, advice pauses, and the mount sees the truth.
"""

from __future__ import annotations

import random
from collections import deque
from typing import NamedTuple

from torchfs._datasets.page_advice import PAGE_BYTES, PageSpan, has_page

# The interval between two witnesses doubles up to this, because each may start the kernel's readahead.
_INTERVAL_BYTES_MAX = 64 << 20

# So many witnesses in a row end a pause.
_RESUMING_WITNESSES = 16

# After so many of them, each batch has one.
_PROMISING_WITNESSES = 3


class _Witness(NamedTuple):
    file: str
    offset: int
    # Its batch is loaded when so many batches have been drawn.
    due: int


class AdviceTrial:
    """For all passes of a loader. It lives in the process that draws the indices."""

    def __init__(self) -> None:
        self._random = random.Random(0)
        self._witnesses: deque[_Witness] = deque()
        self._batches = 0
        # The read witnesses that a pause still needs. 0 if there is no pause.
        self._needed = 0
        # Since the last doubt, and at the next witness.
        self._bytes = 0
        self._due_bytes = 0

    def begin_pass(self) -> None:
        """A later pass may read less, and the last batches of an earlier one may never have been loaded."""
        self._witnesses.clear()
        self._due_bytes = 0

    def advisable(self, point: str, spans: list[PageSpan], batches_ahead: int) -> list[PageSpan]:
        """What to advise of the pages of the next batch. It will be loaded after `batches_ahead` further ones are drawn."""
        self._batches += 1
        while self._witnesses and self._witnesses[0].due <= self._batches:
            witness = self._witnesses.popleft()
            self._judge(has_page(point, witness.file, witness.offset))

        lengths = [end - start for _, start, end in spans]
        self._bytes += sum(lengths)
        if spans and self._bytes >= self._due_bytes:
            self._due_bytes = self._bytes + min(self._bytes, _INTERVAL_BYTES_MAX)
            (chosen,) = self._random.choices(spans, lengths)
            file, start, end = chosen
            self._witnesses.append(_Witness(file, self._random.randrange(start, end, PAGE_BYTES), self._batches + batches_ahead))
            spans = [span for span in spans if span != chosen]
        return [] if self._needed else spans

    def _judge(self, is_read: bool | None) -> None:
        if is_read is False:
            self._needed = _RESUMING_WITNESSES
        elif is_read and self._needed:
            self._needed -= 1
            if _RESUMING_WITNESSES - self._needed >= _PROMISING_WITNESSES:
                self._bytes = self._due_bytes = 0
