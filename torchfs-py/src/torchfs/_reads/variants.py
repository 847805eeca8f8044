"""`TableVariants`: the tables of all datasets that were recorded for one path. A new one replaces none.

The first is at the path itself, unless ranks record it by keys. Each other one is `PATH.variants/SAMPLES[-LABEL].SERIAL`.
"""

from __future__ import annotations

import re
from contextlib import suppress

from torchfs._client.agent import agent_for
from torchfs._reads import table_io
from torchfs._reads.table_parts import TableParts, remove_parts

# Beside the first table. Unfinished ones count.
_VARIANTS_MAX = 8

# Only entries with such names are removed.
_NAME = re.compile(r"(?P<variant>(?P<samples>\d+)(-[0-9a-f]{16})?)\.(?P<serial>\d+)(?P<parts>\.parts)?")


class TableVariants:
    """As a dataset with this number of samples and this label sees them. Its tables have `part_count` parts."""

    def __init__(self, location: str, samples: int, part_count: int, label: str, meta: str | None) -> None:
        self.name = f"{samples}-{label}" if label else str(samples)
        self._location = location
        self._directory = f"{location}.variants"
        self._samples = samples
        self._part_count = part_count
        self._label = label
        self._meta = meta
        self._agent = agent_for(meta)

    def candidates(self) -> list[str]:
        """Where a table of the dataset may be, the newest first."""
        return [*map(self._path, sorted(self._serials(self._entries()), reverse=True)), self._location]

    def new_table(self, ranks: int) -> tuple[int, TableParts]:
        """The serial number and the parts of the dataset's next table. All ranks get the same until it is complete."""
        entries = self._entries()
        serial = max(self._serials(entries), default=0) + 1
        if self._label and ranks > 1:
            # Each rank may have keys of its own, and all would find the path free at the same time.
            return serial, self._parts(self._path(serial))

        first = self._parts(self._location)
        is_begun = any(entry[0] == f"{self.name}.{serial}.parts" for entry in entries)
        # A join stores the table before it removes the parts.
        if not is_begun and not first.has_other_parts() and table_io.size_of(self._agent, self._location) is None:
            return 0, first
        return serial, self._parts(self._path(serial))

    def trim(self, ranks: int) -> None:
        """Removes the oldest variants, except the table with the most samples. Each rank may have keys of its own."""
        with suppress(OSError):
            # The ranks share the tables of one name, so these do not grow with their number.
            for serial in sorted(self._serials(self._entries()))[:-_VARIANTS_MAX]:
                table_io.remove(self._agent, self._path(serial))

            entries = self._entries()
            if len(entries) <= _VARIANTS_MAX * ranks:
                return
            entries.sort(key=lambda entry: -table_io.mtime_ns_of(self._agent, f"{self._directory}/{entry[0]}"))
            entries.remove(max(entries, key=lambda entry: (not entry["parts"], int(entry["samples"]))))
            for entry in entries[_VARIANTS_MAX * ranks - 1 :]:
                remove = remove_parts if entry["parts"] else table_io.remove
                remove(self._agent, f"{self._directory}/{entry[0]}")

    def _entries(self) -> list[re.Match[str]]:
        return [entry for name in table_io.names_in(self._agent, self._directory) if (entry := _NAME.fullmatch(name))]

    def _serials(self, entries: list[re.Match[str]]) -> list[int]:
        return [int(entry["serial"]) for entry in entries if entry["variant"] == self.name and not entry["parts"]]

    def _path(self, serial: int) -> str:
        return f"{self._directory}/{self.name}.{serial}"

    def _parts(self, location: str) -> TableParts:
        return TableParts(location, self._samples, self._part_count, label=self._label, meta=self._meta)
