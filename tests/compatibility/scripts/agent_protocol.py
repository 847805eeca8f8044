"""agent_protocol.py PROGRAM [LIST]: requests to an agent, with the payloads, fields and types of their answers.

Without LIST, it prints them, a JSON object a line. With LIST, it sends the requests of that list, and fails if an answer has
another payload or lacks a field. It uses no code of the Python package, which changes together with the agent.
"""

from __future__ import annotations

import io
import json
import socket
import struct
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from json_fields import fields
from processes import DEADLINE_SECONDS, Cluster

Header = dict[str, Any]

# Stands for the handle of the latest `open` or `create`.
HANDLE = "HANDLE"

# Stands for the digest of the latest `list_files`, or the dataset of the latest `open_dataset`.
DIGEST = "DIGEST"

# Stands for the inode of the latest `open_frozen` or `stage_directory`.
BOUND = "BOUND"

# Stands for the path of the latest `stage_directory`.
STAGED = "STAGED"

# The values of these fields are the same in each run.
CONSTANTS = {"errno", "index", "mode", "more", "protocol", "queued", "size", "target"}

# The answers to these depend on work in the background, and sending them again does no harm.
REPEATABLE = {"orders", "put", "stats"}

ALL_FILES = {"of": "files", "suffixes": None}
FROZEN_ROWS: Header = {"bound": BOUND, "select": ALL_FILES}
STAGED_DIRECTORY: Header = {"from": STAGED, "to": "/text", "inode": BOUND}
ALL_LINES = {"of": "lines", "suffixes": None}

