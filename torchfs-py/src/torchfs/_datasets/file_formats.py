"""What a file is, by its name or its first bytes, so that an index takes no other file for data."""

from __future__ import annotations

import codecs
import re

# Each signature is long enough that raw tokens do not begin with it by chance.
_PACKED = {
    "a zip archive, as numpy.savez and torch.save write it": rb"PK(\x03\x04|\x05\x06|\x07\x08)",
    "compressed with gzip": rb"\x1f\x8b\x08[\x00-\x1f].{4}[\x00\x02\x04][\x00-\x13\xff]",
    "compressed with zstd": rb"\x28\xb5\x2f\xfd",
    "compressed with zstd or lz4": rb"\x50\x2a\x4d\x18",
    "compressed with bzip2": rb"BZh[1-9]1AY&SY",
    "compressed with xz": rb"\xfd7zXZ\x00",
    "compressed with lz4": rb"\x04\x22\x4d\x18|\x02\x21\x4c\x18",
    "a 7z archive": rb"7z\xbc\xaf\x27\x1c",
    "a RAR archive": rb"Rar!\x1a\x07",
    "a file of attributes from macOS (AppleDouble)": rb"\x00\x05\x16\x07\x00\x02\x00\x00",
    "a pointer of Git LFS, without the data": rb"version https://git-lfs",
}
_WITH_HEADER = {
    "a tar archive": rb".{257}ustar(\x0000|  \x00)",
    "a pickle, as torch.save wrote it before PyTorch 1.6": rb"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46",
    "a pickle": (
        rb"\x80[\x04\x05]\x95.{3}\x00{5}[\x28\x42\x43\x5d\x7d\x8c]"
        # Earlier protocols have no frames, so the first object tells: one of a class, a list or dict, or a tuple of numbers.
        rb"|\x80[\x02\x03]\(*(c[\w.]+\n[\w.]+\n|[\]}]q[\x00\x01][(\]}JKMUXc]|(K.|M..|J....){8})"
        rb"|cnumpy[\w.]*\n\w+\n[pq]|\(lp[01]\nI\d+\na"
    ),
    "in the format safetensors": rb'.{4}\x00{4}\{"',
    "in the format HDF5": rb"\x89HDF\r\n\x1a\n",
    "in the format Parquet": rb"PAR1\x15",
    "in the format Arrow": rb"ARROW1\x00\x00",
    "an index of Megatron, whose tokens are in the .bin file": rb"MMIDIDX\x00\x00",
    "a web page, as a failed download leaves it": rb"\s*(?i:<!doctype html|<html[ >])",
}
# Too short to tell it from tokens.
_COMPRESS = {"compressed with compress (.Z)": rb"\x1f\x9d"}

# The functions below need this many bytes.
START_BYTES = 512


def foreign_to_tokens(start: bytes, *, has_header: bool) -> str | None:
    """What a file is, if it holds no raw tokens. With `has_header`, the user knows where they begin."""
    return _format_of(start, _PACKED if has_header else {**_PACKED, **_WITH_HEADER})


def is_text(start: bytes) -> bool:
    """Whether a file begins with UTF-8 that has no control characters. Tokens of several bytes have small high ones."""
    try:
        # The last character may be cut.
        text = codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return False
    return len(set(text)) >= 8 and not re.search(r"[\x00-\x08\x0e-\x1f]", text)


def foreign_format(start: bytes) -> str | None:
    """What a file is that does not have the expected format."""
    return _format_of(start, {**_PACKED, **_WITH_HEADER, **_COMPRESS})


def is_of_macos(path: str) -> bool:
    """Whether macOS has added the file with this relative path to a directory or archive. `torchfs unpack` has the same rule."""
    directories, _, name = path.rpartition("/")
    return name.startswith("._") or name == ".DS_Store" or "/__MACOSX/" in f"/{directories}/"


def may_be_of_macos(paths: str) -> bool:
    """False if `is_of_macos` is false for all relative paths in this text. They are joined by slashes."""
    return paths.startswith("._") or "/._" in paths or ".DS_Store" in paths or "__MACOSX" in paths


def _format_of(start: bytes, signatures: dict[str, bytes]) -> str | None:
    return next((name for name, signature in signatures.items() if re.match(signature, start, re.DOTALL)), None)
