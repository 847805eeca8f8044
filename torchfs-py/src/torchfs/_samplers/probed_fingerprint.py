"""`probed_fingerprint`: a `fingerprint` from a few samples, for datasets that hold nothing for each sample.

It does not depend on where the dataset is stored either. Saved states refer to it, so what it covers must not change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from operator import index
from typing import Any

from torchfs._datasets.fingerprints import _probes, _relative_names
from torchfs._datasets.listed_files import ListedFiles
from torchfs._datasets.record_orders import _records_of
from torchfs._samplers.indexed import is_indexed
from torchfs.files import _is_concatenated, _is_subset, paths_of

# Each name may cost the agent a block of the index.
_PROBES = 32
# A longer range is not written out.
_RANGE_LENGTH_MAX = 1 << 21
# A `fingerprint` has 48 bits. A further key in the state would not get through `torch.distributed.checkpoint.load`.
_MARK = 1 << 48


def needs_probes(dataset: Any) -> bool:
    """Whether a `fingerprint` would list samples that the dataset itself does not hold."""
    return is_indexed(dataset) or _has_long_range(dataset)


def is_probed(saved: object) -> bool:
    return isinstance(saved, int) and saved >= _MARK


def probed_fingerprint(dataset: Any) -> int:
    digest = hashlib.blake2b(digest_size=6)
    for part in _description(dataset):
        digest.update(len(part).to_bytes(8, "little") + part)
    return _MARK | int.from_bytes(digest.digest(), "little")


def _has_long_range(dataset: Any) -> bool:
    if _is_subset(dataset):
        return _has_long_range(dataset.indices) or _has_long_range(dataset.dataset)
    if _is_concatenated(dataset):
        return any(map(_has_long_range, dataset.datasets))
    return isinstance(dataset, range) and len(dataset) > _RANGE_LENGTH_MAX


def _description(dataset: Any) -> Iterator[bytes]:
    if (records := _records_of(dataset)) is not None:
        numbers = [number for number, _, _ in records._ranges(_positions(records))]
        yield from (repr((len(records), numbers)).encode(), _relative_names(records.files), *_probes(records))
        return
    try:
        if _is_subset(dataset):
            yield _numbers(dataset.indices)
            yield from _description(dataset.dataset)
        elif _is_concatenated(dataset):
            for part in dataset.datasets:
                yield from _description(part)
        elif isinstance(dataset, range) or (isinstance(dataset, (list, tuple)) and all(type(each) is int for each in dataset)):
            yield _numbers(dataset)
        else:
            paths = paths_of(dataset)
            files = paths if isinstance(paths, ListedFiles) else list(paths)
            positions = _positions(files)
            some = files.subset(positions)[:] if isinstance(files, ListedFiles) else [files[each] for each in positions]
            yield from (repr(len(files)).encode(), _relative_names(some))
    except TypeError:
        # The dataset does not tell its samples.
        yield b""


def _numbers(numbers: Any) -> bytes:
    return repr((len(numbers), [index(numbers[each]) for each in _positions(numbers)])).encode()


def _positions(samples: Any) -> list[int]:
    """Evenly spread, from the first to the last."""
    return sorted({step * (len(samples) - 1) // (_PROBES - 1) for step in range(_PROBES)}) if len(samples) else []
