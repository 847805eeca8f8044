"""`Mix`: an endless order that takes from several sources by weight. `data/mix.rs` of the library has the same, and explains it.

With windows, which only Python has, a round of places belongs to one source, and each rank gets one place of it. So a rank
has every n-th sample of a source, which `RankPartition` turns into a contiguous part of its `GroupOrder`.

Saved states refer to this order, so its constants and its arithmetic must not change.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, count, zip_longest
from typing import Any, NamedTuple

from torchfs._datasets.fingerprints import fingerprint
from torchfs._datasets.snapshot_ids import StateIds, find_state_ids, replace_ids, snapshot_ids
from torchfs._datasets.tree import Concatenation, Node, as_listed
from torchfs._samplers.group_order import GroupOrder
from torchfs._samplers.partition import RankPartition
from torchfs._samplers.permutation import KeyedPermutation, _hashed

# Weights become whole numbers with about this sum.
_SHARES = 1 << 30
# The order repeats after so many places.
PLACES = 1 << 48
_WORD = 0xFFFFFFFF


class MixSource(NamedTuple):
    # The length, the fingerprint and any snapshot ids, separated by spaces.
    id: str
    samples: int
    # It gives sources of one length different shuffles, and stays when others are added.
    key: int
    share: int
    # What it had given before.
    taken: int = 0
    # With a `GroupOrder`: its description, and what the source had given when each number of ranks began.
    window: str = ""
    ranks: tuple[tuple[int, int], ...] = ()

    def saved(self) -> dict[str, Any]:
        return {name: value for name, value in self._asdict().items() if self.window or name not in ("window", "ranks")}

    @staticmethod
    def parse(fields: dict[str, Any]) -> MixSource:
        source = MixSource(**fields)
        history = tuple((int(taken), int(ranks)) for taken, ranks in source.ranks)
        if source.window and (not history or history[0][0] or min(ranks for _, ranks in history) < 1):
            raise ValueError
        return source._replace(ranks=history)

    def read_by(self, ranks: int) -> MixSource:
        """The source when so many ranks read its further samples."""
        if not self.window:
            return self
        history = tuple(each for each in self.ranks if each[0] < self.taken)
        return self._replace(ranks=history if history and history[-1][1] == ranks else (*history, (self.taken, ranks)))


@dataclass(frozen=True)
class Mix:
    sources: tuple[MixSource, ...]
    epoch_samples: int
    # The epoch and the consumed samples since which these weights apply.
    since: tuple[int, int] = (0, 0)
    # The sources that a resume has left out. They keep their positions, in case they return.
    absent: tuple[MixSource, ...] = ()
    # 0 in release 0.5, whose ids do not see through wrappers, and whose states lack the key `snapshot`.
    version: int = 0
    # The places of a round: the number of ranks if any source has a window.
    round: int = 1
    # Those of the snapshots of all sources. States do not have them.
    state_ids: frozenset[StateIds] = frozenset()

    @staticmethod
    def of(sources: list[tuple[Node, int]], weights: list[float], epoch_samples: int | None, *, any_snapshot: bool) -> Mix:
        lengths = [length for _, length in sources]
        shares = shares_of(weights, lengths)
        ids, state_ids = identify_sources(sources, any_snapshot=any_snapshot)
        mixed = tuple(map(MixSource, ids, lengths, count(), shares))
        return Mix(mixed, epoch_samples or sum(lengths), version=1, state_ids=state_ids)

    def with_windows(self, orders: Sequence[GroupOrder | None], ranks: int) -> Mix:
        sources = (source._replace(window=order.description) if order else source for source, order in zip(self.sources, orders))
        return replace(self, sources=tuple(each.read_by(ranks) for each in sources), round=ranks if any(orders) else 1)

    @cached_property
    def text(self) -> str:
        """One value of a state, because `torch.distributed.checkpoint.load` needs the same keys for any sources."""
        sources = [each.saved() for each in self.sources]
        absent = [each.saved() for each in self.absent]
        fields = {"since": self.since, "sources": sources, "absent": absent, "version": self.version}
        return json.dumps(fields if self.round == 1 else {**fields, "round": self.round})

    @property
    def snapshots(self) -> str:
        """The ids of all sources, as `snapshot_ids` gives them."""
        return ",".join(sorted({each for source in self.sources for each in _snapshot_in(source.id).split(",") if each}))

    @staticmethod
    def parse(text: Any, epoch_samples: Any) -> Mix:
        try:
            fields = json.loads(text)
            epoch, consumed = fields["since"]
            sources = tuple(MixSource.parse(each) for each in fields["sources"])
            absent = tuple(MixSource.parse(each) for each in fields.get("absent", ()))
            places = fields.get("round", 1)
            numbers = [epoch_samples, consumed, places - 1]
            numbers += (number for its in sources + absent for number in (its.samples, its.key, its.share, its.taken))
            has_ids = sources and all(isinstance(each.id, str) for each in sources + absent)
            if type(epoch) is int and has_ids and all(type(each) is int and each >= 0 for each in numbers):
                return Mix(sources, epoch_samples, (epoch, consumed), absent, fields.get("version", 0), places)
        except (KeyError, TypeError, ValueError):
            pass
        raise ValueError("its 'mix' or 'samples' is missing or damaged")

    def on_snapshots(self, snapshots: frozenset[StateIds]) -> Mix:
        """The same mix, with the ids that a new state of these snapshots has."""

        def moved(source: MixSource) -> MixSource:
            return source._replace(id=f"{_without_snapshot(source.id)} {replace_ids(_snapshot_in(source.id), snapshots)}".strip())

        return replace(self, sources=tuple(map(moved, self.sources)), absent=tuple(map(moved, self.absent)))

    def place(self, epoch: int, consumed: int) -> int:
        return ((epoch - self.since[0]) * self.epoch_samples + consumed - self.since[1]) % PLACES

    def find_sources(self, ids: Sequence[str], *, any_snapshot: bool) -> list[int | None]:
        """The position of each id in `sources + absent`, or None for a new source. Raises ValueError if data may have changed."""
        unmatched = dict(enumerate(self.sources + self.absent))
        found: list[int | None] = [None] * len(ids)
        # Two sources may differ only in their snapshot, so whole ids match first.
        for compared in (str, _without_snapshot):
            for number, wanted in enumerate(map(compared, ids)):
                at = next((at for at, source in unmatched.items() if compared(source.id) == wanted), None)
                if at is None or found[number] is not None:
                    continue
                found[number] = at
                saved = _snapshot_in(unmatched.pop(at).id)
                if not any_snapshot and saved not in ("", _snapshot_in(ids[number])):
                    raise ValueError(
                        f"source {number} was in the snapshot {saved}, and is not now. "
                        "If its data is unchanged, pass any_snapshot=True to the sampler"
                    )
        lost = [source for at, source in unmatched.items() if at < len(self.sources)]
        if lost and None in found:
            raise ValueError(
                f"source {found.index(None)} is new and a saved source with {lost[0].samples} samples is absent, so its data "
                "may have changed. To replace a source, keep the old one with the weight 0"
            )
        return found

    def resumed_orders(
        self, found: list[int | None], orders: Sequence[GroupOrder | None], trees: Callable[[], list[Node]]
    ) -> list[GroupOrder | None]:
        """`orders` with the windows of this saved mix. Raises ValueError if a source would resume in another order."""
        resumed = list(orders)
        for number, (at, order) in enumerate(zip_longest(found, orders)):
            if at is None:
                continue
            saved = (self.sources + self.absent)[at].window
            if order and order.description != saved:
                order = resumed[number] = order.as_saved(trees()[number], saved)
            if saved != (window := order.description if order else ""):
                raise ValueError(f"the window of source {number} was {saved or 'none'}, and is {window or 'none'}")
        return resumed

    def continues(self, saved: Mix) -> bool:
        """Whether each place has the sample that it has in `saved`."""
        ours, theirs = ([source._replace(id="") for source in mix.sources] for mix in (self, saved))
        return (ours, self.since, self.epoch_samples) == (theirs, saved.since, saved.epoch_samples)

    def continuing(self, saved: Mix, found: list[int | None], counts: list[int], since: tuple[int, int]) -> Mix:
        """These weights, where each source resumes after its `counts` in `saved`. `found` is from `saved.find_sources`."""
        weights = [(at, source.share) for at, source in zip(found, self.sources)]
        has_same_places = self.epoch_samples == saved.epoch_samples and self.round == saved.round
        if has_same_places and weights == list(enumerate(each.share for each in saved.sources)):
            renamed = tuple(old._replace(id=new.id) for old, new in zip(saved.sources, self.sources))
            return replace(saved, sources=renamed, version=self.version, state_ids=self.state_ids)

        earlier = [source._replace(taken=(source.taken + given) % PLACES) for source, given in zip(saved.sources, counts)]
        earlier += saved.absent
        used = {each.key for each in earlier}
        keys = (key for key in count() if key not in used)
        sources = tuple(
            source._replace(key=next(keys), taken=0) if at is None else earlier[at]._replace(id=source.id, share=source.share)
            for source, at in zip(self.sources, found)
        )
        absent = tuple(source for at, source in enumerate(earlier) if at not in found)
        return replace(self, sources=tuple(each.read_by(self.round) for each in sources), since=since, absent=absent)

    def counts(self, seed: int, places: int) -> list[int]:
        """What each source gets of the first places."""

        def below(node: _Fork | int, places: int) -> list[int]:
            if isinstance(node, int):
                return [places]
            first, _ = node.divide(places)
            return below(node.first, first) + below(node.second, places - first)

        root = self._tree(seed, 0, len(self.sources))
        rounds, rest = divmod(places, self.round)
        return [done * self.round + (begun - done) * rest for done, begun in zip(below(root, rounds), below(root, rounds + 1))]

    def samples(
        self, seed: int, places: Iterable[int], *, shuffle: bool, orders: Sequence[GroupOrder | None] = ()
    ) -> Iterator[int]:
        """The indices at `places`. `orders` are those of `with_windows`."""
        root = self._tree(seed, 0, len(self.sources))
        starts = [0, *accumulate(each.samples for each in self.sources)]
        # The latest pass of each source.
        latest: dict[int, tuple[int, Callable[[int], int]]] = {}
        for place in places:
            rounds, rest = divmod(place, self.round)
            node = root
            while not isinstance(node, int):
                first, is_first = node.divide(rounds)
                node, rounds = (node.first, first) if is_first else (node.second, rounds - first)
            source = self.sources[node]
            passes, at = divmod((source.taken + rounds * self.round + rest) % PLACES, source.samples)
            if node not in latest or latest[node][0] != passes:
                latest[node] = passes, _pass_of(source, passes, seed if shuffle else None, orders[node] if orders else None)
            yield starts[node] + latest[node][1](at)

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


def _pass_of(source: MixSource, passes: int, seed: int | None, order: GroupOrder | None) -> Callable[[int], int]:
    """Maps the places of one pass to samples. Without a seed, it does not shuffle."""
    number = source.key * PLACES + passes
    if order is None:
        return int if seed is None else KeyedPermutation(source.samples, seed, number).at_one
    partition = RankPartition(source.samples, [(taken - passes * source.samples, ranks) for taken, ranks in source.ranks])
    if seed is None:
        return partition.position
    shuffled = order.shuffled(seed, number)
    return lambda place: shuffled.at_one(partition.position(place))


def sources_of(tree: Node, length: int, *, is_single: bool) -> list[tuple[Node, int]]:
    """Each source with its length."""
    listed = as_listed(tree)
    if is_single or not isinstance(listed, Concatenation):
        return [(tree, length)]
    return [(part, len(part)) for part in listed.parts]


def identify_sources(sources: list[tuple[Node, int]], *, any_snapshot: bool) -> tuple[list[str], frozenset[StateIds]]:
    """The id of each source, and the snapshots of all."""
    ids = []
    state_ids: set[StateIds] = set()
    for tree, length in sources:
        snapshots = find_state_ids(tree, any_snapshot=any_snapshot)
        ids.append(f"{length} {fingerprint(tree, probed=True):x} {snapshot_ids(snapshots)}".strip())
        state_ids |= snapshots
    return ids, frozenset(state_ids)


def _without_snapshot(source_id: str) -> str:
    return " ".join(source_id.split()[:2])


def _snapshot_in(source_id: str) -> str:
    return "".join(source_id.split()[2:])


def listed_weights(weights: Any) -> list[float]:
    if isinstance(weights, (str, bytes, Mapping, Set)) or not isinstance(weights, Iterable):
        raise TypeError(f"weights= is a list with a number for each source, not {weights!r}")
    return list(weights)


def shares_of(given: list[Any], lengths: list[int]) -> list[int]:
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
