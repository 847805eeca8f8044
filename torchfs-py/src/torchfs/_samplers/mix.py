"""`Mix`: an endless order that takes from several sources by weight. `data/mix.rs` of the library has the same, and explains it.

Saved states refer to this order, so its constants and its arithmetic must not change.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, count
from typing import Any, NamedTuple

from torchfs._datasets.snapshot_ids import snapshot_ids
from torchfs._samplers.permutation import KeyedPermutation, _hashed
from torchfs._samplers.probed_fingerprint import probed_fingerprint
from torchfs.files import _is_concatenated

# Weights become whole numbers with about this sum.
_SHARES = 1 << 30
# The order repeats after so many places.
PLACES = 1 << 48
_WORD = 0xFFFFFFFF


class MixSource(NamedTuple):
    id: str
    samples: int
    # It gives sources of one length different shuffles, and stays when others are added.
    key: int
    share: int
    # What it had given before.
    taken: int = 0


@dataclass(frozen=True)
class Mix:
    sources: tuple[MixSource, ...]
    epoch_samples: int
    # The epoch and the consumed samples since which these weights apply.
    since: tuple[int, int] = (0, 0)

    @staticmethod
    def of(dataset: Any, weights: Iterable[float], epoch_samples: int | None) -> Mix:
        parts = dataset.datasets if _is_concatenated(dataset) else [dataset]
        shares = shares_of(weights, list(map(len, parts)))
        ids = (f"{len(part)} {probed_fingerprint(part):x} {snapshot_ids(part)}".strip() for part in parts)
        return Mix(tuple(map(MixSource, ids, map(len, parts), count(), shares)), epoch_samples or len(dataset))

    @cached_property
    def text(self) -> str:
        """One value of a state, because `torch.distributed.checkpoint.load` needs the same keys for any sources."""
        return json.dumps({"since": self.since, "sources": [each._asdict() for each in self.sources]})

    @staticmethod
    def parse(text: Any, epoch_samples: Any) -> Mix:
        try:
            fields = json.loads(text)
            (epoch, consumed), sources = fields["since"], tuple(MixSource(**each) for each in fields["sources"])
            numbers = [epoch_samples, consumed, *(number for each in sources for number in each[1:])]
            if type(epoch) is int and sources and all(type(each) is int and each >= 0 for each in numbers):
                return Mix(sources, epoch_samples, (epoch, consumed))
        except (KeyError, TypeError, ValueError):
            pass
        raise ValueError("its 'mix' or 'samples' is missing or damaged")

    def place(self, epoch: int, consumed: int) -> int:
        return ((epoch - self.since[0]) * self.epoch_samples + consumed - self.since[1]) % PLACES

    def continuing(self, saved: Mix, seed: int, epoch: int, consumed: int) -> Mix:
        """These weights, where each source goes on behind what it has given in `saved`."""
        facts = [[mix.epoch_samples, *((it.id, it.samples, it.share) for it in mix.sources)] for mix in (self, saved)]
        if facts[0] == facts[1]:
            return saved
        earlier = list(zip(saved.sources, saved.counts(seed, saved.place(epoch, consumed))))
        used = {each.key for each in saved.sources}
        keys, sources, added = (key for key in count() if key not in used), [], None
        for number, source in enumerate(self.sources):
            if found := next((each for each in earlier if each[0].id == source.id), None):
                earlier.remove(found)
                sources.append(source._replace(key=found[0].key, taken=found[0].taken + found[1]))
            else:
                sources.append(source._replace(key=next(keys), taken=0))
                added = number
        if earlier and added is not None:
            raise ValueError(
                f"source {added} is new and a saved source with {earlier[0][0].samples} samples is absent, so data or a "
                "snapshot may have changed. To replace a source, keep the old one with the weight 0"
            )
        return Mix(tuple(sources), self.epoch_samples, (epoch, self.consumed_after(saved, consumed)))

    def consumed_after(self, saved: Mix, consumed: int) -> int:
        """An epoch that has ended stays so, also if epochs are longer now."""
        return self.epoch_samples if consumed == saved.epoch_samples else min(consumed, self.epoch_samples)

    def counts(self, seed: int, places: int) -> list[int]:
        """What each source gets of the first places."""

        def below(node: _Fork | int, places: int) -> list[int]:
            if isinstance(node, int):
                return [places]
            first, _ = node.divide(places)
            return below(node.first, first) + below(node.second, places - first)

        return below(self._tree(seed, 0, len(self.sources)), places)

    def samples(self, seed: int, places: Iterable[int], *, shuffle: bool) -> Iterator[int]:
        """The indices at `places`."""
        root, starts = self._tree(seed, 0, len(self.sources)), [0, *accumulate(each.samples for each in self.sources)]
        # The latest pass of each source.
        shuffles: dict[int, tuple[int, KeyedPermutation]] = {}
        for place in places:
            node = root
            while not isinstance(node, int):
                first, is_first = node.divide(place)
                node, place = (node.first, first) if is_first else (node.second, place - first)
            _, samples, key, _, taken = self.sources[node]
            passes, at = divmod((taken + place) % PLACES, samples)
            if shuffle:
                if node not in shuffles or shuffles[node][0] != passes:
                    shuffles[node] = passes, KeyedPermutation(samples, seed, key * PLACES + passes)
                at = shuffles[node][1].at_one(at)
            yield starts[node] + at

    def _tree(self, seed: int, start: int, end: int) -> _Fork | int:
        if end - start == 1:
            return start
        middle = (start + end) // 2
        first, total = (sum(each.share for each in self.sources[start:stop]) for stop in (middle, end))
        branches = self._tree(seed, start, middle), self._tree(seed, middle, end)
        return _Fork(*branches, total, min(first, total - first), 2 * first <= total, _hashed((seed ^ _hashed(middle)) & _WORD))


class _Fork(NamedTuple):
    """A branch is a fork, or the number of a source."""

    first: _Fork | int
    second: _Fork | int
    total: int
    light: int
    is_first_light: bool
    key: int

    def divide(self, place: int) -> tuple[int, bool]:
        """How many places before this one the first branch gets, and whether it gets this one."""
        _, _, total, light, is_first_light, key = self
        before, is_light = 0, False
        if light:
            stratum = place * light // total
            start, end = -(-stratum * total // light), -(-(stratum + 1) * total // light)
            chosen = start + _hashed((stratum ^ key) & _WORD) % (end - start)
            before, is_light = stratum + (chosen < place), chosen == place
        return (before, is_light) if is_first_light else (place - before, not is_light)


def shares_of(weights: Any, lengths: list[int]) -> list[int]:
    if isinstance(weights, (str, bytes, Mapping, Set)) or not isinstance(weights, Iterable):
        raise TypeError(f"weights= is a list with a number for each source, not {weights!r}")
    given = list(weights)
    if len(given) != len(lengths):
        raise ValueError(f"{len(given)} weights for {len(lengths)} sources: pass concat_dataset([...]), with a weight for each")
    for number, (weight, length) in enumerate(zip(given, lengths)):
        if isinstance(weight, (bool, str)) or not hasattr(weight, "__float__"):
            raise TypeError(f"weight {number} is {weight!r}, and must be a number")
        if not 0 <= float(weight) < math.inf:
            raise ValueError(f"weight {number} is {weight}, and must be a finite number of 0 or more")
        if weight and not length:
            raise ValueError(f"source {number} has no samples, so its weight must be 0")
    values = list(map(float, given))
    if not (largest := max(values)):
        raise ValueError("all weights are 0")
    # `sum` rounds differently since Python 3.12.
    *_, total = accumulate(each / largest for each in values)
    return [max(int(each / largest / total * _SHARES + 0.5), int(each > 0)) for each in values]
