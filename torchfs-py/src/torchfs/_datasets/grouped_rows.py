"""`GroupedRows`: an index whose samples are the rows of tables, each of which is fetched and decoded whole."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from torchfs._datasets.parquet_statistics import GroupStatistics, string_bytes
from torchfs._datasets.row_cache import RowCache, worker_count
from torchfs.notices import warn
from torchfs.records import Range, RecordIndex

# The decoded rows in the default windows of all sources of a sampler. A window may exceed that to have its fewest groups.
WINDOW_BYTES = 256 << 20
WINDOW_GROUPS_MIN = 4

# Fingerprints read these bytes of some groups, so saved states depend on this number.
_SHOWN_BYTES_MAX = 4096

# A process warns if it has decoded so many times the groups that it keeps, and so many rows for each one that it has returned.
_WASTED_CACHES_MIN = 8
_WASTE_FACTOR_MIN = 16
# A process warns if its first groups show that the kept ones will take this much.
_KEPT_BYTES_MAX = 4 * WINDOW_BYTES


class GroupedRows(RecordIndex):
    """As a `Record`, a row shows the first bytes of its group.

    row_starts: the first row of each group, and the number of all rows.
    window_groups: the groups whose rows a sampler shuffles together, or None if the sampler chooses.
    """

    # Each group takes a lookup, so an order begins with a short part.
    _is_indexed = True
    _decoded_bytes = 0

    def __init__(self, groups: Any, row_starts: array[int], window_groups: int | None) -> None:
        self._groups = groups
        self.files = groups.files
        self._agent = groups._agent
        self._versions = groups._versions
        self.row_starts = row_starts
        self.window_groups = window_groups
        self._kept_groups = 2 * (window_groups or WINDOW_GROUPS_MIN)
        self._cache = RowCache()
        # The latest groups of the announced order, which the cache will have when it gets there.
        self._announced: dict[int, None] = {}
        self._decoded_groups = self._decoded_rows = self._returned_rows = 0

    def __len__(self) -> int:
        return self.row_starts[-1]

    def _keep(self, groups: int) -> None:
        """Keeps at least so many decoded groups, also in workers that are running."""
        if groups > self._kept_groups:
            self._kept_groups = groups
            self._cache.reserve(groups)

    def _statistics(self, positions: Iterable[int]) -> list[GroupStatistics]:
        """Those of the group of each row."""
        return self._groups._statistics([group for group, _ in self._locate(positions)])

    def _string_bytes(self, position: int) -> int:
        """Those in the group of this row, which it fetches."""
        ((group, _),) = self._locate([position])
        return string_bytes(self._groups._samples([group])[0])

    def _mean_group_bytes(self) -> float:
        return self._groups._uncompressed_bytes() / max(len(self._groups), 1)

    def _locate(self, positions: Iterable[int]) -> list[tuple[int, int]]:
        """The group of each row, and the rows before it there."""
        starts = self.row_starts
        rows = map(range(len(self)).__getitem__, positions)
        return [(group := bisect_right(starts, row) - 1, row - starts[group]) for row in rows]

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        ranges = self._groups._ranges(group for group, _ in self._locate(positions))
        return [(number, offset, min(length, _SHOWN_BYTES_MAX)) for number, offset, length in ranges]

    def _all_ranges(self, positions: Iterable[int]) -> Sequence[Range | list[Range]]:
        """Successive calls continue one order, in which only the first row of a group reads. A single row is a lookup."""
        located = self._locate(positions)
        recent = self._announced if len(located) > 1 else {}
        found: list[Range | list[Range]] = []
        for group, _ in located:
            found.append((0, 0, 0) if group in recent else self._groups._all_ranges([group])[0])
            recent[group] = recent.pop(group, None)
            if len(recent) > self._kept_groups:
                recent.pop(next(iter(recent)), None)
        return found

    def _restart_order(self) -> None:
        """If all groups fit, none is evicted, so the decoded ones are not read again."""
        self._announced = dict.fromkeys(self._cache.groups() if self._kept_groups >= len(self._groups) else ())

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        located = self._locate(positions)
        wanted: dict[int, list[int]] = {}
        for group, row in located:
            wanted.setdefault(group, []).append(row)
        self._returned_rows += len(located)

        # Workers can be two batches each apart.
        in_flight = 2 * worker_count() * len(located) * len(self._groups) // max(len(self), 1)
        found = self._cache.rows(wanted, max(self._kept_groups, self._cache.reserved()) + in_flight, self._table)
        rows = {group: iter(its) for group, its in found.items()}
        return [next(rows[group]) for group, _ in located]

    def _table(self, group: int) -> Any:
        (table,) = self._groups._samples([group])
        if len(table) != (expected := self.row_starts[group + 1] - self.row_starts[group]):
            raise ValueError(f"{self._groups[group].file} is damaged: a row group has {len(table)} of {expected} rows")

        self._decoded_groups += 1
        self._decoded_rows += len(table)
        self._decoded_bytes += max(table.nbytes, string_bytes(table)) if self._decoded_groups <= WINDOW_GROUPS_MIN else 0
        self._warn_of_costs()
        return table

    def _warn_of_costs(self) -> None:
        is_due = self._decoded_groups == _WASTED_CACHES_MIN * self._kept_groups
        if is_due and self._decoded_rows > _WASTE_FACTOR_MIN * self._returned_rows:
            warn(
                f"{self._decoded_rows} rows of Parquet were decoded for {self._returned_rows} samples: "
                "ResumableSampler shuffles so that each row group is decoded once"
            )

        kept = min(self._kept_groups, len(self._groups))
        kept_bytes = kept * self._decoded_bytes // self._decoded_groups
        is_due = self._decoded_groups == WINDOW_GROUPS_MIN and self.window_groups is None and kept > 2 * WINDOW_GROUPS_MIN
        if is_due and kept_bytes > _KEPT_BYTES_MAX:
            warn(
                f"a rank will keep about {kept_bytes >> 20} MiB in {kept} decoded row groups of files such as {self.files[0]}: "
                "to take less, begin the run with a smaller window_groups= in parquet_records"
            )

    def _layout(self) -> list[bytes]:
        return [self.row_starts.tobytes()]
