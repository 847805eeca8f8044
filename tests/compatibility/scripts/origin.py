"""origin.py HOST:PORT: serves one object for lazy imports, and prints its URL when it listens."""

from __future__ import annotations

import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CONTENT = b"at its origin"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        start = int(wanted[1]) if wanted else 0
        part = CONTENT[start : int(wanted[2]) + 1 if wanted and wanted[2] else None]
        self.send_response(206 if wanted else 200)
        if wanted:
            self.send_header("Content-Range", f"bytes {start}-{start + len(part) - 1}/{len(CONTENT)}")
        self.send_header("Content-Length", str(len(part)))
        self.send_header("Accept-Ranges", "bytes")
        self.send_header("ETag", '"1"')
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(part)

    do_HEAD = do_GET

    def log_message(self, format: str, *args: object) -> None:
        pass


def main(addr: str) -> None:
    host, port = addr.split(":")
    with ThreadingHTTPServer((host, int(port)), Handler) as server:
        print(f"http://{addr}/object", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(sys.argv[1])
