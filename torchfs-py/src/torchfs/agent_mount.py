"""`AgentMount`: an agent with the interface of a mount. Each named order has its own connection, and ends with it."""

from __future__ import annotations

import json
import os
import struct
from array import array
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from torchfs._client.agent import Agent, path_column
from torchfs._client.connection import AgentLostError, Connection, Header, little_endian, os_error, timeout_seconds
from torchfs._client.control_files import Mount
from torchfs._client.urls import PREFIX

_LINES_AT_ONCE = 4096


class AgentMount(Mount):
    """What `find_mount` returns for a URL."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.point = PREFIX + "/"

    def __repr__(self) -> str:
        return f"AgentMount({self.agent!r})"

    def announce(self, header: dict[str, Any], lines: Iterable[str]) -> None:
        parts, remaining = [f"{json.dumps(header)}\n".encode()], iter(lines)
        while some := list(islice(remaining, _LINES_AT_ONCE)):
            parts.append(("\n".join(some) + "\n").encode())
        if list(header) == ["name"] and len(parts) == 1:
            self._withdraw(header["name"], parts)
        elif header.get("name") and header.get("until"):
            self._request_for_name(header["name"], {"op": "announce"}, parts)
        else:
            self.agent.request({"op": "announce"}, parts, repeatable=True)

    def announce_records(self, header: Header, files: Sequence[str], ranges: Iterable[Sequence[tuple[int, int, int]]]) -> None:
        """Announces records, which come as lists of the number of a file, an offset and a length."""
        counts, payload = _range_payload(files, ranges)
        self._request_for_name(header["name"], {"op": "announce_records", **header, **counts}, payload)

    def _announce_sources(
        self, header: Header, numbers: Sequence[int], files: Sequence[str], ranges: Sequence[tuple[int, int, int]]
    ) -> None:
        """Announces samples by their numbers in the `sources` of the header. The `ranges` are a further source."""
        request = {"op": "announce_indices", **header, "count": len(numbers)}
        payload = [little_endian(array("I", numbers)).tobytes()]
        if ranges:
            source, columns = _range_payload(files, [ranges])
            request["sources"] = [*header["sources"], source]
            payload += columns
        self._request_for_name(header["name"], request, payload)

    def announce_indices(self, header: Header, numbers: Iterable[int]) -> None:
        """Announces files by their numbers in the listing that the `path` and `digest` of the header name."""
        column = little_endian(array("I", numbers))
        request = {"op": "announce_indices", **header, "count": len(column)}
        self._request_for_name(header["name"], request, [memoryview(column).cast("B")])

    def has_lost(self, name: str) -> bool:
        """Whether the agent that had the orders of `name` has ended."""
        connection = _connections.get((self.agent, name))
        return connection is not None and connection.has_ended()

    def announced(self) -> dict[str, Any]:
        try:
            return self.agent.request({"op": "orders"}, repeatable=True)
        except OSError:
            return {}

    def forget(self) -> None:
        self.agent.request({"op": "announce"}, [b"\n"], repeatable=True)

    def stats(self) -> dict[str, Any]:
        return self.agent.stats()

    def _obstacle(self) -> str | None:
        """Each connection checks the release of its agent."""
        return None

    def _withdraw(self, name: str, text: list[bytes]) -> None:
        connection = _connections.pop((self.agent, name), None)
        if connection is None:
            self.agent.request({"op": "announce"}, text, repeatable=True)
            return
        # Closing alone would withdraw them a moment later, when the name may be in use again.
        try:
            with suppress(AgentLostError):
                connection.send({"op": "announce"}, text, timeout_seconds())
                connection.receive()
        finally:
            connection.close()

    def _request_for_name(self, name: str, header: Header, payload: Sequence[Any]) -> None:
        for is_last in (False, True):
            # It is put back after a whole answer only.
            connection = _connections.pop((self.agent, name), None) or self.agent.connect()
            try:
                connection.send(header, payload, timeout_seconds())
                answer = connection.receive()
                break
            except BaseException as error:
                connection.close()
                if is_last or not isinstance(error, AgentLostError):
                    raise
        _connections[self.agent, name] = connection
        if "error" in answer:
            raise os_error(answer["error"], None)


def _range_payload(files: Sequence[str], ranges: Iterable[Sequence[tuple[int, int, int]]]) -> tuple[Header, list[bytes]]:
    columns: tuple[list[bytes], ...] = [], [], []
    # A part of an epoch names only its own files.
    used: dict[int, int] = {}
    count = 0
    for some in ranges:
        numbers, offsets, lengths = zip(*some)
        renumbered = [used.setdefault(number, len(used)) for number in numbers]
        for column, kind, values in zip(columns, "QII", (offsets, lengths, renumbered)):
            column.append(struct.pack(f"<{len(some)}{kind}", *values))
        count += len(some)
    paths = [files[number] for number in used] or files[:1]
    return {"files": len(paths), "count": count}, [*columns[0], *columns[1], *columns[2], path_column(paths)]


_connections: dict[tuple[Agent, str], Connection] = {}

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_connections.clear)
