"""Each way to publish with each way to read, while the writer finishes, is refused or is killed.

A reader gets one version, and no tree has unfinished work.
"""

import mmap
import multiprocessing
import os
import re
import signal
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import fsspec
import pytest
from cluster import BINARY
from gateway import gateway
from urls import new_directory

import torchfs
from torchfs._frameworks import mount_saves
from torchfs._url_files import uploads

MIB = 1 << 20
OLD, NEW = b"a" * 2 * MIB, b"b" * 3 * MIB
FIRST_BYTES = 4096


@pytest.fixture(scope="module")
def site(agent, cluster, tmp_path_factory):
    fs, local = fsspec.filesystem("torchfs"), tmp_path_factory.mktemp("new")
    (local / "w").write_bytes(NEW)
    fs.pipe(source := f"{new_directory(fs)}/w", NEW)
    with cluster.mount(tolerated="could not be stored") as point, cluster.mount("-o", "ro") as read_only, gateway(cluster) as s3:
        yield SimpleNamespace(fs=fs, run=cluster.run, point=point, read_only=read_only, s3=s3, local=local, source=source)


# The ways to publish. Each stores NEW at a path, and calls `pause` halfway, or else before it begins.


def halves(pause):
    yield NEW[:MIB]
    pause()
    yield NEW[MIB:]


def by_fsspec(site, path, pause):
    with site.fs.open(path, "wb") as file:
        file.writelines(halves(pause))


def by_stream(site, path, pause):
    with subprocess.Popen([BINARY, "put", "-", path], stdin=subprocess.PIPE) as process:
        process.stdin.writelines(halves(pause))
    assert process.returncode == 0


def by_s3(site, path, pause):
    site.s3("PUT", path, halves(pause), {"content-length": len(NEW)})


def by_multipart(site, path, pause):
    upload = re.search("<UploadId>(.*?)<", site.s3("POST", f"{path}?uploads=").read().decode())[1]
    parts = ""
    for number, part in enumerate(halves(pause), 1):
        etag = site.s3("PUT", f"{path}?partNumber={number}&uploadId={upload}", part).headers["etag"]
        parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    site.s3("POST", f"{path}?uploadId={upload}", f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")


def pause_after(module, name, pause):
    work = getattr(module, name)
    setattr(module, name, lambda *arguments: (work(*arguments), pause()))


def by_upload(site, path, pause):
    pause_after(uploads, "_store", pause)
    torchfs.upload(site.local, f"torchfs://{os.path.dirname(path)}")


def by_lightning(site, path, pause):
    pause_after(mount_saves, "write_durably", pause)
    mount_saves.save_atomically(site.point + path, NEW)


def at_once(publish):
    return lambda site, path, pause: (pause(), publish(site, path))


WRITERS = {
    "fsspec": by_fsspec,
    "fsspec-over-hard-link": by_fsspec,
    "put-stream": by_stream,
    "s3": by_s3,
    "multipart": by_multipart,
    "upload": by_upload,
    "lightning": by_lightning,
    "fsspec-copy": at_once(lambda site, path: site.fs.cp_file(site.source, path)),
    "s3-copy": at_once(lambda site, path: site.s3("PUT", path, headers={"x-amz-copy-source": site.source})),
    "put": at_once(lambda site, path: site.run("put", site.local / "w", path)),
    "cp": at_once(lambda site, path: site.run("cp", site.source, path)),
    "sync": at_once(lambda site, path: site.run("sync", site.local, f"torchfs://{os.path.dirname(path)}")),
}


def start_writer(stack, write, site, path):
    """Returns its process, and a connection that tells of its pause and ends it."""
    context = multiprocessing.get_context("fork")
    near, far = context.Pipe()
    process = context.Process(target=lambda: (os.setpgid(0, 0), write(site, path, lambda: (far.send(None), far.recv()))))
    process.start()
    far.close()
    stack.callback(kill, process)
    return process, near


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.join()


def open_readers(stack, site, path):
    def mapped(path):
        with open(path, "rb") as file:
            return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)

    return {
        "mount": stack.enter_context(open(site.point + path, "rb")),
        "mapping": stack.enter_context(mapped(site.point + path)),
        "read-only mount": stack.enter_context(open(site.read_only + path, "rb")),
        "read-only mapping": stack.enter_context(mapped(site.read_only + path)),
        "fsspec": stack.enter_context(site.fs.open(path, cache_type="none")),
        "s3": stack.enter_context(site.s3("GET", path)),
        "cat": stack.enter_context(subprocess.Popen([BINARY, "cat", path], stdout=subprocess.PIPE)).stdout,
    }


