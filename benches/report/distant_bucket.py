"""An emulated S3 bucket with latency, late responses and refusals. It checks no signature, and needs little CPU time."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import multiprocessing
import random
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import parse_qsl, unquote

from minio_server import ADDRESS

BUCKET = "distant"
PAGE_KEYS = 1000
LATE_SECONDS = 0.5
ETAG = '"unchanged"'


@dataclass(frozen=True)
class Conditions:
    """Each request waits for the latency. The shares are of the GETs of objects."""

    latency_seconds: float
    late_share: float = 0
    refused_share: float = 0


class DistantBucket:
    """Objects of one size, whose keys need no escaping. GETs read them from `directory`."""

    def __init__(self, keys: list[str], object_bytes: int, directory: Path) -> None:
        self.keys = sorted(keys)
        self.object_bytes = object_bytes
        self.directory = directory
        self.chance = random.Random(0)
        self.gets = multiprocessing.RawValue("q")
        self.pages = multiprocessing.RawValue("q")

    @contextlib.contextmanager
    def serving(self, conditions: Conditions) -> Iterator[None]:
        """Serves from a new process, and counts from zero."""

        async def serve() -> None:
            server = await asyncio.start_server(partial(self.serve_connection, conditions), sock=listener, backlog=4096)
            await server.serve_forever()

        self.gets.value = self.pages.value = 0
        host, port = ADDRESS.split(":")
        with socket.create_server((host, int(port))) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            process = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(serve()))
            process.start()
        try:
            yield
        finally:
            process.kill()
            process.join()

    async def serve_connection(self, conditions: Conditions, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError), contextlib.closing(writer):
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                writer.write(await self.respond(conditions, request.decode()))
                await writer.drain()

    async def respond(self, conditions: Conditions, request: str) -> bytes:
        method, target, _ = request.split(" ", 2)
        path, _, query = target.partition("?")
        key = unquote(path).removeprefix(f"/{BUCKET}").lstrip("/")
        await asyncio.sleep(conditions.latency_seconds)
        if method not in ("GET", "HEAD"):
            return response("405 Method Not Allowed", b"")
        if not key:
            self.pages.value += 1
            return response("200 OK", self.page(dict(parse_qsl(query, keep_blank_values=True))).encode())
        if not (self.directory / key).is_file():
            return response("404 Not Found", b"")
        if method == "HEAD":
            return self.object_response(key, "")[: -self.object_bytes]

        self.gets.value += 1
        if self.chance.random() < conditions.refused_share:
            return response("503 Slow Down", b"<Error><Code>SlowDown</Code></Error>")
        if self.chance.random() < conditions.late_share:
            await asyncio.sleep(LATE_SECONDS - conditions.latency_seconds)
        return self.object_response(key, request)

    def object_response(self, key: str, request: str) -> bytes:
        content = (self.directory / key).read_bytes()
        headers = [f"ETag: {ETAG}", "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT"]
        if wanted := re.search(r"(?im)^range: *bytes=(\d+)-(\d*)", request):
            first = int(wanted[1])
            last = min(int(wanted[2] or len(content)), len(content) - 1)
            headers.append(f"Content-Range: bytes {first}-{last}/{len(content)}")
            return response("206 Partial Content", content[first : last + 1], *headers)
        return response("200 OK", content, *headers)

    def page(self, query: dict[str, str]) -> str:
        """The response to ListObjectsV2 or ListObjectVersions, without a delimiter."""
        prefix = query.get("prefix", "")
        after = query.get("continuation-token") or query.get("start-after") or query.get("key-marker", "")
        start = max(bisect.bisect_right(self.keys, after), bisect.bisect_left(self.keys, prefix))
        end = bisect.bisect_left(self.keys, f"{prefix}\x7f")
        keys = self.keys[start : min(end, start + PAGE_KEYS)]

        fields = f"<LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>{ETAG}</ETag><Size>{self.object_bytes}</Size>"
        fields += "<StorageClass>STANDARD</StorageClass>"
        if "versions" in query:
            root, entry, cursor = "ListVersionsResult", "Version", "NextKeyMarker"
            fields += "<VersionId>null</VersionId><IsLatest>true</IsLatest>"
        else:
            root, entry, cursor = "ListBucketResult", "Contents", "NextContinuationToken"
        entries = "".join(f"<{entry}><Key>{key}</Key>{fields}</{entry}>" for key in keys)
        if start + PAGE_KEYS < end:
            return f"<{root}><IsTruncated>true</IsTruncated><{cursor}>{keys[-1]}</{cursor}>{entries}</{root}>"
        return f"<{root}><IsTruncated>false</IsTruncated>{entries}</{root}>"


def response(status: str, body: bytes, *headers: str) -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers, "", ""]).encode() + body
