"""An S3 bucket in memory, which checks no signatures. Arguments: its port, and the number and size of the objects in `seed/`."""

from __future__ import annotations

import asyncio
import hashlib
import sys
from bisect import bisect_left
from urllib.parse import parse_qsl

PAGE_KEYS = 1000
Response = tuple[int, str, bytes]


class MemoryBucket:
    def __init__(self) -> None:
        self.objects: dict[str, tuple[bytes, str]] = {}
        self.parts: dict[str, dict[int, bytes]] = {}
        self.sorted_keys: list[str] | None = None

    def store(self, key: str, content: bytes) -> str:
        etag = f'"{hashlib.md5(content).hexdigest()}"'
        self.objects[key] = (content, etag)
        self.sorted_keys = None
        return etag

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                request, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                method, target, _ = request.split()
                headers = dict(line.split(": ", 1) for line in lines)
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                status, fields, content = self.respond(method, target, headers, body)
                head = f"HTTP/1.1 {status} \r\n{fields}content-length: {len(content)}\r\n\r\n".encode()
                writer.write(head if method == "HEAD" else head + content)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    def respond(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        path, _, text = target.partition("?")
        key = path[1:].partition("/")[2]
        query = dict(parse_qsl(text, keep_blank_values=True)) if text else {}
        if not key:
            return 200, "", self.list_page(query).encode()
        if "uploads" in query or "uploadId" in query:
            return self.multipart(key, query, body)
        if method == "PUT":
            return 200, f"etag: {self.store(key, body)}\r\n", b""
        if key not in self.objects:
            return 404, "", b"<Error><Code>NoSuchKey</Code></Error>"
        if method == "DELETE":
            del self.objects[key]
            self.sorted_keys = None
            return 204, "", b""

        content, etag = self.objects[key]
        fields = f"etag: {etag}\r\nlast-modified: Sat, 01 Jan 2000 00:00:00 GMT\r\n"
        if "range" not in headers:
            return 200, fields, content
        first, last = map(int, headers["range"].removeprefix("bytes=").split("-"))
        return 206, f"{fields}content-range: bytes {first}-{last}/{len(content)}\r\n", content[first : last + 1]

    def multipart(self, key: str, query: dict[str, str], body: bytes) -> Response:
        if "uploads" in query:
            self.parts[key] = {}
            return 200, "", b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        if "partNumber" in query:
            self.parts[key][int(query["partNumber"])] = body
            return 200, f'etag: "{hashlib.md5(body).hexdigest()}"\r\n', b""
        etag = self.store(key, b"".join(part for _, part in sorted(self.parts.pop(key).items())))
        return 200, "", f"<CompleteMultipartUploadResult><ETag>{etag}</ETag></CompleteMultipartUploadResult>".encode()

    def list_page(self, query: dict[str, str]) -> str:
        if self.sorted_keys is None:
            self.sorted_keys = sorted(self.objects)
        prefix = query.get("prefix", "")
        after = query.get("continuation-token") or query.get("start-after", "")
        start = bisect_left(self.sorted_keys, max(prefix, after + "\0"))
        keys = [key for key in self.sorted_keys[start : start + PAGE_KEYS + 1] if key.startswith(prefix)]

        fields = ["<IsTruncated>false</IsTruncated>"]
        if len(keys) > PAGE_KEYS:
            keys.pop()
            fields = [f"<IsTruncated>true</IsTruncated><NextContinuationToken>{keys[-1]}</NextContinuationToken>"]
        for key in keys:
            content, etag = self.objects[key]
            fields.append(f"<Contents><Key>{key}</Key><Size>{len(content)}</Size><ETag>{etag}</ETag>")
            fields.append("<LastModified>2000-01-01T00:00:00.000Z</LastModified></Contents>")
        return f"<ListBucketResult>{''.join(fields)}</ListBucketResult>"


async def main(port: int, files: int, file_bytes: int) -> None:
    bucket = MemoryBucket()
    for number in range(files):
        key = f"seed/{number // 1000:04}/{number:07}.bin"
        bucket.store(key, hashlib.shake_128(key.encode()).digest(file_bytes))
    server = await asyncio.start_server(bucket.serve, "127.0.0.1", port, backlog=1024)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
