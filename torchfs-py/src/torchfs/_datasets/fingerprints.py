"""`fingerprint`: a number for the samples of a dataset and their order. It does not depend on where the dataset is stored."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Iterable, Iterator
from operator import index
from typing import Any

from torchfs._client.listing import spans
from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.record_orders import _records_of
from torchfs.files import _is_concatenated, _is_subset, paths_of
from torchfs.records import RecordIndex

# The content of these many records counts, because the same ranges of another file are other samples.
_PROBES = 16
_PROBE_BYTES_MAX = 1 << 20


def fingerprint(dataset: Any) -> int:
    """It has 48 bits, so that JSON and tensors keep it. For a dataset that tells nothing else, it depends on the length alone."""
    digest = hashlib.blake2b(digest_size=6)
    for part in _description(dataset):
        digest.update(len(part).to_bytes(8, "little"))
        digest.update(part)
    return int.from_bytes(digest.digest(), "little")


def _description(dataset: Any) -> Iterator[bytes]:
    if (records := _records_of(dataset)) is not None:
        yield from (_relative_names(records.files), *records._layout(), *_probes(records))
        return
    try:
        if _is_subset(dataset):
            yield repr(list(map(index, dataset.indices))).encode()
            yield from _description(dataset.dataset)
        elif _is_concatenated(dataset):
            for part in dataset.datasets:
                yield from _description(part)
        elif isinstance(dataset, (list, tuple, range)) and all(type(each) is int for each in dataset):
            yield repr(list(dataset)).encode()
        else:
            yield _relative_names(paths_of(dataset))
    except TypeError:
        # The dataset does not tell its samples.
        yield b""


def _relative_names(paths: Iterable[Any]) -> bytes:
    """The paths below their common directory."""
    names = paths if isinstance(paths, ListedFiles) else list(map(os.fsdecode, paths))
    skipped = os.path.commonprefix([os.path.commonprefix(names[span]) for span in spans(len(names))]).rfind("/") + 1
    text = io.BytesIO()
    for span in spans(len(names)):
        text.write("".join([f"{name[skipped:]}\0" for name in names[span]]).encode(errors="surrogatepass"))
    text.truncate(max(text.tell() - 1, 0))
    return text.getvalue()


def _probes(records: RecordIndex) -> Iterator[bytes]:
    positions = sorted({step * (len(records) - 1) // (_PROBES - 1) for step in range(_PROBES)}) if len(records) else []
    ranges = [
        (number, offset, length)
        for number, offset, length in records._ranges(positions)
        if length <= _PROBE_BYTES_MAX and number in records._versions and offset + length <= records._versions[number].size
    ]
    return map(records._payload, (number for number, _, _ in ranges), records._read(ranges))
