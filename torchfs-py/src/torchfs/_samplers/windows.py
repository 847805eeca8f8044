"""`WindowOrder`: a shuffle that keeps runs of neighbouring samples within one window and one rank.

Saved states refer to this order, so its constants and its draws of random numbers must not change.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from torchfs.files import _is_concatenated, _is_subset

# Longer runs save few requests, and fewer of them fit into a window.
_RUN_BYTES_MAX = 1 << 20
RUNS_MIN = 64

# So many samples are Python objects at a time.
_LISTED_MAX = 4096


class WindowOrder:
    """The places of an epoch are cut into windows of equal size. The dataset is cut into equal sections.

    A window takes one run from each section, so it resembles the dataset even if that is sorted by class. The samples of a
    window do not depend on the number of ranks. Their places in it do: every `ranks`-th place is from the same runs.
    """

    def __init__(self, dataset: Any, window_bytes: int, sample_bytes: int) -> None:
        self._samples = len(dataset)
        self._windows = max(-(-self._samples // (window_bytes // sample_bytes)), 1)
        window_samples = self._samples // self._windows
        self._run_samples = max(min(_RUN_BYTES_MAX // sample_bytes, window_samples // RUNS_MIN), 1)
        self._sections = window_samples // self._run_samples
        positions = None if _is_ascending(dataset) else _positions(dataset)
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
        rotation = int(torch.randint(max(self._samples, 1), (), generator=generator))
        choices = torch.randperm(self._windows, generator=generator)
        shifts = torch.randint(self._windows, (self._sections,), generator=generator)
        seeds = torch.randint(1 << 32, (self._windows,), generator=generator)
        while places:
            place = places[0] % self._samples
            number = self.window_at(place)
            ranks = begun_ranks if number == begun else places.step
            generator.manual_seed(int(seeds[number]))
            shuffled = torch.randperm(self._start(number + 1) - self._start(number), generator=generator)
            owners = torch.arange(self._sections) % ranks if fixed_deal else self._deal(ranks, generator)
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
        owners = torch.randperm(rounds * ranks, generator=generator).view(rounds, ranks).argsort().flatten()
        return owners[: self._sections].roll(int(torch.randint(self._sections, (), generator=generator)))

    def _members(self, number: int, runs: torch.Tensor, owners: torch.Tensor) -> torch.Tensor:
        """The samples of a window with these runs of each section, listed by the ranks that own the sections."""
        sections = owners.argsort(stable=True)
        firsts = (sections * self._windows + runs[sections]) * self._run_samples
        whole = (firsts[:, None] + torch.arange(self._run_samples)).flatten()
        # The samples behind the last section give each window one shorter run.
        first = self._start(number) + (self._windows - number) * len(whole)
        rest = self._start(number + 1) - self._start(number) - len(whole)
        return torch.cat([whole, torch.arange(first, first + rest)])


def _shuffled_by_rank(samples: torch.Tensor, ranks: int, places: torch.Tensor) -> torch.Tensor:
    """Cuts `samples` into a share for each rank, shuffles each by the permutation `places`, and takes from them in turn."""
    order = torch.empty_like(samples)
    order[places[(places % ranks).argsort(stable=True)]] = samples
    return order


def _is_ascending(dataset: Any) -> bool:
    """Whether it is known without a look at each index that all Subsets keep the order of their samples."""
    if _is_subset(dataset):
        kept = dataset.indices
        return isinstance(kept, range) and kept.start >= 0 and kept.step > 0 and _is_ascending(dataset.dataset)
    return not _is_concatenated(dataset) or all(map(_is_ascending, dataset.datasets))


def _positions(dataset: Any) -> torch.Tensor | None:
    """Numbers that sort the samples as they are below all Subsets, or None without one. `random_split` shuffles its indices."""
    if _is_subset(dataset):
        indices, whole = torch.as_tensor(dataset.indices, dtype=torch.int64), _positions(dataset.dataset)
        return indices if whole is None else whole[indices]
    if not _is_concatenated(dataset):
        return None
    parts = [_positions(part) for part in dataset.datasets]
    if all(part is None for part in parts):
        return None
    ends = dataset.cumulative_sizes
    return torch.cat([
        torch.arange(start, end) if part is None else start + part.argsort(stable=True).argsort()
        for part, start, end in zip(parts, [0, *ends], ends)
    ])
