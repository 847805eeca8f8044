"""make_fixture.py PROGRAM STEM: lets a release write a cluster and a cache into STEM.tar.gz, and lists the files in STEM.txt.

It needs root, /dev/fuse, and the release's examples/epoch beside PROGRAM. tests/tests/cluster/upgrade.rs opens the result.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import stat
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

from agent_protocol import AgentClient
from processes import DEADLINE_SECONDS, S3_KEY_ID, S3_SECRET, Cluster, wait_until

KINDS = {stat.S_IFREG: "File", stat.S_IFDIR: "Directory", stat.S_IFLNK: "Symlink", stat.S_IFIFO: "Fifo"}


def content(label: str, length: int) -> bytes:
    """Bytes that compress well, and differ in each block of 64 KiB."""
    blocks = (f"{label} {block:04} ".encode().ljust(32, b".") * 2048 for block in range(length // 65536 + 1))
    return b"".join(blocks)[:length]


def crc32c(data: bytes) -> int:
    table = list(range(256))
    for _ in range(8):
        table = [entry >> 1 ^ (0x82F63B78 if entry & 1 else 0) for entry in table]
    crc = 0xFFFFFFFF
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def listing(root: Path) -> str:
    """What `list_tree` in upgrade.rs returns for the same files."""
    lines, directories = [], [root]
    while directories:
        for path in sorted(directories.pop().iterdir()):
            found = path.lstat()
            kind, (seconds, nanos) = KINDS[stat.S_IFMT(found.st_mode)], divmod(found.st_mtime_ns, 10**9)
            line = f"/{path.relative_to(root)}: {kind} {stat.S_IMODE(found.st_mode):o} {found.st_nlink}"
            line += f" {found.st_uid}:{found.st_gid} {found.st_size} {seconds}.{nanos:09}"
            if kind == "File":
                line += f" {crc32c(path.read_bytes()):08x}"
            elif kind == "Symlink":
                line += f" {os.readlink(path)}"
            elif kind == "Directory":
                directories.append(path)
            if "user.label" in os.listxattr(path, follow_symlinks=False):
                line += f" user.label={os.getxattr(path, 'user.label').decode()}"
            lines.append(line + "\n")
    return "".join(lines)


def write_files(cluster: Cluster) -> None:
    # `put` packs small files into shared stripes.
    images = cluster.directory / "images"
    for number in range(12):
        path = images / "ab"[number % 2] / f"{number:02}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content(path.name, 200 + 333 * number))
    cluster.run("mkdir", "/data", "/scratch", "/wide", "/wide/below")
    cluster.run("put", "-r", images, "/data/images")
    shutil.rmtree(images)
    cluster.run("policy", "set", "/wide", "--ec", "2+2")

    data, root = cluster.mountpoint / "data", cluster.mountpoint
    (data / "large.bin").write_bytes(content("large", 10_240_000))
    (data / "empty").touch()
    (data / "with space and é").write_text("an odd name")
    os.link(data / "large.bin", data / "hard")
    os.symlink("images/a/00.bin", data / "link")
    os.mkfifo(data / "fifo")
    os.setxattr(data / "images/b/01.bin", "user.label", b"cat")
    os.setxattr(data / "images", "user.label", b"pets")
    os.chown(data / "images/a/02.bin", 1000, 100)
    os.chmod(data / "images/a/02.bin", 0o4750)
    os.utime(data / "images/a/04.bin", (981173106, 981173106))
    os.rename(data / "images/b/03.bin", root / "scratch/moved")
    with open(root / "scratch/sparse", "wb") as sparse:
        sparse.seek(300_000)
        sparse.write(b"!")
    for line in ["one\n", "two\n"]:
        with open(root / "scratch/log", "a") as log:
            log.write(line)
    (root / "wide/below/file").write_bytes(content("wide", 200_000))


def write_earlier_versions(cluster: Cluster) -> None:
    """/kept/below has files that can be restored. The deleted directory /kept/lost has one that cannot."""
    cluster.run("mkdir", "/kept", "/kept/below", "/kept/lost", "/kept/lost/below")
    cluster.run("policy", "set", "/kept", "--keep-deleted", "3650d")
    root = cluster.mountpoint
    (root / "kept/below/replaced").write_text("the first version")
    (root / "kept/below/replaced").write_text("the second version")
    (root / "kept/below/deleted").write_text("a deleted file")
    (root / "kept/below/deleted").unlink()

    cluster.run("policy", "set", "/kept/lost/below", "--keep-deleted", "0")
    (root / "kept/lost/restored").write_text("restored")
    (root / "kept/lost/below/lost").write_text("lost")
    cluster.run("rm", "-r", "/kept/lost")


def write_shared_and_queued_files(cluster: Cluster) -> None:
    members = cluster.directory / "members"
    members.mkdir()
    for number in range(3):
        (members / f"{number}.bin").write_bytes(content("member", 700 * number))
    archive = shutil.make_archive(str(members), "tar", members)
    cluster.run("put", archive, "/data/archive.tar")
    cluster.run("unpack", "/data/archive.tar", "/data/unpacked")
    shutil.rmtree(members)
    os.unlink(archive)

    cluster.run("mkdir", "/queued")
    cluster.run("policy", "set", "/queued", "--write-back")
    for number in range(3):
        (cluster.mountpoint / f"queued/{number}").write_bytes(content("queued", 100 + number))
    subprocess.run(["sync", cluster.mountpoint / "queued"], check=True)


def write_team_files(cluster: Cluster) -> None:
    """A quota, a snapshot that its source has left behind, and a token with a scope."""
    team = cluster.mountpoint / "team"
    team.mkdir()
    cluster.run("quota", "set", "/team", "--bytes", "1M", "--files", "10")
    for name in ["kept", "changed", "removed"]:
        (team / name).write_bytes(content(name, 3000))
    cluster.run("snapshot", "/team", "v1")
    (team / "changed").write_text("after the snapshot")
    (team / "removed").unlink()
    cluster.run("token", "create", "client", "--name", "team", "--write", "/team", "--read", "/data", "--days", "3650")


def fill_group_cache(cluster: Cluster) -> None:
    group = ["env", "TORCHFS_CACHE_GROUP=job", f"TORCHFS_CACHE_DIR={cluster.directory / 'group-cache'}"]
    cluster.run("warm", "torchfs:///wide", wrapper=group)
    cluster.run("agent", "stop", wrapper=group)


def write_indexed_snapshot(cluster: Cluster) -> None:
    (cluster.mountpoint / "indexed").mkdir()
    for number in range(3):
        (cluster.mountpoint / f"indexed/{number}").write_bytes(content(f"indexed {number}", 5000))
    cluster.run("quota", "set", "/indexed", "--snapshot-bytes", "2M")
    cluster.run("snapshot", "/indexed", "v1", "--index", "--protect", "--message", "with an index")


def fill_segment_cache(cluster: Cluster) -> None:
    """An agent stores the small files of an order of indices in one segment."""
    started = json.loads(cluster.run("agent", "start", "--json", "--cache-dir", cluster.directory / "agents"))
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(DEADLINE_SECONDS)
        connection.connect(started["socket"])
        agent = AgentClient(connection)
        agent.exchange({"op": "hello", "protocol": 1}, "")
        agent.exchange({"op": "list_files", "path": "/indexed"}, "")
        order = {"op": "announce_indices", "name": "all", "epoch": 0, "path": "/indexed", "digest": agent.digest, "count": 3}
        agent.exchange({**order, "begins": True}, struct.pack("<3I", 0, 1, 2).decode())
        agent.exchange({"op": "read", "count": 3, "directory": "/indexed"}, "\0".join("012"))
        wait_until("the files are cached", lambda: cluster.json("stats", "torchfs://")[0]["cache"]["files"] == 3)
    cluster.run("agent", "stop")
    # Here, a mount can open it.
    (index,) = cluster.directory.glob("agents/*/index")
    index.parent.rename(cluster.directory / "segment-cache")


def put_object(cluster: Cluster) -> None:
    """An object with headers. The file `etag` has the ETag that its writer got."""
    cluster.run("mkdir", "-p", "/buckets/b")
    curl = ["curl", "-q", "--silent", "--fail", "--noproxy", "*", "--request", "PUT"]
    curl += ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{S3_KEY_ID}:{S3_SECRET}", "--write-out", "%header{etag}"]
    for header in ["x-amz-content-sha256: UNSIGNED-PAYLOAD", "content-type: text/csv", "x-amz-meta-split: train"]:
        curl += ["--header", header]
    curl += ["--data-binary", "a,b", f"http://{cluster.host}:9000/b/below/object"]
    with cluster.gateway("/buckets"):
        etag = subprocess.check_output(curl, timeout=DEADLINE_SECONDS)
    (cluster.directory / "etag").write_bytes(etag)


def write_hashed_files_and_lines(cluster: Cluster) -> None:
    """Small files with hashes in a recoded stripe, an index of their lines, a backup, and a rate of repair."""
    text = cluster.directory / "text"
    text.mkdir()
    for number in range(3):
        (text / f"{number}.jsonl").write_bytes(b"".join(b'"%s"\n' % content(f"{number} {line}", 100_000) for line in range(4)))
    cluster.run("put", "-r", text, "/text")
    shutil.rmtree(text)
    cluster.run("policy", "set", "/text", "--ec", "2+2")
    cluster.run("compact", "--recode", "/text")
    cluster.run("snapshot", "/text", "v1", "--index")
    cluster.run("repair", "--rate", "50M")
    cluster.run("meta", "backup", cluster.directory / "backup")


def write_samples(cluster: Cluster) -> None:
    """The dataset of the example `epoch`, and an indexed snapshot of it."""
    samples = cluster.directory / "samples"
    samples.mkdir()
    for number, length in enumerate([100, 4096, 9000, 300_000, 1_200_000]):
        (samples / str(number)).write_bytes(content(f"sample {number}", length))
    cluster.run("put", "-r", samples, "/samples")
    shutil.rmtree(samples)
    cluster.run("snapshot", "/samples", "v1", "--index")


def recode_samples(cluster: Cluster) -> None:
    """After a backup, this pins the old stripes. It also leaves forwards, and renews the index."""
    cluster.run("policy", "set", "/samples", "--ec", "2+2")
    cluster.run("compact", "--recode", "/samples")


def fill_machine_cache(cluster: Cluster) -> None:
    """Two Rust programs read the samples into their default cache."""
    variables = {"TORCHFS_CACHE_DIR": str(cluster.directory / "machine-cache"), "TORCHFS_CACHE_SIZE": "16MiB"}
    for rank in range(2):
        example = Path(cluster.program).parent / "examples/epoch"
        cluster.processes[f"rank-{rank}"] = subprocess.Popen([example], env=cluster.env | variables, stdout=subprocess.DEVNULL)
    for rank in range(2):
        if cluster.processes[f"rank-{rank}"].wait(DEADLINE_SECONDS) != 0:
            raise SystemExit("the example `epoch` has failed")


def export_snapshot(cluster: Cluster) -> None:
    """`export` has the objects of /exported@v1, and `export.json` its id and digest. /received@v1 is made from them."""
    tree = cluster.mountpoint / "exported"
    (tree / "below/empty").mkdir(parents=True)
    (tree / "below/file").write_bytes(content("exported", 70_000))
    os.setxattr(tree / "below/file", "user.label", b"100%")
    os.chmod(tree / "below/file", 0o640)
    os.link(tree / "below/file", tree / "hard")
    os.symlink("below/file", tree / "link")
    os.mkfifo(tree / "fifo")
    (tree / "empty").touch()
    (tree / "with space, % and é").write_text("an odd name")
    (tree / ".torchfs-manifest-notes").write_text("a hashed key")
    with open(tree / "sparse", "wb") as sparse:
        sparse.seek(1_100_000)
        sparse.write(b"!")
    cluster.run("snapshot", "/exported", "v1", "--index", "--message", "for the vault")

    cluster.run("mkdir", "-p", "/vaults/vault")
    with cluster.gateway("/vaults") as wrapper:
        cluster.run("sync", "//exported@v1", "s3://vault/v1", wrapper=wrapper)
        cluster.run("sync", "s3://vault/v1", "//received@v1", wrapper=wrapper)
    cluster.run("get", "-r", "/vaults/vault/v1", cluster.directory / "export")
    cluster.run("rm", "-r", "/vaults")
    (cluster.directory / "export.json").write_text(cluster.run("snapshot", "digest", "--json", "/exported@v1"))


def origin_addr(stem: str) -> str:
    """upgrade.rs serves the same address. It has the format level in it, so that tests of releases can run together."""
    return f"127.252.0.{Path(stem).name.split('-')[1]}:7300"


def pack(directory: Path, stem: str) -> None:
    # Most of the journals and reserves are zeros, which tar leaves out only as holes.
    for path in [*directory.glob("meta-*/**/*"), *directory.glob("store-*/journal/*")]:
        if path.stat().st_size > 1 << 20:
            subprocess.run(["fallocate", "--dig-holes", path], check=True)
    # Certificates of nodes and users expire after a year. The authority issues new ones at the next start.
    left_out = ["./credentials", "./store-*/credentials.pem", "./*.log", "./mount", "./agent", "./agents"]
    options = [f"--exclude={pattern}" for pattern in left_out]
    subprocess.run(["tar", "--sort=name", *options, "-czSf", f"{stem}.tar.gz", "-C", directory, "."], check=True)


def main(program: str, stem: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        with Cluster(program, directory, metas=3, stores=4) as cluster:
            cluster.start()
            cluster.mount("-o", "soft,timeo=2")
            write_files(cluster)
            write_earlier_versions(cluster)
            write_shared_and_queued_files(cluster)
            write_team_files(cluster)
            fill_group_cache(cluster)
            write_indexed_snapshot(cluster)
            fill_segment_cache(cluster)
            put_object(cluster)
            write_samples(cluster)
            write_hashed_files_and_lines(cluster)
            recode_samples(cluster)
            fill_machine_cache(cluster)
            export_snapshot(cluster)
            cluster.run("pin", cluster.mountpoint / "data/images")
            cluster.run("warm", cluster.mountpoint / "data/large.bin")
            # Listed while it is closed: a mount shows times of open files that it has not stored.
            (cluster.mountpoint / "scratch/unsaved").touch()
            Path(f"{stem}.txt").write_text(listing(cluster.mountpoint))
            # Not in the list, which would have fetched it.
            cluster.run("import", "--lazy", cluster.start_origin(origin_addr(stem)), "/lazy")
            with contextlib.suppress(OSError), open(cluster.mountpoint / "scratch/unsaved", "a") as unsaved:
                cluster.kill(*(f"store-{number}" for number in range(4)))
                unsaved.write("not stored anywhere" * 1000)
            wait_until("the write is kept", lambda: cluster.json("recover", "list", "--cache-dir", cluster.cache) != [[]])
            cluster.unmount()
            # The next token that is created decodes this one, and forgets it if its certificates have expired.
            cluster.run("connect", cluster.run("token", "create", "client", "--read-only").strip())
        pack(directory, stem)


if __name__ == "__main__":
    main(*sys.argv[1:])
