"""Mounts and agents whose local disk is full, dead, or damages their files. TORCHFS_RESTART_SEED chooses other damage."""

import json
import os
import random
import shutil
import subprocess
import time
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

from mounts import (
    MIB,
    TORCHFS,
    Mount,
    delegated_mount,
    error_of,
    in_thread,
    nodes,
    open_file,
    put,
    run_scenarios,
    stopped,
    torchfs,
    wait_until,
)

chance = random.Random(int(os.environ.get("TORCHFS_RESTART_SEED", "1")))
KINDS = ["zeros", "bit", "cut", "older", "EIO"]
FAILING_CALLS = "pread64,preadv2,pwrite64"


def damage(path, kind):
    with suppress(FileNotFoundError), open(path, "r+b", buffering=0) as file:
        content = file.read()
        pages = [at for at in range(0, len(content), 4096) if content[at : at + 4096].strip(b"\0")]
        if not pages:
            return
        page = chance.choice(pages)
        at = page + chance.randrange(len(content[page : page + 4096].rstrip(b"\0")))
        length = min(chance.randrange(1, 100_000), len(content) - at)
        if kind == "cut":
            file.truncate(at)
        else:
            # A lost write leaves what the place had before: other bytes of this client.
            older = (content[4096:] + content[:4096][::-1])[at : at + length]
            os.pwrite(file.fileno(), {"zeros": bytes(length), "bit": bytes([content[at] ^ 1]), "older": older}[kind], at)


@contextmanager
def damaged(mount, kind, paths):
    """Damages files now, or lets calls of the server fail within the block."""
    if kind != "EIO":
        for path in paths:
            damage(path, kind)
        yield
        return
    failure = f"inject={FAILING_CALLS}:error=EIO:when=1+{chance.randint(1, 3)}"
    command = ["strace", "-f", "-o", os.devnull, "-e", f"trace={FAILING_CALLS}", "-e", failure, "-p", str(mount.server())]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as tracer:
        try:
            assert b"attached" in tracer.stderr.readline()
            yield
        finally:
            tracer.terminate()
            tracer.communicate()


def files_below(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file())


def nameless_files(mount, directory):
    found = []
    for link in Path(f"/proc/{mount.server()}/fd").iterdir():
        with suppress(FileNotFoundError):
            found += [link] if os.readlink(link).startswith(f"{directory}/#") else []
    assert found, directory
    return found


def put_samples(sizes):
    samples = {f"data/{number}": chance.randbytes(size) for number, size in enumerate(sizes)}
    os.mkdir("data")
    for name, content in samples.items():
        Path(name).write_bytes(content)
    torchfs("put", "-r", "data", "/data")
    return samples


def check_reads(mount, samples, ranges=()):
    """Reads past the kernel's pages. By default, it reads each sample whole."""
    for name, at, length in ranges or [(name, 0, len(content)) for name, content in samples.items()]:
        file = open_file(mount / name, os.O_RDONLY)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        is_right = os.pread(file, length, at) == samples[name][at : at + length]
        os.close(file)
        assert is_right, (name, at, length)