REQUESTS: list[tuple[Header, bytes]] = [
    ({"op": "hello", "protocol": 1, "umask": 0o027, "id": "job"}, b""),
    ({"op": "stats"}, b""),
    ({"op": "unknown"}, b""),
    ({"op": "mkdir", "path": "/data/below", "parents": True, "mode": 0o777}, b""),
    ({"op": "mkdir", "path": "/data"}, b""),
    ({"op": "put", "files": [["/data/a", 5], ["/data/below/\udcff", 3]], "exclusive": False, "mode": 0o666}, b"firsttwo"),
    ({"op": "put", "files": [["/data/a", 1]], "exclusive": True}, b"x"),
    ({"op": "stat", "path": "/data/a"}, b""),
    ({"op": "stat", "path": "/missing"}, b""),
    ({"op": "stat", "path": "/source/link", "no_follow": True}, b""),
    ({"op": "list", "path": "/data", "depth": 1}, b""),
    ({"op": "list", "path": "/data", "depth": None}, b""),
    ({"op": "read", "count": 3, "ranges": False}, b"/data/a\0/missing\0/data/below/\xff"),
    ({"op": "read", "count": 2, "ranges": True, "directory": "/data"}, struct.pack("<4q", 1, -2, 3, -1) + b"a"),
    ({"op": "open", "path": "/data/a", "inode": 1, "version": 1}, b""),
    ({"op": "open", "path": "/data/a"}, b""),
    ({"op": "read", "count": 1, "ranges": True, "handle": HANDLE}, struct.pack("<2q", 2, 100)),
    ({"op": "close", "handles": [HANDLE]}, b""),
    ({"op": "read", "count": 1, "handle": HANDLE}, b""),
    ({"op": "create", "path": "/new/b", "exclusive": True, "parents": True, "mode": 0o600}, b""),
    ({"op": "write", "handle": HANDLE}, b"written"),
    ({"op": "seal", "handle": HANDLE}, b""),
    ({"op": "commit", "handles": [HANDLE]}, b""),
    ({"op": "create", "path": "/new/b", "append": True}, b""),
    ({"op": "write", "handle": HANDLE}, b" and appended"),
    ({"op": "commit", "handles": [HANDLE]}, b""),
    ({"op": "copy", "from": "/new/b", "to": "/copies/b", "exclusive": True, "parents": True}, b""),
    ({"op": "rename", "from": "/copies/b", "to": "/new/b", "exclusive": True}, b""),
    ({"op": "rename", "from": "/copies/b", "to": "/new/c"}, b""),
    ({"op": "touch", "path": "/new/c", "mtime_ns": 1}, b""),
    ({"op": "read", "count": 1}, b"/new/c"),
    ({"op": "copy_files", "paths": ["/new/c", "/missing"], "targets": ["/new/d", "/new/e"], "parents": True}, b""),
    ({"op": "create_copy", "from": "/new/c", "path": "/new/e", "parents": True}, b""),
    ({"op": "commit", "handles": [HANDLE]}, b""),
    ({"op": "rmdir", "path": "/copies"}, b""),
    ({"op": "remove", "paths": ["/new/c", "/new"]}, b""),
    ({"op": "remove", "paths": ["/new"], "recursive": True}, b""),
    ({"op": "put", "files": [["/write-back/a", 1]]}, b"a"),
    ({"op": "put", "files": [["/write-back/b", 1]]}, b"b"),
    ({"op": "sync"}, b""),
    ({"op": "announce"}, b'{"name": "files", "epoch": 0, "until": "close", "begins": true}\ndata/a\n'),
    (
        {
            "op": "announce_records", "name": "records", "epoch": 0, "files": 1, "count": 1, "rank": 0, "world_size": 1,
            "workers": 2, "batch_size": 4, "begins": True, "until": "exit",
        },
        struct.pack("<QII", 1, 3, 0) + b"/data/a",
    ),
    ({"op": "orders"}, b""),
    ({"op": "announce"}, b'{"name": "records"}\n'),
    ({"op": "control"}, b'{"do": "warm", "path": "data"}\n'),
    ({"op": "read", "count": 1, "versions": True}, struct.pack("<3Q", 1, 1, 5) + b"/data/a"),
    ({"op": "create", "path": "/data/log", "append": True}, b""),
    ({"op": "write", "handle": HANDLE}, b"a line"),
    ({"op": "commit", "handles": [HANDLE], "gather": True}, b""),
    ({"op": "commit", "handles": []}, b""),
    ({"op": "list_files", "path": "/data"}, b""),
    (
        {
            "op": "announce_indices", "name": "indices", "epoch": 0, "path": "/data", "digest": DIGEST, "count": 2,
            "workers": 2, "batch_size": 4, "begins": True, "until": "close",
        },
        struct.pack("<2I", 1, 0),
    ),
    ({"op": "create_snapshot", "path": "/data", "label": "v1", "exist_ok": True}, b""),
    ({"op": "find_snapshots", "paths": ["/data@v1/a", "/data", "/missing"]}, b""),
    ({"op": "snapshot_digest", "path": "/data@v1"}, b""),
    ({"op": "list_snapshots"}, b""),
    ({"op": "diff_snapshot", "path": "/data@v1", "to": "/write-back"}, b""),
    ({"op": "restore_snapshot", "path": "/data@v1", "to": "/write-back"}, b""),
    ({"op": "restore_snapshot", "path": "/data@v1", "to": "/write-back", "force": True}, b""),
    ({"op": "remove_snapshot", "path": "/data@v1"}, b""),
    ({"op": "create_snapshot", "path": "/data", "label": "v2", "message": "a text", "protect": True, "index": True}, b""),
    ({"op": "remove_snapshot", "path": "/data@v2"}, b""),
    *(({"op": f"{verb}_snapshot", "path": "/data@v2"}, b"") for verb in ["unprotect", "protect", "index"]),
    ({"op": "open_frozen", "path": "/data@v2", "select": ALL_FILES}, b""),
    ({"op": "index_rows", **FROZEN_ROWS, "path": "/data@v2", "count": 1}, struct.pack("<I", 0)),
    ({"op": "announce_indices", **FROZEN_ROWS, "name": "rows", "epoch": 0, "path": "/data@v2", "count": 1}, struct.pack("<I", 0)),
    ({"op": "read", **FROZEN_ROWS, "directory": "/data@v2", "count": 1}, struct.pack("<I", 0)),
    ({"op": "list", "path": "/data", "depth": None, "skip_snapshots": True}, b""),
    ({"op": "list_directories", "paths": ["/source"]}, b""),
    ({"op": "settings", "paths": ["/write-back", "/data"]}, b""),
    ({"op": "check_room", "path": "/data/large", "size": 1 << 20}, b""),
    ({"op": "copy", "from": "/data/a", "to": "/data/copy", "mode": 0o600}, b""),
    ({"op": "rename", "from": "/data/copy", "to": "/data/log", "exchange": True}, b""),
    ({"op": "sync", "path": "/write-back"}, b""),
    ({"op": "stage_directory", "to": "/text"}, b""),
    ({"op": "abort_directory", **STAGED_DIRECTORY}, b""),
    ({"op": "stage_directory", "to": "/text"}, b""),
    ({"op": "mkdir_staged", **STAGED_DIRECTORY, "directory": "below", "mode": 0o750}, b""),
    ({"op": "put", "files": [[f"{STAGED}/below/a.jsonl", 7]]}, b"{}\n[1]\n"),
    ({"op": "publish_directory", **STAGED_DIRECTORY, "exclusive": True}, b""),
    ({"op": "create_snapshot", "path": "/text", "label": "v1", "index": True}, b""),
    ({"op": "open_frozen", "path": "/text@v1", "select": ALL_LINES}, b""),
    ({"op": "index_rows", "bound": BOUND, "select": ALL_LINES, "path": "/text@v1", "count": 0}, b""),
    ({"op": "read", **FROZEN_ROWS, "directory": "/text@v1", "count": 1, "names": True}, struct.pack("<I", 0)),
    ({"op": "open_dataset", "select": ALL_LINES, "count": 2}, b"/text\0/text@v1/*/*.jsonl"),
    ({"op": "dataset_rows", "dataset": DIGEST, "count": 1}, struct.pack("<I", 3)),
    ({"op": "dataset_rows", "dataset": DIGEST, "count": 1, "names": True}, struct.pack("<I", 3)),
    ({"op": "announce_indices", "name": "mix", "epoch": 0, "count": 1, "sources": [{"dataset": DIGEST, "count": 4}]}, bytes(4)),
    ({"op": "read", "dataset": DIGEST, "count": 2, "fields": True}, struct.pack("<2I", 0, 3)),
    ({"op": "read", "dataset": DIGEST, "count": 1}, struct.pack("<I", 4)),
    ({"op": "read", "dataset": "unknown", "count": 1}, struct.pack("<I", 0)),
    ({"op": "open_dataset", "select": {"of": "samples", "suffixes": None}, "count": 1}, b"/shard.tar"),
    ({"op": "read", "dataset": DIGEST, "count": 1, "fields": True}, struct.pack("<I", 0)),
    (
        {
            "op": "announce_indices", "name": "files and ranges", "epoch": 0, "count": 2, "begins": True,
            "sources": [{**FROZEN_ROWS, "path": "/text@v1", "count": 1}, {"files": 1, "count": 1}],
        },
        struct.pack("<2IQII", 1, 0, 1, 3, 0) + b"/data/a",
    ),
    ({"op": "announce"}, b'{"name": "slices", "epoch": 0, "begins": true, "ranges": true}\n["data/a", 1, 3]\n'),
    ({"op": "announce"}, b'{"name": "slices", "epoch": 0, "loop_time": {"batches": 1, "waited_us": 2, "total_us": 3}}\n'),
    ({"op": "open", "path": "/data/a"}, b""),
    ({"op": "read", "count": 1, "ranges": True, "handle": HANDLE, "streams": 3}, struct.pack("<2q", 1, 3)),
    ({"op": "open_dataset", "select": ALL_LINES, "count": 1, "dropped": [DIGEST]}, b"/text"),
    ({"op": "unpublish", "path": "/text"}, b""),
    ({"op": "stop"}, b""),
]