def version_of(content):
    return "old" if content == OLD else "new" if content == NEW else f"{content.count(b'a')} old of {len(content)} bytes"


def files_below(directory):
    return [str(path.relative_to(directory)) for path in Path(directory).rglob("*") if path.is_file()]


def check_trees(site, top, folder):
    url, copies = f"torchfs://{top}", new_directory(site.fs)
    folder.mkdir()
    site.run("get", "-r", top, folder / "get")
    site.run("sync", url, folder / "sync")
    site.run("cp", "-r", top, f"{copies}/cp")
    site.run("sync", url, f"torchfs://{copies}/sync")
    site.fs.get(top, str(folder / "fsspec"), recursive=True)
    snapshot = torchfs.snapshot(url, folder.name, index=True)
    local = [*folder.iterdir(), *Path(site.point + copies).iterdir(), f"{site.point}{top}@{folder.name}", torchfs.download(url)]
    trees = {str(path): files_below(path) for path in local}
    trees["s3"] = re.findall("<Key>(.*?)<", site.s3("GET", f"{top}?list-type=2").read().decode())
    assert {name: sorted(files) for name, files in trees.items()} == dict.fromkeys(trees, sorted(f"{way}/w" for way in WRITERS))
    assert [len(torchfs.file_dataset(root)) for root in (url, site.point + top, snapshot.url)] == [len(WRITERS)] * 3


@pytest.mark.parametrize("end", ["finishes", "is refused", "is killed"])
def test_readers_get_one_version_and_no_unfinished_work(end, site, tmp_path):
    top = new_directory(site.fs)
    paths = {way: f"{top}/{way}/w" for way in WRITERS}
    site.fs.pipe(dict.fromkeys(paths.values(), OLD))
    os.link(site.point + paths["fsspec-over-hard-link"], link := f"{site.point}{new_directory(site.fs)}/link")
    with ExitStack() as stack:
        writers = {way: start_writer(stack, write, site, paths[way]) for way, write in WRITERS.items()}
        assert all(pause.poll(120) and pause.recv() is None for _, pause in writers.values())
        early = {(way, how): file for way in WRITERS for how, file in open_readers(stack, site, paths[way]).items()}
        first = {cell: file.read(FIRST_BYTES) for cell, file in early.items()}
        check_trees(site, top, tmp_path / "halfway")
        for way, (process, pause) in writers.items():
            if end == "is refused":
                site.run("quota", "set", f"{top}/{way}", "--bytes", len(OLD), tries=60, reason="counting")
            if end == "is killed":
                kill(process)
            else:
                pause.send(None)
        # Its file was in the directory before the quota.
        finished = {"finishes": set(WRITERS), "is refused": {"lightning"}, "is killed": set()}[end]
        for way, (process, _) in writers.items():
            process.join(120)
            assert process.exitcode is not None and (process.exitcode == 0) == (way in finished), way
            with ExitStack() as late:
                found = {how: version_of(file.read()) for how, file in open_readers(late, site, paths[way]).items()}
            assert found == dict.fromkeys(found, "new" if way in finished else "old"), way
        # An open file would show another version of its inode within this time.
        time.sleep(1.5)
        assert {cell: version_of(first[cell] + file.read()) for cell, file in early.items()} == dict.fromkeys(early, "old")
    assert version_of(Path(link).read_bytes()) == ("new" if end == "finishes" else "old")
    check_trees(site, top, tmp_path / "afterwards")
    if end == "is killed":
        mount_saves.save_atomically(site.point + paths["lightning"], NEW)
        assert os.listdir(f"{site.point}{top}/lightning") == ["w"]


def test_an_open_on_a_mount_finds_what_was_published_a_moment_before(site):
    path = f"{new_directory(site.fs)}/w"
    for number in range(200):
        site.fs.pipe(path, content := b"%d" % number)
        assert Path(site.point + path).read_bytes() == content
    with open(site.point + path, "rb") as file:
        site.fs.pipe(path, b"next")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == content