def scattered(content):
    """Writes of the content, in an order that needs the staging file. The kernel splits an unaligned one into sequential ones."""
    pages = chance.sample(range(0, len(content), 4096), len(content) // 100_000)
    ends = sorted({0, len(content), *(page + chance.choice([0, 0, 0, 77]) for page in pages)})
    return chance.sample([(content[start:end], start) for start, end in zip(ends, ends[1:])], len(ends) - 1)


def save_scattered(path, content):
    file = open_file(path)
    for part in scattered(content):
        os.pwrite(file, *part)
    os.close(file)


def damaged_cached_files_and_shards_are_fetched_again():
    samples = put_samples([100, 5000, 110_000, 110_000, MIB, 9 * MIB + 5])
    ranges = [(name, chance.randrange(len(samples[name])), chance.randrange(1, 50_000)) for name in [*samples] * 8]
    for kind in KINDS:
        mount = Mount(kind, "--cache-group", kind)
        for reads in (ranges, ()):
            check_reads(mount, samples, reads)
            reading = in_thread(check_reads, mount, samples, reads)
            time.sleep(chance.uniform(0, 0.1))
            with damaged(mount, kind, files_below(mount.cache)):
                reading.result()
                check_reads(mount, samples, reads)
        assert mount.stats()["cache_disk"]["failures"] > 0 and mount.stats()["cache_group"]["fetched_bytes"] > 0, kind
        mount.kill_server()
        check_reads(mount, samples)
        mount.unmount()


def damaged_staged_bytes_fail_the_save_and_damaged_orders_are_refused():
    os.mkdir(temporary := os.path.abspath("temporary"))
    for kind in KINDS:
        mount, new = Mount(kind, TMPDIR=temporary), chance.randbytes(5 * MIB)
        put("/model", b"old")
        file, parts = open_file(mount / "model", os.O_RDWR | os.O_TRUNC), scattered(new)
        moment = chance.randrange(len(parts) * 2 // 3, len(parts))
        for part in parts[:moment]:
            os.pwrite(file, *part)
        with damaged(mount, kind, nameless_files(mount, mount.cache / "staging")):
            for part in parts[moment:]:
                os.pwrite(file, *part)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            with suppress(OSError):
                assert new.startswith(os.pread(file, len(new), 0)), kind
            assert (error_of(os.fsync, file), error_of(os.close, file)) == ("EIO", "EIO"), kind
        assert torchfs("cat", "/model") == b"old" and error_of(os.rename, mount / "model", mount / "best") == "EIO"
        assert mount.stats()["cache_disk"]["set_aside"] and "is disabled" in mount.log.read_text()
        save_scattered(mount / "model", new)
        assert torchfs("cat", "/model") == new

        order = open_file(mount / ".torchfs/schedule", os.O_WRONLY)
        os.write(order, b"".join(b"%0199d\n" % number for number in range(90_000)) + b"model\n")
        with damaged(mount, kind, nameless_files(mount, temporary)):
            assert error_of(os.close, order) == "EIO", kind
        mount.unmount()


def damaged_saved_writes_and_queues_are_not_stored():
    put("/model", b"old")
    mount, new = delegated_mount("mnt", "-o", "soft,timeo=3,commit=0"), chance.randbytes(50_000)
    with stopped(*nodes("store")):
        assert error_of((mount / "model").write_bytes, new) == "EIO"
        (mount / "queued/file").write_bytes(new)
        wait_until("both are saved", lambda: len(mount.unsaved()) == 2)
    entries, saved = mount.unsaved(), mount.cache / "recover"
    mount.unmount(code=1)
    for entry in entries:
        command = [TORCHFS, "recover", "--cache-dir", mount.cache, "put", entry["id"]]
        for path, kind in ((saved / f"{entry['id']}.{suffix}", kind) for suffix in ("data", "record") for kind in KINDS):
            intact, tracer = path.read_bytes(), []
            if kind == "EIO":
                tracer = ["strace", "-f", "-o", os.devnull, "-P", path, "-e", "inject=read,pread64:error=EIO"]
            while not tracer and path.read_bytes() == intact:
                damage(path, kind)
            assert subprocess.run([*tracer, *command]).returncode != 0, (path, kind)
            path.write_bytes(intact)
    assert torchfs("cat", "/model") == b"old" and not subprocess.run([TORCHFS, "cat", "/queued/file"], capture_output=True).stdout
    for entry in entries:
        torchfs("recover", "--cache-dir", mount.cache, "put", entry["id"])
    assert torchfs("cat", "/model", "/queued/file") == new + new


def make_disk(name):
    os.makedirs(name, exist_ok=True)
    with suppress(FileNotFoundError):
        os.unlink(f"{name}.img")
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", f"{name}.img", "48M"], check=True)
    subprocess.run(["mount", "-o", "loop", f"{name}.img", name], check=True)


def fail_disk(name):
    subprocess.run(["xfs_io", "-x", "-c", "shutdown", name], check=True)


def a_lost_queue_is_reported_without_its_dirty_marker():
    make_disk("dead-cache")
    for kind in [*KINDS[:-1], "clear", "dead"]:
        mount = delegated_mount(kind)
        with stopped(*nodes("store")):
            (mount / f"queued/{kind}").write_text("acknowledged")
            [marker] = mount.cache.glob("recover/*.queue")
            with stopped(mount.keeper.pid):
                mount.kill_server()
                if kind == "dead":
                    fail_disk(mount.cache)
                elif kind == "clear":
                    marker.write_bytes(bytes(4096))
                else:
                    damage(marker, kind)
        assert error_of((mount / "queued/_SUCCESS").touch) == "EIO", kind
        mount.kill_server()
        assert error_of((mount / "queued/_SUCCESS").touch) == "EIO", kind
        mount.unmount(code=1)


def a_server_takes_over_on_a_full_disk_and_keeps_its_cache():
    samples, content = put_samples([110_000] * 4), chance.randbytes(3 * MIB)
    os.mkdir("mnt-cache")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16M,mode=700", "none", "mnt-cache"], check=True)
    mount = Mount("mnt", "-o", "commit=0,restarts=5")
    torchfs("warm", mount / "data")
    file, filler = open_file(mount / "file"), os.open(mount.cache, os.O_TMPFILE | os.O_WRONLY)
    for part in scattered(content):
        os.pwrite(file, *part)
    with stopped(mount.keeper.pid):
        mount.kill_server()
        wait_until("the staging file is gone", lambda: shutil.disk_usage(mount.cache).used < MIB)
        wait_until("the disk is full", lambda: error_of(os.write, filler, bytes(16 * MIB)))
    torchfs("mount", "--upgrade", mount.point)
    os.close(file)
    check_reads(mount, samples)
    assert torchfs("cat", "/file") == content and mount.stats()["cache"]["storage_bytes"] == 0
    os.close(filler)
    torchfs("warm", mount / "file")
    mount.kill_server()
    assert mount.stats()["cache"]["files"] == len(samples) + 1
    mount.unmount()


def jobs_continue_and_start_with_a_dead_disk():
    samples, large = put_samples([110_000] * 40), chance.randbytes(70 * MIB)
    make_disk("mnt-cache")
    address = os.environ["TORCHFS_META"].split(":")[0] + ":9455"
    mount = Mount("mnt", "-o", "commit=0,restarts=5", "--metrics", address, "--memory", "256M")
    torchfs("warm", mount / "data")
    log = open_file(mount / "log")
    fail_disk(mount.cache)
    for restart in (lambda: None, mount.kill_server, lambda: torchfs("mount", "--upgrade", mount.point)):
        os.write(log, b"line ")
        restart()
        check_reads(mount, samples)
        assert b"DISABLED" in torchfs("stats", mount.point) and "disabled" in torchfs("warm", mount / "data", code=1)
        metrics = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics").read()
        assert b"\ntorchfs_cache_disk_set_aside 1\n" in metrics
    os.close(log)
    save_scattered(mount / "large", large)
    assert torchfs("cat", "/log", "/large") == b"line " * 3 + large

    agent = {"TORCHFS_AGENT_DIR": os.getcwd(), "TORCHFS_CACHE_DIR": str(mount.cache), "TORCHFS_AGENT_IDLE": "30s"}
    assert "disabled" in json.loads(torchfs("agent", "start", "--json", **agent))["warnings"][0]
    torchfs("agent", "stop", **agent)
    os.symlink("mnt-cache", "second-cache")
    second = Mount("second")
    (second / ".torchfs/schedule").write_text("\n".join(samples))
    wait_until("it prefetches into memory", lambda: second.stats()["cache"]["ahead_files"] > 0)
    check_reads(second, samples)
    assert second.stats()["cache"]["storage_bytes"] == 40 * 110_000
    second.unmount()
    mount.unmount()


def an_upgrade_moves_the_cache_and_the_log_to_a_replaced_disk():
    put_samples([110_000])
    make_disk("disk")
    os.mkdir("mnt")
    torchfs("mount", "--background", "--cache-dir", "disk/cache", "mnt")
    try:
        fail_disk("disk")
        subprocess.run(["umount", "-l", "disk"], check=True)
        make_disk("disk")
        for _ in range(2):
            torchfs("mount", "--upgrade", "mnt")
            torchfs("warm", "mnt/data")
        assert json.loads(torchfs("stats", "--json", "mnt"))["cache_disk"] == {"failures": 0, "set_aside": None}
        assert "replaced for an upgrade" in Path("disk/cache/mount.log").read_text()
    finally:
        torchfs("umount", "mnt")


if __name__ == "__main__":
    run_scenarios(globals())
