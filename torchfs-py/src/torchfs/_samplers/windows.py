"""`WindowOrder`: a shuffle that keeps runs of neighbouring samples within one window and one rank.

Saved states refer to this order, so its constants and its draws of random numbers must not change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from torchfs._datasets.column_views import LazySequence
from torchfs._datasets.tree import Leaf, Node, Selection

# Longer runs save few requests, and fewer of them fit into a window.
RUN_BYTES_MAX = 1 << 20
RUNS_MIN = 64

# So many samples are Python objects at a time.
_LISTED_MAX = 4096


class WindowOrder:
    """The places of an epoch are cut into windows of equal size. The dataset is cut into equal sections.

    A window takes one run from each section, so it resembles the dataset even if that is sorted by class. The samples of a
    window do not depend on the number of ranks. Their places in it do: every `ranks`-th place is from the same runs.
    """

    def __init__(self, tree: Node, samples: int, window_bytes: int, sample_bytes: int) -> None:
        self._samples = samples
        self._windows = max(-(-self._samples // (window_bytes // sample_bytes)), 1)
        window_samples = self._samples // self._windows
        self._run_samples = max(min(RUN_BYTES_MAX // sample_bytes, window_samples // RUNS_MIN), 1)
        self._sections = window_samples // self._run_samples
        positions = None if all(map(_is_ascending, tree.walk())) else _positions(tree)
        self._by_position = None if positions is None else positions.argsort(stable=True)

    def window_at(self, place: int) -> int:
        """The number of the window with this place. Place -1 is in none of the epoch."""
        return ((place + 1) * self._windows - 1) // max(self._samples, 1)

    def samples(self, seed: int, places: range, begun: int, begun_ranks: int, *, fixed_deal: bool) -> Iterator[int]:
        """The samples at the `places` of one rank. Places beyond the end continue at the beginning.

        Window number `begun` keeps the order that it had for `begun_ranks` ranks.
        With `fixed_deal`, a rank has the same sections in all windows, as in release 0.3.
        """
        generator = torch.Generator().manual_seed(seed)
        # Runs begin at other samples in each epoch.
        rotation = int(torch.randint(max(self._samples, 1), (), generator=generator, device="cpu"))
        choices = torch.randperm(self._windows, generator=generator, device="cpu")
        shifts = torch.randint(self._windows, (self._sections,), generator=generator, device="cpu")
        seeds = torch.randint(1 << 32, (self._windows,), generator=generator, device="cpu")
        while places:
            place = places[0] % self._samples
            number = self.window_at(place)
            ranks = begun_ranks if number == begun else places.step
            generator.manual_seed(int(seeds[number]))
            shuffled = torch.randperm(self._start(number + 1) - self._start(number), generator=generator, device="cpu")
            owners = torch.arange(self._sections, device="cpu") % ranks if fixed_deal else self._deal(ranks, generator)
            members = self._members(number, choices[(shifts + number) % self._windows], owners)
            order = _shuffled_by_rank(members, ranks, shuffled)
            own = (order[place - self._start(number) :: places.step][: len(places)] + rotation) % self._samples
            places = places[len(own) :]
            for part in (own if self._by_position is None else self._by_position[own]).split(_LISTED_MAX):
                yield from part.tolist()

    def _start(self, number: int) -> int:
        return number * self._samples // self._windows

    def _deal(self, ranks: int, generator: torch.Generator) -> torch.Tensor:
        """The rank of each section in one window. From a random section on, each round gives the next ones to all ranks.

        The ranks have another order in each round, so any two sections can meet. The rounds spread each share over the dataset.
        """
        rounds = -(-self._sections // ranks)
        owners = torch.randperm(rounds * ranks, generator=generator, device="cpu").view(rounds, ranks).argsort().flatten()
        return owners[: self._sections].roll(int(torch.randint(self._sections, (), generator=generator, device="cpu")))

    def _members(self, number: int, runs: torch.Tensor, owners: torch.Tensor) -> torch.Tensor:
        """The samples of a window with these runs of each section, listed by the ranks that own the sections."""
        sections = owners.argsort(stable=True)
        firsts = (sections * self._windows + runs[sections]) * self._run_samples
        whole = (firsts[:, None] + torch.arange(self._run_samples, device="cpu")).flatten()
        # The samples behind the last section give each window one shorter run.
        first = self._start(number) + (self._windows - number) * len(whole)
        rest = self._start(number + 1) - self._start(number) - len(whole)
        return torch.cat([whole, torch.arange(first, first + rest, device="cpu")])


def _shuffled_by_rank(samples: torch.Tensor, ranks: int, places: torch.Tensor) -> torch.Tensor:
    """Cuts `samples` into a share for each rank, shuffles each by the permutation `places`, and takes from them in turn."""
    order = torch.empty_like(samples)
    order[places[(places % ranks).argsort(stable=True)]] = samples
    return order


def _is_ascending(node: Node) -> bool:
    """Whether it is known without a look at each index that a node keeps the order of its samples."""
    if not isinstance(node, Selection):
        return True
    return isinstance(node.indices, range) and node.indices.start >= 0 and node.indices.step > 0


def _positions(tree: Node) -> torch.Tensor | None:
    """Numbers that sort the samples as they are below all selections, or None without one. `random_split` shuffles."""
    return tree.fold(_leaf_positions, _selected_positions, _joined_positions, _resized_positions)


def _leaf_positions(leaf: Leaf) -> torch.Tensor | None:
    """A wrapper has one fingerprint with and without further files, so it must have one order too."""
    return _positions(leaf.held[0]) if leaf.held and len(leaf.held[0]) == len(leaf) else None


def _selected_positions(whole: torch.Tensor | None, indices: Sequence[int]) -> torch.Tensor | None:
    if isinstance(indices, LazySequence):
        # It repeats samples, and sorting would put the repeats into one window.
        return None
    chosen = torch.as_tensor(indices, dtype=torch.int64, device="cpu")
    return chosen if whole is None else whole[chosen]


def _resized_positions(whole: torch.Tensor | None, length: int) -> torch.Tensor | None:
    return None if whole is None or len(whole) < length else whole[:length]


def _joined_positions(parts: list[torch.Tensor | None], ends: Sequence[int]) -> torch.Tensor | None:
    if all(part is None for part in parts):
        return None
    return torch.cat([
        torch.arange(start, end, device="cpu") if part is None else start + part.argsort(stable=True).argsort()
        for part, start, end in zip(parts, [0, *ends], ends)
    ])
