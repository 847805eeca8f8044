"""`FileChoice`: which files of a directory an index takes, and whether the others look like a part of the data."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from torchfs._client.agent import Agent
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.json_lines import has_json_lines, with_object_lines

COMPRESSIONS = (".gz", ".zst", ".zstd", ".xz", ".bz2", ".lz4")
SHORT_TAR_SUFFIXES = (".tgz", ".tbz2", ".txz", ".tzst")

# Less than this is taken for settings, and for documentation.
_SIMILAR_BYTES_MIN = 64 << 10
_OTHER_BYTES_MIN = 1 << 20

# A `.json` file with such a word in its name describes the data, whatever its size.
_DESCRIPTION = re.compile(r"(?<![a-z])(infos?|config|tokenizer|vocab|stats|state|meta|metadata|index|manifest|schema)(?![a-z])")

# These hold no records, but records often refer to them.
_MEDIA = (
    *(".jpg", ".jpeg", ".png", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".pdf"),
    *(".wav", ".flac", ".mp3", ".ogg", ".opus", ".m4a", ".mp4", ".mkv", ".webm", ".avi", ".mov"),
)

# So many smaller files are examined for JSON lines.
_LINE_PROBES = 64

_SIMILAR_ADVICE = "To read them too, add their suffix to suffixes="


class FileChoice(NamedTuple):
    suffixes: tuple[str, ...]
    # Further suffixes that it takes, which no error suggests.
    also: tuple[str, ...] = ()
    # The first characters of names that it does not take.
    hidden: str = ""
    # Suffixes that it does not take, although they may have the same format.
    similar: tuple[str, ...] = ()
    # Whether the user has chosen the suffixes, and so knows of the other files.
    is_explicit: bool = False

    def has_suffix(self, name: str) -> bool:
        return name.lower().endswith(self.suffixes + self.also) and not is_of_macos(name)

    def takes(self, path: str) -> bool:
        return self.has_suffix(path) and not is_hidden(path, self.hidden)

    def substitutes(self, agent: Agent, directory: str, names: Iterable[str]) -> set[str]:
        """The similar files that it takes if no file has its suffixes. `unpack` makes those of C4's `.json.gz` files."""
        if self.is_explicit:
            return set()
        similar = (name for name in names if name.lower().endswith(self.similar) and not is_of_macos(name))
        paths = {os.path.join(directory, name): name for name in similar if not is_hidden(name, self.hidden)}
        return {paths[path] for path in with_object_lines(agent, list(paths))}

    def first_loss(
        self, agent: Agent, directory: str, chosen: Mapping[str, int], others: Iterable[tuple[str, int]]
    ) -> tuple[str, str] | None:
        """A file that must not be left out, and why. Files are given by relative paths and sizes, and `others` lack media."""
        if self.is_explicit:
            return None
        chosen_bytes = sum(chosen.values())
        stems = {os.path.splitext(name)[0] for name in chosen}
        similar_bytes = other_bytes = 0
        probes = 0
        for name, size in others:
            plain = decompressed_name(name)
            if plain in chosen or is_hidden(name, f".{self.hidden}") or is_of_macos(name):
                continue
            if plain != name and plain.lower().endswith(self.suffixes + self.similar):
                return name, f"It is compressed, so no record can be read by itself: {unpack_advice(directory)}"
            is_description = name.lower().endswith(".json") and _DESCRIPTION.search(os.path.basename(name).lower())
            if name.lower().endswith(self.similar):
                similar_bytes += 0 if is_description else size
                if not is_description and similar_bytes >= min(chosen_bytes, _SIMILAR_BYTES_MIN):
                    return name, _SIMILAR_ADVICE
                probes += 1
                if probes <= _LINE_PROBES and _is_data(agent, os.path.join(directory, name)):
                    return name, _SIMILAR_ADVICE
            # A file with the stem of a chosen one is its source or its companion, like `0.tar` beside `0.parquet`.
            if is_description or os.path.splitext(name)[0] in stems:
                continue
            other_bytes += size
            if other_bytes > max(chosen_bytes, _OTHER_BYTES_MIN):
                return name, "They have most of its bytes"
        return None


def is_hidden(path: str, first_characters: str) -> bool:
    return any(f"/{first}" in f"/{path}" for first in first_characters)


def is_media(path: str) -> bool:
    return path.lower().endswith(_MEDIA)


def _is_data(agent: Agent, file: str) -> bool:
    try:
        return has_json_lines(agent, file)
    except OSError:
        # The index does not need this file, which may be private.
        return False


def unpack_advice(directory: str) -> str:
    return f"store it decompressed, with `torchfs unpack {shlex.quote(directory)} /NEWDIR`"


def decompressed_name(name: str) -> str:
    stem, suffix = os.path.splitext(name)
    if suffix.lower() in SHORT_TAR_SUFFIXES:
        return f"{stem}.tar"
    return stem if suffix.lower() in COMPRESSIONS else name
