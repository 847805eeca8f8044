"""An emulated S3 bucket with latency, late responses and refusals. It checks no signature, and needs little CPU time."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import multiprocessing
import os
import random
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import parse_qsl, unquote

from minio_server import ADDRESS

BUCKET = "distant"
PAGE_KEYS = 1000
LATE_SECONDS = 0.5
PIECE_BYTES = 256 << 10
ETAG = '"unchanged"'
VERSION_HEADERS = (f"ETag: {ETAG}", "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT")


@dataclass(frozen=True)
class Conditions:
    """Each request waits for the latency. The shares are of the GETs of objects."""

    latency_seconds: float
    late_share: float = 0
    refused_share: float = 0


class DistantBucket:
    """The files in `directory`, whose keys need no escaping. Without a directory, the objects have only zeros.

    `object_bytes` is the size of all objects, if they have the same.
    """

    def __init__(self, keys: list[str], object_bytes: int | None, directory: Path | None) -> None:
        self.keys: Sequence[str] = sorted(keys)
        self.object_bytes = object_bytes
        self.directory = directory
        self.chance = random.Random(0)
        self.gets = multiprocessing.RawValue("q")
        self.sent_bytes = multiprocessing.RawValue("q")
        self.pages = multiprocessing.RawValue("q")

    @contextlib.contextmanager
    def serving(self, conditions: Conditions, address: str = ADDRESS, processes: int = 1) -> Iterator[None]:
        """Serves from new processes, and counts from zero. Only the counts of a single process are exact."""

        async def serve() -> None:
            server = await asyncio.start_server(partial(self.serve_connection, conditions), sock=listener, backlog=4096)
            await server.serve_forever()

        self.gets.value = self.pages.value = self.sent_bytes.value = 0
        host, port = address.split(":")
        with socket.create_server((host, int(port))) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            servers = [multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(serve())) for _ in range(processes)]
            for process in servers:
                process.start()
        try:
            yield
        finally:
            for process in servers:
                process.kill()
                process.join()

    async def serve_connection(self, conditions: Conditions, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError), contextlib.closing(writer):
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                # A client may close the connection in the middle of a large object.
                for piece in await self.respond(conditions, request.decode()):
                    writer.write(piece)
                    self.sent_bytes.value += len(piece)
                    await writer.drain()

    async def respond(self, conditions: Conditions, request: str) -> Iterable[bytes]:
        method, target, _ = request.split(" ", 2)
        path, _, query = target.partition("?")
        key = unquote(path).removeprefix(f"/{BUCKET}").lstrip("/")
        await asyncio.sleep(conditions.latency_seconds)
        if method not in ("GET", "HEAD"):
            return response("405 Method Not Allowed", b"")
        if not key:
            self.pages.value += 1
            return response("200 OK", self.page(dict(parse_qsl(query, keep_blank_values=True))).encode())
        if self.keys[bisect.bisect_right(self.keys, key) - 1] != key:
            return response("404 Not Found", b"")
        if method == "HEAD":
            return [head("200 OK", self.size_of(key), *VERSION_HEADERS)]

        self.gets.value += 1
        if self.chance.random() < conditions.refused_share:
            return response("503 Slow Down", b"<Error><Code>SlowDown</Code></Error>")
        if self.chance.random() < conditions.late_share:
            await asyncio.sleep(LATE_SECONDS - conditions.latency_seconds)
        return self.object_response(key, request)

    def size_of(self, key: str) -> int:
        return self.object_bytes or Path(self.directory or "", key).stat().st_size

    def object_response(self, key: str, request: str) -> Iterator[bytes]:
        size = self.size_of(key)
        start, end = 0, size
        unsent = head("200 OK", size, *VERSION_HEADERS)
        if wanted := re.search(r"(?im)^range: *bytes=(\d+)-(\d*)", request):
            start, end = int(wanted[1]), min(int(wanted[2] or size) + 1, size)
            unsent = head("206 Partial Content", end - start, *VERSION_HEADERS, f"Content-Range: bytes {start}-{end - 1}/{size}")
        with open(self.directory / key if self.directory else "/dev/zero", "rb", buffering=0) as file:
            for offset in range(start, end, PIECE_BYTES):
                yield unsent + os.pread(file.fileno(), min(PIECE_BYTES, end - offset), offset)
                unsent = b""

    def page(self, query: dict[str, str]) -> str:
        """The response to ListObjectsV2 or ListObjectVersions. The only delimiter is `/`."""
        prefix = query.get("prefix", "")
        after = query.get("continuation-token") or query.get("start-after") or query.get("key-marker", "")
        start = max(bisect.bisect_right(self.keys, after), bisect.bisect_left(self.keys, prefix))
        end = bisect.bisect_left(self.keys, f"{prefix}\x7f")
        keys: list[str] = []
        directories: list[str] = []
        while start < end and len(keys) + len(directories) < PAGE_KEYS:
            key = self.keys[start]
            if query.get("delimiter") and (length := key.find("/", len(prefix)) + 1):
                directories.append(key[:length])
                start = bisect.bisect_left(self.keys, f"{key[:length]}\x7f")
            else:
                keys.append(key)
                start += 1

        fields = f"<LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>{ETAG}</ETag><StorageClass>STANDARD</StorageClass>"
        if "versions" in query:
            root, entry, cursor = "ListVersionsResult", "Version", "NextKeyMarker"
            fields += "<VersionId>null</VersionId><IsLatest>true</IsLatest>"
        else:
            root, entry, cursor = "ListBucketResult", "Contents", "NextContinuationToken"
        entries = "".join(f"<{entry}><Key>{key}</Key><Size>{self.size_of(key)}</Size>{fields}</{entry}>" for key in keys)
        entries += "".join(f"<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>" for directory in directories)
        if start < end:
            return f"<{root}><IsTruncated>true</IsTruncated><{cursor}>{self.keys[start - 1]}</{cursor}>{entries}</{root}>"
        return f"<{root}><IsTruncated>false</IsTruncated>{entries}</{root}>"


def response(status: str, body: bytes) -> list[bytes]:
    return [head(status, len(body)) + body]


def head(status: str, body_bytes: int, *headers: str) -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status}", f"Content-Length: {body_bytes}", *headers, "", ""]).encode()