class AgentClient:
    """One connection. Payloads are Latin-1 text, as in the list."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection, self.stream = connection, connection.makefile("rb")
        self.handle, self.digest, self.bound = 0, "", 0
        self.staged = ""

    def exchange(self, request: Header, payload: str) -> tuple[set[str], str]:
        """The fields and the payload of an answer. Of several answers, the last one counts, with the entries of all."""
        text = json.dumps(request).replace(f'"{HANDLE}"', str(self.handle)).replace(DIGEST, self.digest)
        header = text.replace(f'"{BOUND}"', str(self.bound)).replace(STAGED, self.staged).encode()
        self.connection.sendall(struct.pack("<II", len(header), len(payload)) + header + payload.encode("latin-1"))
        entries = set()
        while True:
            content, answer = self.receive("<Q"), json.loads(self.receive("<I"))
            if request["op"] in ("list", "list_directories"):
                entries |= {f".{kind}[]={entry_text(entry)}" for kind in ("entries", "links") for entry in answer.pop(kind, ())}
            if not answer.get("more"):
                self.handle, self.digest = answer.get("handle", self.handle), answer.get("digest", self.digest)
                self.digest = answer.get("dataset", self.digest)
                self.bound = answer.get("inode", self.bound)
                self.staged = answer.get("from", self.staged)
                return {*entries, *fields(answer), *constants(answer)}, content.decode("latin-1")

    def receive(self, length_layout: str) -> bytes:
        (length,) = struct.unpack(length_layout, self.stream.read(struct.calcsize(length_layout)))
        return self.stream.read(length)


def constants(value: Any, path: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from constants(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from constants(inner, f"{path}[]")
    elif path.rpartition(".")[2] in CONSTANTS:
        yield f"{path}={value}"


def entry_text(entry: list[Any]) -> str:
    path, kind, size, mtime_ns, mode, uid, gid, inode, version = entry[:9]
    return ",".join(map(str, [path, kind, size, mode, *(type(each).__name__ for each in (mtime_ns, uid, gid, inode, version))]))


def record(client: AgentClient) -> None:
    for request, payload in ((request, payload.decode("latin-1")) for request, payload in REQUESTS):
        found, content = client.exchange(request, payload)
        typed = {field.partition(":")[0] for field in found if ":" in field}
        print(json.dumps({"request": request, "payload": payload, "answer": sorted(found - typed), "answer_payload": content}))


def check(client: AgentClient, listed: str) -> None:
    for line in map(json.loads, Path(listed).read_text().splitlines()):
        request, deadline = line["request"], time.monotonic() + DEADLINE_SECONDS / 2
        while True:
            found, content = client.exchange(request, line["payload"])
            missing = set(line["answer"]) - found
            if not missing:
                break
            if request["op"] not in REPEATABLE or time.monotonic() > deadline:
                raise SystemExit(f"the answer to {request} lacks {sorted(missing)}, and has {sorted(found)}")
            time.sleep(0.2)
        # An answer may get new fields, but no new errors.
        if failures := {".error:object", ".errors[]:object"} & found - set(line["answer"]):
            raise SystemExit(f"the answer to {request} has {sorted(failures)}: {sorted(found)}")
        if content != line["answer_payload"]:
            raise SystemExit(f"the answer to {request} has the payload {content!r} instead of {line['answer_payload']!r}")


def write_shard(path: Path) -> None:
    """An archive with one sample of WebDataset."""
    with tarfile.open(path, "w") as archive:
        member = tarfile.TarInfo("key.txt")
        member.size = 4
        archive.addfile(member, io.BytesIO(b"text"))


def main(program: str, listed: str | None = None) -> None:
    # The path of a socket has at most 107 bytes.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, Cluster(program, Path(directory), metas=1, stores=3) as cluster:
        cluster.env["TORCHFS_CACHE_DIR"] = str(cluster.cache)
        cluster.start()
        source = cluster.directory / "source"
        source.mkdir()
        (source / "link").symlink_to("target")
        cluster.run("put", "-r", source, "/")
        write_shard(cluster.directory / "shard.tar")
        cluster.run("put", cluster.directory / "shard.tar", "/")
        cluster.run("mkdir", "/write-back")
        cluster.run("policy", "set", "/write-back", "--write-back")
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(DEADLINE_SECONDS)
                connection.connect(json.loads(cluster.run("agent", "start", "--json"))["socket"])
                if listed:
                    check(AgentClient(connection), listed)
                else:
                    record(AgentClient(connection))
        finally:
            cluster.run("agent", "stop", check=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
