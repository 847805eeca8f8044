"""`scan_lines`: finds the records of a text file by the rule of the library, also where the program `torchfs` is not installed.

`line_vectors.json` of the library tests both.
"""

from __future__ import annotations

import re
import sys
import time
from array import array
from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

from torchfs._datasets.file_formats import START_BYTES, foreign_format
from torchfs.records import RECORD_BYTES_MAX

_BYTE_ORDER_MARK = b"\xef\xbb\xbf"
_BLANK = re.compile(rb"[ \t\r]*")
COMPRESSED_ADVICE = "so no line can be read by itself: store it decompressed, or stream it with `datasets`"


class ScannedLines(NamedTuple):
    offsets: array[int]
    lengths: array[int]
    # As an editor counts.
    numbers: array[int]


def scan_lines(file: str, pieces: Iterable[bytes]) -> ScannedLines:
    found = offsets, lengths, numbers = ScannedLines(array("q"), array("I"), array("I"))
    # The bytes from the offset `base` on, which begin a line.
    text, base, number = bytearray(), 0, 0
    for piece in chain(pieces, [b"\n"]):
        if not base and not text:
            _check_start(file, piece[:START_BYTES])
        start, searched = 0, len(text)
        text += piece
        while (end := text.find(b"\n", searched)) >= 0:
            searched, number = end + 1, number + 1
            if text.startswith(_BYTE_ORDER_MARK, start):
                start += len(_BYTE_ORDER_MARK)
            if text[start] > 32 or not _BLANK.fullmatch(text, start, end):
                while text[end - 1] == 13:
                    end -= 1
                if end - start > RECORD_BYTES_MAX:
                    break
                offsets.append(base + start)
                lengths.append(end - start)
                numbers.append(number)
            start = searched
        del text[:start]
        base += start
        if len(text) > RECORD_BYTES_MAX:
            raise ValueError(f"the line at byte {base} of {file} has 4 GiB or more")
    return found


def _check_start(file: str, start: bytes) -> None:
    kind = foreign_format(start) or ""
    if kind.startswith(("compressed", "a zip")):
        raise ValueError(f"{file} is {kind.partition(',')[0]}, {COMPRESSED_ADVICE}")
    if start.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise ValueError(f"{file} is in UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`")
    if b"\0" in start or "Git LFS" in kind:
        raise ValueError(f"{file} is no text: it is {kind or 'binary'}")


class ScanProgress:
    """A bar on a terminal, and otherwise a line every ten seconds. A scan of less than a second shows nothing."""

    def __init__(self, total_bytes: int, action: str = "finding lines") -> None:
        self._action = action
        self._total, self._done, self._began = total_bytes, 0, time.monotonic()
        self._due, self._is_shown = self._began + 1, False
        self._is_terminal = bool(sys.stderr) and sys.stderr.isatty()

    def add(self, piece: bytes) -> bytes:
        self.show(self._done + len(piece), self._total)
        return piece

    def show(self, done_bytes: int, total_bytes: int) -> None:
        self._done = done_bytes
        self._total = total_bytes
        if not done_bytes or not total_bytes:
            return
        if sys.stderr and ((now := time.monotonic()) >= self._due or (self._is_shown and self._done == self._total)):
            self._due, self._is_shown = now + (0.2 if self._is_terminal else 10), True
            share = self._done / self._total
            left = (now - self._began) * (1 / share - 1)
            text = f"torchfs: {self._action} [{'#' * int(20 * share):20}] {share:4.0%} of {self._total / 1e6:,.0f} MB"
            sys.stderr.write(("\r{}\x1b[K" if self._is_terminal else "{}\n").format(f"{text}, {left:.0f} s left"))

    def close(self) -> None:
        if self._is_shown and self._is_terminal:
            sys.stderr.write("\n")
