"""Numbers for the samples of a dataset and their order. They do not depend on where the dataset is stored.

Saved states refer to them, so what they cover of a tree must not change.
"""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from operator import index
from typing import Any

from torchfs._client.listing import spans
from torchfs._datasets.column_views import LazySequence
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.tree import Leaf, Node, Selection, entry_path, spread
from torchfs.records import RecordIndex

# The content of these many records counts, because the same ranges of another file are other samples.
_CONTENT_PROBES = 16
_PROBE_BYTES_MAX = 1 << 20

# Each name may cost the agent a block of the index.
_NAME_PROBES = 32
# A longer range is not written out.
_RANGE_LENGTH_MAX = 1 << 21
# Marks a probed fingerprint. A further key in the state would not get through `torch.distributed.checkpoint.load`.
_PROBED = 1 << 48


def fingerprint(tree: Node, *, probed: bool = False) -> int:
    """It has 49 bits, so that JSON and tensors keep it. With `probed`, it covers only a few samples of each node."""
    digest = hashlib.blake2b(digest_size=6)
    for node in tree.walk():
        for part in _description(node, probed=probed):
            digest.update(len(part).to_bytes(8, "little"))
            digest.update(part)
    return int.from_bytes(digest.digest(), "little") | (_PROBED if probed else 0)


def needs_probes(tree: Node) -> bool:
    """Whether a full fingerprint would list samples that the dataset itself does not hold."""
    return tree.is_indexed() or any(isinstance(it, range) and len(it) > _RANGE_LENGTH_MAX for it in map(_numbers_in, tree.walk()))


def is_probed(saved: object) -> bool:
    return isinstance(saved, int) and saved >= _PROBED


def _description(node: Node, *, probed: bool) -> list[bytes]:
    """Without that of its children."""
    if (numbers := _numbers_in(node)) is not None:
        if probed or isinstance(numbers, LazySequence):
            return [repr((len(numbers), [index(numbers[each]) for each in spread(len(numbers), _NAME_PROBES)])).encode()]
        return [repr(list(map(index, numbers))).encode()]
    if not isinstance(node, Leaf):
        return []

    if (records := node.records) is not None:
        if not probed:
            return [_relative_names(records.files), *records._layout(), *_contents(records)]
        files = [number for number, _, _ in records._ranges(spread(len(records), _NAME_PROBES))]
        return [repr((len(records), files)).encode(), _relative_names(records.files), *_contents(records)]

    positions = spread(len(node), _NAME_PROBES)
    length = [repr(len(node)).encode()] if probed else []
    with suppress(TypeError):
        return [*length, _relative_names(node.paths_at(positions) if probed else node.paths())]
    if node.held:
        return []
    with suppress(TypeError):
        # Further files of a sample may come and go, as those of a cache do.
        rows = node.rows(positions) if probed else node.sampled_rows
        return [*length, _relative_names(entry_path(row[0]) for row in rows if row)]
    return [b""]


def _numbers_in(node: Node) -> Sequence[int] | None:
    if isinstance(node, Selection):
        return node.indices
    if not isinstance(node, Leaf) or not node.is_sequence or node.entries is None:
        return None
    return node.entries if isinstance(node.entries, range) or all(type(each) is int for each in node.entries) else None


def _relative_names(paths: Iterable[Any]) -> bytes:
    """The paths below their common directory."""
    names = paths if isinstance(paths, ListedFiles) else list(map(os.fsdecode, paths))
    skipped = common_prefix([common_prefix(names[span]) for span in spans(len(names))]).rfind("/") + 1
    text = io.BytesIO()
    for span in spans(len(names)):
        text.write("".join([f"{name[skipped:]}\0" for name in names[span]]).encode(errors="surrogatepass"))
    text.truncate(max(text.tell() - 1, 0))
    return text.getvalue()


def _contents(records: RecordIndex) -> Iterator[bytes]:
    ranges = [
        (number, offset, length)
        for number, offset, length in records._ranges(spread(len(records), _CONTENT_PROBES))
        if length <= _PROBE_BYTES_MAX and number in records._versions and offset + length <= records._versions[number].size
    ]
    return map(records._payload, (number for number, _, _ in ranges), records._read(ranges))
