"""json_fields.py PROGRAM [LIST...]: the JSON fields of all commands and control files, with their types.

Without lists, it prints them, a line for each source. With lists, it fails if one of their fields is missing or has another
type. It needs /dev/fuse.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from processes import DEADLINE_SECONDS, Cluster, json_values, wait_until

TYPES = {bool: "bool", int: "integer", float: "float", str: "string", list: "array", dict: "object"}

# Programs branch on the values of these fields, so the value stands for the type.
WORDS = {"type", "verdict", "end", "action", "kind", "condition", "fault"}


def fields(value: Any, path: str = "") -> Iterator[str]:
    """Each path, and each path with its type. A null has no type."""
    yield path or "."
    if value is not None:
        is_word = path.rpartition(".")[2] in WORDS or path == ".state"
        yield f"{path or '.'}:{value.replace(' ', '_') if is_word else TYPES[type(value)]}"
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields(inner, f"{path}.{name}")
    # Whether there are warnings depends on the machine.
    elif isinstance(value, list) and path != ".warnings":
        for inner in value:
            yield from fields(inner, f"{path}[]")


class Observer:
    """Prints fields, or compares them with a list."""

    def __init__(self, cluster: Cluster, lists: tuple[str, ...]) -> None:
        self.cluster, self.is_recording = cluster, not lists
        self.expected: dict[str, set[str]] = {}
        for source, names in (line.split(": ") for path in lists for line in Path(path).read_text().splitlines()):
            self.expected.setdefault(source, set()).update(names.split())

    def observe(self, source: str, read: Callable[[], list[Any]]) -> None:
        """Repeats `read` while fields are missing, because the cluster reports some things a moment later."""
        found = {field for value in read() for field in fields(value)}
        if self.is_recording:
            if not found:
                raise SystemExit(f"{source} gives no JSON")
            typed = {field.partition(":")[0] for field in found if ":" in field}
            print(f"{source}:", *sorted(found - typed))
            return
        expected, deadline = self.expected.pop(source), time.monotonic() + DEADLINE_SECONDS / 2
        while missing := expected - found:
            if time.monotonic() > deadline:
                raise SystemExit(f"{source} lacks {' '.join(sorted(missing))}")
            time.sleep(0.2)
            found |= {field for value in read() for field in fields(value)}

    def command(self, words: str, *args: object, when: str = "") -> None:
        self.observe(f"{words} {when}".strip(), lambda: self.cluster.json(*words.split(), *args))

    def file(self, name: str) -> None:
        self.observe(name, lambda: json_values((self.cluster.mountpoint / name).read_text()))

    def request(self, action: str, path: str | None) -> None:
        def last_answer() -> list[Any]:
            with open(self.cluster.mountpoint / ".torchfs/control", "r+b", buffering=0) as control:
                control.write(json.dumps({"do": action} if path is None else {"do": action, "path": path}).encode() + b"\n")
                return json_values(control.read().decode())[-1:]

        self.observe(f".torchfs/control {action} {path or ''}".strip(), last_answer)


def observe_files(cluster: Cluster, observer: Observer) -> None:
    source = cluster.directory / "source"
    (source / "below").mkdir(parents=True)
    for name in ["a", "b", os.fsdecode(b"not UTF-8 \xff")]:
        # Large enough to have a shard on each node.
        (source / name).write_text("content " * 50_000)
    (source / "link").symlink_to("a")
    observer.command("sync --dry-run", source, "//data")
    observer.command("sync", source, "//data")
    cluster.run("put", source / "a", "/deleted")
    cluster.run("rm", "/deleted")
    cluster.run("mkdir", "/cold")
    cluster.run("put", source / "a", "/cold/file")
    observer.command("cp", "/cold/file", "/copied")
    observer.command("versions", "/deleted")
    observer.command("ls", "/data")
    observer.command("stat", "/data", "/data/a", "/data/link")
    observer.command("du", "/data")
    cluster.run("quota", "set", "/", "--bytes", "1T", "--files", "1000000")
    observer.command("quota ls")
    observer.command("df")
    cluster.run("token", "create", "client")
    for words in ["token ls", "node ls", "meta ls", "connect --list", "fsck", "sim --files 20"]:
        observer.command(words)
    observer.command("node check", "1")
    cluster.run("meta", "backup", cluster.directory / "backup")
    cluster.run("repair", "--rate", "50M")


def observe_snapshots(cluster: Cluster, observer: Observer) -> None:
    # A repeated command needs another label.
    labels = (f"v{number}" for number in itertools.count(1))
    observer.observe("snapshot", lambda: cluster.json("snapshot", "/data", next(labels)))
    observer.command("snapshot digest", "/data@v1")
    observer.command("snapshot ls")
    for words in ["snapshot index", "snapshot protect", "snapshot unprotect"]:
        observer.command(words, "/data@v1")
    indexed = ["--index", "--protect", "--message", "a text"]
    observer.observe("snapshot create", lambda: cluster.json("snapshot", "create", "/data", next(labels), *indexed))
    observe_export(cluster, observer)
    observer.command("snapshot diff", "/data@v1", "/cold")
    for words in ["snapshot restore --dry-run", "snapshot restore"]:
        observer.command(words, "/data@v1", "--to", "/clone")
    observer.command("stat", "/data@v1", when="of a snapshot")
    observer.command("snapshot rm", "/data@v1")
    cluster.run("token", "create", "client", "--name", "team", "--write", "/clone", "--read", "/data")
    observer.command("token ls", when="with a name and a scope")


def observe_export(cluster: Cluster, observer: Observer) -> None:
    cluster.run("mkdir", "-p", "/buckets/vault")
    with cluster.gateway("/buckets") as wrapper:
        observer.observe("sync to an export", lambda: cluster.json("sync", "//data@v1", "s3://vault/v1", wrapper=wrapper))
        observer.observe("sync from an export", lambda: cluster.json("sync", "s3://vault/v1", "//received@v1", wrapper=wrapper))


def observe_read_table(cluster: Cluster, observer: Observer) -> None:
    """The Python package of one release may run the program of a later one."""

    def observe(operation: str, when: str = "", **request: object) -> Any:
        response = json.loads(cluster.run("read-table", stdin=json.dumps({operation: request}, default=str)))
        observer.observe(f"read-table {operation} {when}".strip(), lambda: [response])
        return response

    part = cluster.directory / "part"
    table = cluster.directory / "table"
    observe("write", output=part, notes="{}", files=[["data/a", 100, [[0, 8]]]], samples=[[[0, 10, 5]]])
    observe("join", input=part, part_bytes=[part.stat().st_size], output=table)
    header = observe("describe", path=table, in_cluster=False)
    observe("lookup", path=table, in_cluster=False, identity=header["identity"], indices=[0])
    observe("describe", when="of another file", path="/data/a", in_cluster=True)


def observe_sources(cluster: Cluster, observer: Observer) -> None:
    archive = shutil.make_archive(str(cluster.directory / "archive"), "tar", cluster.directory / "source")
    cluster.run("put", archive, "/archive.tar")
    observer.command("unpack", "/archive.tar", "/unpacked")
    observer.command("import --lazy", cluster.start_origin(f"{cluster.host}:7300"), "/lazy")
    observer.command("stat", "/lazy/object", when="of a lazy file")
    observer.command("import --fill", "/lazy")


def observe_agent(cluster: Cluster, observer: Observer) -> None:
    try:
        observer.command("agent start", "--cache-dir", cluster.directory / "agent-cache")
        # The command asks each agent that it sees, which disturbs other tests. Only root may hide their processes.
        alone = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
        may_hide = subprocess.run([*alone, "true"], capture_output=True).returncode == 0
        observer.observe("agent status", lambda: cluster.json("agent", "status", wrapper=alone if may_hide else []))
    finally:
        cluster.run("agent", "stop")


def observe_group(cluster: Cluster, observer: Observer) -> None:
    group = ["env", "TORCHFS_CACHE_GROUP=job", f"TORCHFS_CACHE_DIR={cluster.directory / 'group-cache'}"]
    try:
        observer.observe("warm of a cache group", lambda: cluster.json("warm", "torchfs:///data", wrapper=group))
        observer.observe("stats of a cache group", lambda: cluster.json("stats", "torchfs://", wrapper=group))
        observer.command("status", when="of a cache group")
    finally:
        cluster.run("agent", "stop", wrapper=group)
    observer.command("sim --files 20 --machines 2")


def status_with_holder(cluster: Cluster, *flags: str) -> list[Any]:
    """A mount returns its delegation some seconds after its last change, so this makes one."""
    tempfile.mkdtemp(dir=cluster.mountpoint / "queued")
    subprocess.run(["sync", cluster.mountpoint / "queued"], check=True)
    return cluster.json("status", *flags)


def observe_mount(cluster: Cluster, observer: Observer) -> None:
    point, trace = cluster.mountpoint, cluster.directory / "trace"
    (point / ".torchfs/schedule").write_text('{"epoch": 0}\ndata/a\ndata/b\ndata/a\ndata/missing\n')
    observer.file(".torchfs/schedule")

    def read_files() -> int:
        return sum(len(path.read_bytes()) for path in (point / "data").iterdir() if path.is_file())

    def is_recorded() -> bool:
        return read_files() > 0 and any(summary["files_opened"] >= 3 for summary in cluster.json("trace", "summary", trace))

    cluster.spawn("trace", "trace", "record", point, trace)
    wait_until("opens are recorded", is_recorded)
    cluster.processes["trace"].send_signal(signal.SIGINT)
    cluster.processes.pop("trace").wait(DEADLINE_SECONDS)
    observer.command("trace summary", trace)
    observer.command("trace replay --speed max", trace, point)

    (point / "written").write_text("content")
    cluster.run("mkdir", "/queued")
    cluster.run("policy", "set", "/queued", "--write-back")
    (point / "queued/file").write_text("content")
    subprocess.run(["sync", point / "queued"], check=True)
    observer.file(".torchfs/stats")
    for words in ["stats", "stats --epochs"]:
        observer.command(words, point)
    for words in ["warm", "warm --check", "pin", "pin --list"]:
        observer.command(words, point / "data")
    for action, path in [("warm", "data"), ("check", "data"), ("pin", "data/a"), ("pins", None), ("warm", "missing")]:
        observer.request(action, path)
    observer.request("unpin", "data/a")
    observer.observe("status", lambda: status_with_holder(cluster))


def observe_failures(cluster: Cluster, observer: Observer) -> None:
    cluster.kill("store-0")
    wait_until("a storage node is down", lambda: cluster.stores_in("down") == 1)
    observer.observe("status --files with a node down", lambda: status_with_holder(cluster, "--files"))
    for words in ["fsck", "node ls"]:
        observer.command(words, when="with a node down")

    cluster.kill("store-1", "store-2")
    cluster.processes["reader"] = subprocess.Popen(["cat", cluster.mountpoint / "cold/file"], stdout=subprocess.DEVNULL)
    wait_until("the mount waits", lambda: cluster.json("stats", cluster.mountpoint)[0]["waits"])
    observer.command("stats", cluster.mountpoint, when="in an outage")
    cluster.kill("mount", "reader")

    # A new mount replaces the dead one.
    cluster.mount("-o", "soft,timeo=1")
    try:
        (cluster.mountpoint / "unsaved").write_text("content")
    except OSError:
        observer.command("recover list", "--cache-dir", cluster.cache)


def main(program: str, *lists: str) -> None:
    with tempfile.TemporaryDirectory() as directory, Cluster(program, Path(directory), metas=1, stores=3) as cluster:
        observer = Observer(cluster, lists)
        cluster.start()
        observe_files(cluster, observer)
        observe_snapshots(cluster, observer)
        observe_read_table(cluster, observer)
        observe_sources(cluster, observer)
        observe_agent(cluster, observer)
        observe_group(cluster, observer)
        cluster.mount()
        observe_mount(cluster, observer)
        observe_failures(cluster, observer)
        if observer.expected:
            raise SystemExit(f"not observed: {', '.join(observer.expected)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
