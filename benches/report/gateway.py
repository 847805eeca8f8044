"""`torchfs s3` against MinIO with 4+2, through a client that does little work: an SDK would be slower than both servers."""

from __future__ import annotations

import hashlib
import hmac
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from urllib.parse import quote

from harness import expect  # type: ignore[import-not-found,unused-ignore]
from minio_server import ADDRESS, KEY, REGION, start_minio
from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from work import (
    GB,
    MB,
    MEMORY,
    cpu_seconds,
    drop_page_cache,
    keep_cores_awake,
    new_page_bytes,
    print_head,
    print_row,
    scaled,
    start_cluster,
    torchfs_seconds,
)

GATEWAY = "127.0.0.1:9001"
SERVERS = {"TorchFS": GATEWAY, "MinIO": ADDRESS}
SMALL_OBJECTS, SMALL_BYTES, LARGE_BYTES = scaled(2000), 12_000, scaled(256 * MB)
LISTED_KEYS, LISTED_DIRECTORIES = scaled(100_000), scaled(100)
PUT_KEYS = scaled(5000)
CONNECTIONS = 16
# Rounds of each case, unless --runs says otherwise.
ROUNDS = 3


class Connection:
    """Sends requests with a signature of their head, and leaves each body in `body`."""

    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self.address, self.socket = address, socket.create_connection((host, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.answers, self.body = self.socket.makefile("rb"), bytearray()

    def head(self, method: str, path: str, length: int = 0, query: str = "") -> bytes:
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope, names = f"{now[:8]}/{REGION}/s3/aws4_request", "host;x-amz-content-sha256;x-amz-date"
        headers = [f"host:{self.address}", "x-amz-content-sha256:UNSIGNED-PAYLOAD", f"x-amz-date:{now}"]
        canonical = "\n".join([method, path, query, *headers, "", names, "UNSIGNED-PAYLOAD"])
        key = f"AWS4{KEY}".encode()
        for text in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"):
            key = hmac.digest(key, text.encode(), "sha256")
        headers.append(f"authorization:AWS4-HMAC-SHA256 Credential={KEY}/{scope},SignedHeaders={names},Signature={key.hex()}")
        target = f"{path}?{query}" if query else path
        return "\r\n".join([f"{method} {target} HTTP/1.1", *headers, f"content-length:{length}", "", ""]).encode()

    def send(self, head: bytes, content: bytes = b"") -> None:
        for piece in [head + content] if len(content) <= SMALL_BYTES else [head, content]:
            self.socket.sendall(piece)
        status, length = self.answers.readline(), None
        while (line := self.answers.readline().lower()) not in (b"\r\n", b""):
            if line.startswith(b"content-length:"):
                length = int(line[15:])
        if length is None:
            self.body = bytearray()
            while size := int(self.answers.readline(), 16):
                self.body += self.answers.read(size + 2)[:-2]
            self.answers.readline()
        else:
            if len(self.body) != length:
                self.body = bytearray(length)
            expect(self.answers.readinto(self.body) == length, "the answer is cut off")
        if not status.startswith(b"HTTP/1.1 200"):
            expect(False, f"{self.address}: {status!r} {self.body[:300]!r}")


def transfer(address: str, method: str, paths: Sequence[str], content: bytes, count: int) -> float:
    """The seconds in which `count` connections put or get the objects. Signing and comparing large ones do not count."""
    connections, sent = [Connection(address) for _ in range(count)], content if method == "PUT" else b""
    heads = [connections[0].head(method, path, len(sent)) for path in paths]
    for connection in connections:
        connection.body = bytearray(b"\1" * (len(content) - len(sent)))

    def work(number: int) -> None:
        for head in heads[number::count]:
            connections[number].send(head, sent)

    began = time.monotonic()
    with ThreadPoolExecutor(count) as threads:
        list(threads.map(work, range(count)))
    elapsed = time.monotonic() - began
    expect(method == "PUT" or all(connection.body == content for connection in connections), "an object has other bytes")
    return elapsed


def put_and_get(address: str, objects: int, content: bytes, connections: int) -> Figures:
    """The seconds of both, with new keys. The objects are read in a random order, and from the disk."""
    directory = os.urandom(4).hex()
    paths = [f"/objects/{directory}/{number % 10}/{number}" for number in range(objects)]
    figures = {"put": transfer(address, "PUT", paths, content, connections)}
    drop_page_cache(keep_inodes=True)
    figures["get"] = transfer(address, "GET", random.sample(paths, objects), content, connections)
    if address == GATEWAY and objects == 1:
        drop_page_cache(keep_inodes=True)
        began = time.monotonic()
        subprocess.run([os.environ["TORCHFS"], "cat", f"/s3{paths[0]}"], stdout=subprocess.DEVNULL, check=True)
        figures["cat"] = time.monotonic() - began
    return figures


def list_keys(address: str, bucket: str = "/listed", count: int = LISTED_KEYS) -> Figures:
    connection, token, keys, began = Connection(address), "", 0, time.monotonic()
    while True:
        connection.send(connection.head("GET", bucket, query=f"{token}list-type=2"))
        keys += connection.body.count(b"<Key>")
        if not (found := re.search(rb"<NextContinuationToken>([^<]+)<", connection.body)):
            break
        token = f"continuation-token={quote(bytes(found[1]), safe='')}&"
    expect(keys == count, f"{address} lists {keys} keys")
    return {"list": time.monotonic() - began}


def fill_listed_buckets() -> None:
    """MinIO takes minutes for so many puts. So it gets one, whose files on each drive are linked under all other keys."""
    keys = [f"{number % LISTED_DIRECTORIES:03}/{number:06}" for number in range(LISTED_KEYS)]
    for key in keys:
        (MEMORY / "listed" / key).parent.mkdir(parents=True, exist_ok=True)
        (MEMORY / "listed" / key).write_bytes(b"x")
    torchfs_seconds("put", "-r", MEMORY / "listed", "/s3")
    transfer(ADDRESS, "PUT", [f"/listed/{keys[0]}"], b"x", 1)
    for bucket in Path(os.environ["HOME"]).glob("drive*/listed"):
        record = (bucket / keys[0] / "xl.meta").read_bytes()
        for number, key in enumerate(keys[1:]):
            os.makedirs(f"{bucket}/{key}")
            # A file system limits the links of a file.
            if number % 10_000:
                os.link(f"{bucket}/{keys[1 + number - number % 10_000]}/xl.meta", f"{bucket}/{key}/xl.meta")
            else:
                (bucket / key / "xl.meta").write_bytes(record)
    os.sync()


def start_gateway() -> int:
    """Returns its process id."""
    start_cluster()
    torchfs_seconds("mkdir", "/s3")
    keys = Path(tempfile.mkdtemp()) / "keys"
    keys.write_text(f"{KEY} {KEY}\n")
    command = [os.environ["TORCHFS"], "--quiet", "s3", "/s3", "--keys", str(keys), "--listen", GATEWAY]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    expect(process.stdout and process.stdout.readline(), "the gateway has ended")
    return process.pid


def cost_of_large_gets(pid: int) -> str:
    """Counts what the gateway needs for a GB of GETs, after a first one."""
    content = os.urandom(LARGE_BYTES)
    paths = ["/objects/counted"] * 4
    transfer(GATEWAY, "PUT", paths[:1], content, 1)
    transfer(GATEWAY, "GET", paths, content, 1)
    cpu_before = cpu_seconds(pid)
    pages_before = new_page_bytes(pid)
    transfer(GATEWAY, "GET", paths, content, 1)

    total_bytes = len(paths) * LARGE_BYTES
    cpu = (cpu_seconds(pid) - cpu_before) * GB / total_bytes
    pages = (new_page_bytes(pid) - pages_before) / total_bytes
    return f"After the first GB, it costs the gateway {cpu:.2f} s/GB of CPU time and {pages:.2f} bytes of new pages per byte."


def print_rates(title: str, amount: float, ours: list[Figures], theirs: list[Figures], name: str) -> None:
    rates = ([amount / seconds for seconds in column(runs, name)] for runs in (ours, theirs))
    print_row(title, *map(with_spread, rates), with_spread(ratios(theirs, ours, name)))


def main() -> None:
    flags = parse_flags()
    if not any(word.startswith("--runs") for word in sys.argv):
        flags.runs = min(flags.runs, ROUNDS)

    def compare(case: str, work: Callable[[str], Figures]) -> tuple[list[Figures], list[Figures]]:
        results = alternate(flags, case, {name: partial(work, address) for name, address in SERVERS.items()})
        return results["TorchFS"], results["MinIO"]

    gateway_pid = start_gateway()
    start_minio()
    for address, bucket in ((GATEWAY, "/objects"), (ADDRESS, "/objects"), (ADDRESS, "/listed")):
        transfer(address, "PUT", [bucket], b"", 1)
    keep_cores_awake()
    print(f"Runs: {flags.runs}.\n")
    print_head("work", "TorchFS", "MinIO", "ratio")
    for connections, objects in () if flags.only_large else ((CONNECTIONS, SMALL_OBJECTS), (1, SMALL_OBJECTS // 8)):
        case = f"of 12 KB, {connections} at a time"
        runs = compare(case, partial(put_and_get, objects=objects, content=os.urandom(SMALL_BYTES), connections=connections))
        for name in ("put", "get"):
            print_rates(f"{name.upper()} {case}, objects/s", objects, *runs, name)
    case = f"of {LARGE_BYTES // MB} MB"
    large = compare(case, partial(put_and_get, objects=1, content=os.urandom(LARGE_BYTES), connections=1))
    for name in ("put", "get"):
        print_rates(f"{name.upper()} {case}, MB/s", LARGE_BYTES / MB, *large, name)
    if not flags.only_large:
        # Each of these keys has an MD5, which a listing must read.
        for address in SERVERS.values():
            transfer(address, "PUT", ["/put"], b"", 1)
            transfer(address, "PUT", [f"/put/{number % 10}/{number}" for number in range(PUT_KEYS)], b"x", CONNECTIONS)
        runs = compare("listing of puts", partial(list_keys, bucket="/put", count=PUT_KEYS))
        print_rates(f"listing of {PUT_KEYS:,} keys from puts, keys/s", PUT_KEYS, *runs, "list")
        fill_listed_buckets()
        print_rates(f"listing of {LISTED_KEYS:,} keys, keys/s", LISTED_KEYS, *compare("listing", list_keys), "list")
    print(f"\nThe large GET has {with_spread([run['cat'] / run['get'] for run in large[0]])} times the speed of `torchfs cat`.")
    print(cost_of_large_gets(gateway_pid))


if __name__ == "__main__":
    main()
