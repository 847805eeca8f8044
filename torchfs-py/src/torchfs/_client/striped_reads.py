"""A large read over several sockets. The agent fills them in parallel, and they deliver its pieces in turn."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

from torchfs._client.agent import Agent, range_columns
from torchfs._client.connection import AgentLostError, Header, os_error, timeout_seconds
from torchfs._client.receiving import Buffer, receive
from torchfs._client.urls import url_of

# A full shard, which is also the unit that replicas share in the agent.
_PIECE_BYTES = 4 << 20
# A shorter read does not repay new connections.
_BYTES_MIN = 32 << 20
# Each piece takes memory in the agent. The requests of one read must not wait for each other there.
_PIECES_MAX = 12_000


class Piece(NamedTuple):
    offset: int
    length: int


def pieces_of(offsets: Sequence[int], lengths: Sequence[int]) -> list[Piece]:
    """The ranges, cut at the ends of shards. Empty if one socket should carry them."""
    if sum(lengths) < _BYTES_MIN:
        return []
    pieces = []
    for offset, length in zip(offsets, lengths):
        position = offset
        while position < offset + length:
            end = min(offset + length, (position // _PIECE_BYTES + 1) * _PIECE_BYTES)
            pieces.append(Piece(position, end - position))
            position = end
    return pieces if len(pieces) <= _PIECES_MAX else []


def read(agent: Agent, path: str, opened: Header, pieces: Sequence[Piece], buffers: Iterable[Buffer]) -> bool:
    """Fills the buffers. `opened` is the response to `open`. False if a connection fails, or a request is refused."""
    streams = opened["streams"]
    # The empty range keeps a lone piece out of the cache.
    plans = [[*pieces[number::streams], Piece(0, 0)] for number in range(streams)]
    try:
        with ExitStack() as stack:
            try:
                connections = [stack.enter_context(closing(agent.connect())) for _ in plans]
            except OSError as error:
                # Without a number, it comes from a signal handler of the program.
                if not error.errno:
                    raise
                # At a limit on connections or open files, an idle connection still works.
                return False
            for connection, plan in zip(connections, plans):
                header = {"op": "read", "count": len(plan), "ranges": True, "handle": opened["handle"], "streams": streams}
                columns = range_columns([piece.offset for piece in plan], [piece.length for piece in plan])
                connection.send(header, [columns], timeout_seconds())
            if not all(each.begin_entries([piece.length for piece in plan]) for each, plan in zip(connections, plans)):
                return False
            receive(connections, (piece.length for piece in pieces), buffers)
            errors = [error for each in connections for error in each.end_entries().get("errors", ())]
    except AgentLostError:
        return False
    except OSError as error:
        if not error.errno:
            raise
        raise OSError(error.errno, error.strerror, url_of(path)) from None
    if errors:
        raise os_error(errors[0], path)
    return True
