"""`PassClaims`: tell the ranks of a job what the others are loading. They need no clock that machines share, and no locks.

A claim is the directory `KEY.NAME.0`, whose creation is atomic. Its holder renews it by creating the next generation, and
another rank takes it over in the same way once it has seen no new generation for a while.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import NamedTuple

from torchfs._client.agent import Agent
from torchfs._reads import table_io

_CLAIM_SECONDS = 30.0
_RENEWALS_PER_CLAIM = 4
_ATTEMPTS = 4


class _Sighting(NamedTuple):
    generations: list[int]
    since: float


class PassClaims:
    """Those of one process. Without a `directory`, as for a job of one rank, each can be taken and none is stored."""

    def __init__(self, agent: Agent, directory: str | None, key: str) -> None:
        self._agent = agent
        self._directory = directory
        self._key = key
        # The generations that exist of each claim.
        self._held: dict[str, list[int]] = {}
        self._others: dict[str, _Sighting] = {}
        self._renewed_at = time.monotonic()

    def of_others(self) -> set[str]:
        """The names that other processes hold."""
        if self._directory is None:
            return set()
        listed: dict[str, list[int]] = {}
        for entry in table_io.names_in(self._agent, self._directory):
            name, _, generation = entry.removeprefix(f"{self._key}.").partition(".")
            if entry.startswith(self._key) and generation.isdecimal() and name not in self._held:
                listed.setdefault(name, []).append(int(generation))

        now = time.monotonic()
        earlier = self._others
        self._others = {name: _Sighting(sorted(generations), now) for name, generations in listed.items()}
        for name, sighting in self._others.items():
            if name in earlier and earlier[name].generations == sighting.generations:
                self._others[name] = earlier[name]
        return {name for name, sighting in self._others.items() if now - sighting.since < _CLAIM_SECONDS}

    def take(self, name: str) -> bool:
        """For a name that the last call of `of_others` did not return. False if another process was faster."""
        expired = self._others.pop(name).generations if name in self._others else []
        generation = expired[-1] + 1 if expired else 0
        if not self._create(name, generation):
            return False
        self._held[name] = [*expired, generation]
        return True

    def renew(self) -> None:
        """The holder calls it about once a second. A claim that cannot be renewed expires."""
        if time.monotonic() - self._renewed_at < _CLAIM_SECONDS / _RENEWALS_PER_CLAIM:
            return
        self._renewed_at = time.monotonic()
        for name, generations in self._held.items():
            with suppress(OSError):
                if self._create(name, generations[-1] + 1):
                    generations.append(generations[-1] + 1)
                    # The first one stays, because `take` relies on it.
                    if len(generations) > 2:
                        self._remove(name, generations.pop(-2))

    def release(self, name: str) -> None:
        for generation in reversed(self._held.pop(name, [])):
            self._remove(name, generation)

    def remove_abandoned(self, prefix: str) -> None:
        """Removes the claims of others whose names begin with `prefix`, once their work is done."""
        self.of_others()
        for name, sighting in self._others.items():
            if name.startswith(prefix) or time.monotonic() - sighting.since >= _CLAIM_SECONDS:
                for generation in sighting.generations:
                    self._remove(name, generation)

    def close(self) -> None:
        for name in list(self._held):
            self.release(name)
        if self._directory is not None:
            # It fails while others hold claims.
            with suppress(OSError):
                table_io.remove_directory(self._agent, self._directory)

    def _create(self, name: str, generation: int) -> bool:
        if self._directory is None:
            return True
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                table_io.create_directory(self._agent, self._path(name, generation))
            except FileExistsError:
                return False
            except OSError:
                if attempt == _ATTEMPTS:
                    raise
                # The last holder of a claim removes the directory, at any time.
                with suppress(FileExistsError):
                    table_io.create_directory(self._agent, self._directory, parents=True)
            else:
                break
        return True

    def _remove(self, name: str, generation: int) -> None:
        if self._directory is not None:
            # One that stays expires.
            with suppress(OSError):
                table_io.remove_directory(self._agent, self._path(name, generation))

    def _path(self, name: str, generation: int) -> str:
        return f"{self._directory}/{self._key}.{name}.{generation}"
