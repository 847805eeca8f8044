"""The tests of restarts.rs. `scenarios.py NAME` runs one, in an empty directory and a new mount namespace."""

import fcntl
import json
import mmap
import os
import random
import resource
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import model
from mounts import (
    DEADLINE,
    MIB,
    TORCHFS,
    Mount,
    delegated_mount,
    error_of,
    has_ended,
    in_thread,
    nodes,
    open_file,
    proc_text,
    put,
    run_scenarios,
    stopped,
    thread_states,
    torchfs,
    wait_until,
    waiting_calls,
)


def programs_keep_their_files_mappings_and_directories():
    torchfs("mkdir", "/top")
    address = os.environ["TORCHFS_META"].split(":")[0] + ":9455"
    mount = Mount("mnt", "--subdir", "/top", "--metrics", address, "-o", "commit=0")
    for name in ("read", "mapped", "removed", "rewritten"):
        (mount / name).write_text(name)
    (mount / "directory").mkdir()
    directory, listing = open_file(mount / "directory", os.O_RDONLY), os.scandir(mount.point)
    read, mapped, removed = (open_file(mount / name, os.O_RDONLY) for name in ("read", "mapped", "removed"))
    mapping, stats = mmap.mmap(mapped, 0, prot=mmap.PROT_READ), open_file(mount / ".torchfs/stats", os.O_RDONLY)
    os.unlink(mount / "removed")
    log = open_file(mount / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    rewritten = open_file(mount / "rewritten", os.O_WRONLY | os.O_TRUNC)
    os.write(log, b"one\n")
    os.write(rewritten, b"new")
    torchfs("mv", "/top", "/moved")
    for number in (signal.SIGKILL, signal.SIGABRT):
        mount.kill_server(number)
        os.write(log, b"more\n")
    # New handles must not get the numbers of old ones.
    others = [open_file(mount / "log", os.O_RDONLY) for _ in range(20)]
    assert [os.pread(file, 99, 0) for file in (read, removed)] == [b"read", b"removed"]
    assert (mapping[:], len(list(listing)), error_of(os.read, stats, 9)) == (b"mapped", 5, "ESTALE")
    os.mkdir("below", dir_fd=directory)
    (Mount("elsewhere") / "moved/read").write_bytes(b"changed elsewhere")
    wait_until("the open file is current", lambda: os.pread(read, 99, 0) == b"changed elsewhere")
    # The first child closes its copies of the descriptors, which must not commit.
    assert torchfs("cat", "/moved/rewritten") == torchfs("cat", "/moved/rewritten") == b"rewritten"
    mapping.close()
    error_of(os.close, stats)
    for file in (log, rewritten, read, mapped, removed, directory, *others):
        os.close(file)
    assert torchfs("cat", "/moved/log", "/moved/rewritten") == b"one\nmore\nmore\nnew"
    restarts = mount.stats()["restarts"]
    # Another process of the machine may be killed for memory at the same time.
    assert (restarts["count"], restarts["causes"]["crash"], "SIGABRT" in restarts["last"]) == (2, 1, True), restarts
    assert b"2 restarts (crash 1, " in torchfs("stats", mount.point) and "was killed" in mount.log.read_text()
    metrics = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics").read()
    assert b'torchfs_mount_restarts_total{cause="crash"} 1' in metrics
    mount.unmount()


def calls_take_effect_once_wherever_the_server_dies():
    seed, steps = int(os.environ.get("TORCHFS_RESTART_SEED", "1")), int(os.environ.get("TORCHFS_RESTART_STEPS", "700"))
    print(f"TORCHFS_RESTART_SEED={seed}")
    mount = Mount("mnt", "-o", "commit=1", TORCHFS_TEST_CRASH_POINTS=str(300 + seed % 100))
    Path("local").mkdir()
    real, expected = model.Program(mount.point, seed), model.Program(Path("local").absolute(), seed)
    for step in range(steps):
        results = real.step(), expected.step()
        assert results[0] == results[1], (step, [result[:3] for result in results])
    for program in (real, expected):
        for file in program.files:
            os.close(file)
    assert model.tree(Mount("other").point) == model.tree(expected.root)
    assert mount.unsaved() == []
    restarts = int(os.getxattr(mount.point, "system.torchfs.restarts"))
    assert restarts > steps / 20, restarts


def a_call_that_the_kernel_is_copying_outlasts_a_kill():
    mount = Mount("mnt", "-o", "commit=0")
    written, sparse = open_file(mount / "written"), open_file(mount / "sparse", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    os.ftruncate(sparse, MIB)
    os.fsync(sparse)
    content, buffer, delays = os.urandom(MIB), mmap.mmap(-1, MIB), random.Random(1)
    calls = {"write": lambda: os.pwrite(written, content, 0), "read": lambda: os.preadv(sparse, [buffer], 0)}
    failed = []
    for name in list(calls) * 30:
        os.fsync(written)
        server, delay = int(os.getxattr(mount.point, "system.torchfs.pid")), delays.uniform(0, 0.0012)
        kill = in_thread(lambda server, delay: (time.sleep(delay), os.kill(server, signal.SIGKILL)), server, delay)
        failed += [name] * (error_of(calls[name]) is not None)
        kill.result(DEADLINE)
        wait_until("the server is dead", lambda server=server: has_ended(server))
    assert not failed, failed
    os.close(written)
    assert torchfs("cat", "/written") == content


def one_of_two_dying_mounts_wins_each_name():
    mounts = [Mount(f"mnt{points}", TORCHFS_TEST_CRASH_POINTS=str(points)) for points in (120, 121)]

    def create(path):
        os.close(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))

    for number in range(80):
        attempts = [in_thread(error_of, (create, os.mkdir)[number % 2], mount / str(number)) for mount in mounts]
        assert {attempt.result(DEADLINE) for attempt in attempts} == {None, "EEXIST"}, number
    assert all(int(os.getxattr(mount.point, "system.torchfs.restarts")) > 5 for mount in mounts)


def changes_that_wait_for_metadata_take_effect_once():
    mount = Mount("mnt")
    # The kernel sends one change of a directory at a time.
    for name in ("swap", "remove"):
        (mount / name).mkdir()
    for name in ("swap/a", "swap/b", "remove/c"):
        (mount / name).write_text(name)
    file = open_file(mount / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(file, b"once")
    for name in ("swap/a", "swap/b", "remove/c"):
        os.stat(mount / name)
    with stopped(mount.keeper.pid), stopped(*nodes("meta")):
        calls = [in_thread(model.exchange, mount / "swap/a", mount / "swap/b"), in_thread(os.close, file)]
        calls.append(in_thread(os.unlink, mount / "remove/c"))
        waiting_calls(3)
        mount.kill_server()
    assert [call.result(DEADLINE) for call in calls] == [None] * 3
    assert torchfs("cat", "/swap/a", "/log") == b"swap/bonce" and os.listdir(mount / "remove") == []


def a_read_only_mount_shows_changes_and_takes_orders():
    for name in ("changed", "removed"):
        put(f"/{name}", b"old")
    mount = Mount("mnt", "-o", "ro")
    changed, removed = (open_file(mount / name, os.O_RDONLY) for name in ("changed", "removed"))
    assert os.pread(changed, 9, 0) == b"old"
    torchfs("rm", "/removed")
    elsewhere = Mount("elsewhere") / "changed"
    with stopped(mount.keeper.pid):
        mount.kill_server()
        elsewhere.write_bytes(b"meanwhile")
    wait_until("the change shows", lambda: os.pread(changed, 9, 0) == b"meanwhile")
    elsewhere.write_bytes(b"later")
    wait_until("the next change shows", lambda: os.pread(changed, 9, 0) == b"later")
    assert os.pread(removed, 9, 0) == b"old"
    (mount / ".torchfs/schedule").write_text("changed\n")
    assert json.loads((mount / ".torchfs/schedule").read_text())["epochs"][0]["entries"] == 1
    control = os.readlink(mount / ".torchfs")
    os.close(changed)
    os.close(removed)
    mount.unmount()
    assert control not in proc_text("self/mounts")


def a_removed_file_outlasts_the_expiry_of_open_files():
    """Takes 25 minutes, so only .ci/long runs it."""
    torchfs("policy", "set", "/", "--keep-deleted", "0")
    mounts, content = [Mount(name, "--cache-size", "0", "-o", name) for name in ("rw", "ro")], os.urandom(MIB)
    for mount in mounts:
        put(f"/{mount.point.name}", content)
    files = [open_file(mount / mount.point.name, os.O_RDONLY) for mount in mounts]
    torchfs("rm", "/rw", "/ro")
    time.sleep(5)
    for mount in mounts:
        mount.kill_server()
    time.sleep(25 * 60)
    assert [os.pread(file, MIB, 0) == content for file in files] == [True, True]


def a_lock_stays_exclusive_and_is_lost_after_a_long_pause():
    put("/file", b"")
    here, there = Mount("here"), Mount("there")
    holder, waiter, remote = (open_file(mount / "file") for mount in (here, here, there))
    fcntl.flock(holder, fcntl.LOCK_EX)
    os.write(holder, b"locked")
    waiting = in_thread(fcntl.flock, waiter, fcntl.LOCK_EX)
    waiting_calls(1)
    here.kill_server()
    assert here.stats()["restarts"]["count"] == 1
    assert error_of(fcntl.flock, remote, fcntl.LOCK_SH | fcntl.LOCK_NB) == "EAGAIN" and not waiting.done()
    fcntl.flock(holder, fcntl.LOCK_UN)
    waiting.result(DEADLINE)
    assert torchfs("cat", "/file") == b"locked"
    here.kill_server()
    os.close(waiter)
    fcntl.flock(remote, fcntl.LOCK_EX)
    fcntl.flock(remote, fcntl.LOCK_UN)
    fcntl.flock(holder, fcntl.LOCK_EX)
    with stopped(here.keeper.pid):
        here.kill_server()
        in_thread(fcntl.flock, remote, fcntl.LOCK_EX).result(DEADLINE)
    assert error_of(os.write, holder, b"too late") == "EIO"


def a_large_unfinished_file_fails_loudly():
    mount = Mount("mnt", "-o", "commit=0")
    large, small, synced = (open_file(mount / name) for name in ("large.tmp", "small", "synced"))
    for file, size in ((large, 5 * MIB), (small, 4 * MIB), (synced, 5 * MIB)):
        os.write(file, b"x" * size)
    os.fsync(synced)
    os.write(synced, b"end")
    for _ in range(2):
        mount.kill_server()
        assert (mount / "large.tmp").stat().st_size == 0
        assert [error_of(os.write, large, b"x"), error_of(os.pread, large, 1, 0), error_of(os.fsync, large)] == ["EIO"] * 3
        assert error_of(os.rename, mount / "large.tmp", mount / "large") == "EIO"
    assert [error_of(os.close, file) for file in (large, small, synced)] == ["EIO", None, None]
    assert torchfs("cat", "/large.tmp", "/small", "/synced") == b"x" * 9 * MIB + b"end"
    [entry] = mount.unsaved()
    assert (entry["name"], entry["is_lost"], entry["is_queue"]) == ("large.tmp", True, False), entry
    assert "not in its journal, which holds at most 4 MiB" in mount.log.read_text()
    assert "were not saved" in torchfs("recover", "--cache-dir", mount.cache, "put", entry["id"], code=7)
    assert "writes to 1 file are lost" in mount.unmount(code=1)
    torchfs("recover", "--cache-dir", mount.cache, "drop", entry["id"])
    assert mount.unsaved() == []


def an_uncommitted_copy_survives_unless_its_source_was_large_and_unfinished():
    content = os.urandom(6 * MIB)
    put("/source", content)
    mount = Mount("mnt", "-o", "commit=0")
    source, copy, unfinished, lost = (open_file(mount / name) for name in ("source", "copy", "unfinished", "lost"))
    # The copy gets stripes, a hole, bytes that only the server has, and another hole.
    os.pwrite(source, b"staged", 7 * MIB)
    os.ftruncate(source, 8 * MIB)
    os.write(copy, b"x" * 10)
    assert os.copy_file_range(source, copy, 9 * MIB, 1, 5) == 8 * MIB - 1
    os.pwrite(copy, b"later", 100)
    os.pwrite(source, b"change", 7 * MIB)
    expected = bytearray(b"x" * 5 + content[1:] + bytes(MIB) + b"staged" + bytes(MIB - 6))
    expected[100:105] = b"later"
    os.write(unfinished, b"x" * 5 * MIB)
    assert os.copy_file_range(unfinished, lost, 5 * MIB, 0, 0) == 5 * MIB
    os.close(unfinished)
    os.close(source)
    os.unlink(mount / "source")
    for _ in range(2):
        mount.kill_server()
        assert os.pread(copy, 5, 100) == b"later"
    # Only a server that stays can give the copy stripes of its own before those of the source are deleted.
    upgrade = subprocess.Popen([TORCHFS, "mount", "--upgrade", mount.point], stderr=subprocess.PIPE, text=True)
    assert "waiting for a program to close or sync" in upgrade.stderr.readline()
    os.fsync(copy)
    assert upgrade.wait(DEADLINE) == 0
    assert [error_of(os.close, file) for file in (copy, lost)] == [None, "EIO"]
    assert torchfs("cat", "/copy") == expected and [entry["name"] for entry in mount.unsaved()] == ["lost"]


def a_lost_file_keeps_its_name_until_it_is_written_again():
    mount = Mount("mnt", "-o", "commit=0")
    files = [open_file(mount / name) for name in ("kept.tmp", "again.tmp")]
    for file in files:
        os.write(file, b"x" * 5 * MIB)
    mount.kill_server()
    assert [error_of(os.close, file) for file in files] == ["EIO", "EIO"]
    (mount / "again.tmp").write_text("whole")
    os.rename(mount / "again.tmp", mount / "again")
    assert [entry["name"] for entry in mount.unsaved()] == ["kept.tmp"]
    mount.unmount(code=1)
    mount.log.unlink()
    assert error_of(os.rename, Mount("mnt") / "kept.tmp", mount / "again") == "EIO"


def recover_shows_the_present_paths_of_lost_files():
    torchfs("mkdir", "-p", "/run/a")
    put("/run/a/model", b"old")
    mount = Mount("mnt", "--subdir", "/run", "-o", "commit=0")
    files = [open_file(mount / name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for name in ("a/model", "new", "removed")]
    for file in files:
        os.write(file, b"x" * 5 * MIB)
    mount.kill_server()
    assert [error_of(os.close, file) for file in files] == ["EIO"] * 3
    torchfs("mv", "/run/a", "/run/b", code=1)
    put("/run/a/model", b"saved again")
    torchfs("mv", "/run/a", "/run/b")
    torchfs("rm", "/run/removed")
    listed = torchfs("recover", "--cache-dir", mount.cache).decode()
    assert all(f" {name} (inode" in listed for name in ("/run/b/model", "/run/new", "removed")), listed
    with stopped(*nodes("meta")):
        assert b" new (inode" in torchfs("recover", "--cache-dir", mount.cache)


def a_soft_mount_outlasts_a_crash_during_an_outage():
    put("/file", b"content")
    put("/mapped", b"old")
    mount = Mount("mnt", "-o", "soft,timeo=2,restarts=2,commit=0")
    wait_until("it is connected", lambda: error_of(os.stat, mount / "file") is None)
    closed, kept, mapped = (open_file(mount / name) for name in ("closed", "kept", "mapped"))
    os.write(closed, b"before the crash")
    os.write(kept, b"one")
    mapping = mmap.mmap(mapped, 0)
    mapping[:] = b"new"
    time.sleep(1)
    with stopped(*nodes("meta")):
        mount.kill_server()
        for call in [
            (os.stat, mount / "unknown"),
            (os.mkdir, mount / "directory"),
            (os.write, kept, b"refused"),
            (fcntl.flock, kept, fcntl.LOCK_EX),
            (os.close, closed),
        ]:
            assert in_thread(error_of, *call).result(DEADLINE / 4) == "EIO", call
        # The kernel would not send its pages again.
        synced = in_thread(os.fsync, mapped)
        time.sleep(3)
        assert not synced.done()
    wait_until("it reads again", lambda: error_of((mount / "file").read_bytes) is None)
    synced.result(DEADLINE)
    os.write(kept, b" two")
    os.close(kept)
    wait_until("the closed file is stored", lambda: torchfs("cat", "/closed") == b"before the crash")
    assert torchfs("cat", "/kept") == b"one two" and torchfs("cat", "/mapped") == b"new"
    assert not (mount / "directory").exists() and mount.stats()["restarts"]["count"] == 1


def warming_continues_and_a_recording_says_why_it_ends():
    put("/file", os.urandom(MIB))
    mount = Mount("mnt")
    with stopped(*nodes("store")):
        commands = (["warm", mount / "file"], ["trace", "record", mount.point, "trace"])
        warm, record = (subprocess.Popen([TORCHFS, *words], stderr=subprocess.PIPE, text=True) for words in commands)
        assert "recording" in record.stderr.readline()
        wait_until("it fetches", lambda: mount.stats()["cache"]["used_bytes"] or mount.stats()["requests"]["in_flight"] > 1)
        mount.kill_server()
    assert "was restarted" in record.communicate(timeout=DEADLINE)[1] and warm.wait(DEADLINE) == 0
    torchfs("warm", "--check", mount / "file")


def an_unmount_before_the_takeover_reports_what_it_loses():
    mount = Mount("file", "-o", "soft,timeo=1,umount_timeo=1,commit=0")
    wait_until("it is connected", lambda: error_of(os.listdir, mount.point) is None)
    log = open_file(mount / "log")
    os.write(log, b"acknowledged")
    with stopped(*nodes("meta")):
        mount.kill_server()
        assert error_of(os.close, log) == "EIO"
        assert "writes to 1 file are lost" in mount.unmount(code=1)
    assert [entry["is_lost"] for entry in mount.unsaved()] == [True]

    mount = delegated_mount()
    with stopped(*nodes("store")):
        (mount / "queued/file").write_text("acknowledged")
        with stopped(*nodes("meta")):
            mount.kill_server()
            assert "queued changes (write-back) may be lost" in mount.unmount(code=1)


def a_lost_queue_is_reported_and_its_delegation_ends():
    mount = delegated_mount()
    with stopped(*nodes("store")):
        # As in a script, the writer has ended, and another process of its session goes on.
        subprocess.run(["sh", "-c", 'echo data > "$0"', mount / "queued/data"], check=True)
        assert mount.stats()["write_back"]["queued_changes"] > 0
        mount.kill_server()
    assert [error_of((mount / name).touch) for name in ("queued/_SUCCESS", "done")] == ["EIO", "EIO"]
    subprocess.run(["touch", mount / "of-another-job"], start_new_session=True, check=True)
    [entry] = mount.unsaved()
    assert entry["is_lost"] and entry["is_queue"] and b"data" not in torchfs("ls", "/queued")
    torchfs("recover", "--cache-dir", mount.cache, "drop", entry["id"])
    (mount / "queued/data").write_text("again")
    mount.unmount()
    assert torchfs("cat", "/queued/data") == b"again"


def an_upgrade_loses_no_write():
    mount, new = delegated_mount(), shutil.copy(TORCHFS, Path("new").absolute())
    upgrade = [new, "mount", "--upgrade", mount.point]
    script = """
import os, sys
large = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
os.pwrite(large, b'x' * (5 << 20), 1)
print(flush=True)
sys.stdin.read()
os.close(large)"""
    writer = subprocess.Popen([sys.executable, "-c", script, mount / "large"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    writer.stdout.readline()
    first = mount.server()
    for is_cancelled in (True, False):
        command = subprocess.Popen(upgrade, stderr=subprocess.PIPE, text=True)
        assert "waiting for a program to close or sync" in command.stderr.readline()
        if is_cancelled:
            assert "another upgrade is in progress" in torchfs(*upgrade[1:], code=6)
            command.terminate()
            command.wait()
            time.sleep(1)
    assert mount.server() == first
    writer.stdin.close()
    count, log = 0, open_file(mount / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    while command.poll() is None:
        (mount / f"queued/file{count}").write_text(str(count))
        os.write(log, b"x")
        count += 1
    os.close(log)
    assert (command.returncode, writer.wait(), mount.stats()["restarts"]["causes"]) == (0, 0, {"upgrade": 1})
    # A crash runs the same program again, whatever has become of its file.
    os.fsync(root := open_file(mount.point, os.O_RDONLY))
    os.close(root)
    os.unlink(new)
    mount.kill_server()
    assert mount.stats() and os.readlink(f"/proc/{mount.server()}/exe") == f"{new} (deleted)"
    mount.unmount()
    other = Mount("other")
    assert [(other / f"queued/file{number}").read_text() for number in range(count)] == list(map(str, range(count)))
    assert [(other / name).stat().st_size for name in ("large", "log")] == [5 * MIB + 1, count]


def an_upgrade_waits_for_the_cluster_and_says_so():
    put("/file", b"cached")
    mount = Mount("mnt")
    file = open_file(mount / "file", os.O_RDONLY)
    for has_crashed in (False, True):
        assert os.pread(file, 9, 0) == b"cached" and os.statvfs(mount.point)
        with stopped(*nodes("meta")):
            if has_crashed:
                mount.kill_server()
            server = mount.server()
            upgrade = subprocess.Popen([TORCHFS, "mount", "--upgrade", mount.point], stderr=subprocess.PIPE, text=True)
            said = in_thread(upgrade.stderr.readline).result(DEADLINE / 4)
            assert "waiting for" in said and "the cluster" in said and mount.server() == server, said
        assert upgrade.wait(DEADLINE) == 0
    assert mount.stats()["restarts"]["causes"]["upgrade"] == 2


def failure_of_upgrade(mount, program, formats):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as keeper, open(program, "rb") as opened:
        keeper.connect(os.getxattr(mount.point, "system.torchfs.keeper").split()[1])
        request = json.dumps([{"kind": "upgrade", "formats": formats}, ["program"]])
        socket.send_fds(keeper, [request.encode()], [opened.fileno()])
        answers = iter(lambda: json.loads(keeper.recv(9999))[0], None)
        return next(answer for answer in answers if answer["kind"] != "upgrade_waits")["failure"]["message"]


def a_broken_upgrade_leaves_the_old_program():
    mount = Mount("mnt", "-o", "commit=0")
    file = open_file(mount / "file")
    os.write(file, b"kept")
    upgrade = partial(failure_of_upgrade, mount)
    assert "cannot read the journal" in upgrade(TORCHFS, [99]) and mount.stats()["restarts"]["count"] == 0
    assert "the new program has ended with exit status: 1; the old program keeps running" in upgrade("/bin/false", [1])
    assert os.pread(file, 9, 0) == b"kept"
    assert "the new program could not run" in upgrade("/etc/passwd", [1])
    os.close(file)
    assert os.path.samefile(f"/proc/{mount.server()}/exe", TORCHFS) and torchfs("cat", "/file") == b"kept"
    assert "has no keeper" in torchfs("mount", "--upgrade", Mount("plain", "-o", "restarts=0").point, code=1)
    assert "--cache-size" in torchfs("mount", "--upgrade", "--cache-size=1G", mount.point, code=2)
    assert "nothing is mounted" in torchfs("mount", "--upgrade", ".", code=3)
    address = os.getxattr(mount.point, "system.torchfs.keeper").split()[1]
    assert os.stat(address).st_mode & 0o077 == 0
    mount.unmount()
    assert not os.path.exists(address)


def a_server_takes_over_between_two_tokens():
    put("/file", b"content")
    old, new = (torchfs("token", "create", "client", "--name", name).decode().strip() for name in ("old", "new"))
    keys = {"TORCHFS_CREDENTIALS": os.path.abspath("keys")}
    torchfs("connect", old, **keys)
    mount = Mount("mnt", "-o", "commit=0,restarts=5", **keys)
    log = open_file(mount / "log")
    os.write(log, b"kept")
    for lose_access in (partial(torchfs, "token", "revoke", "old"), partial(shutil.rmtree, "keys")):
        lose_access()
        wait_until("access has ended", lambda: subprocess.run([TORCHFS, "ls"], env={**os.environ, **keys}).returncode)
        assert "a new server could not connect" in torchfs("mount", "--upgrade", mount.point, code=5)
        mount.kill_server()
        assert [error_of(os.statvfs, mount.point) for _ in range(3)] == ["EACCES"] * 3
        torchfs("connect", new, **keys)
        assert (mount / "file").read_bytes() == b"content"
    os.close(log)
    assert torchfs("cat", "/log") == b"kept" and mount.stats()["restarts"]["count"] == 2


def writes_outside_a_new_scope_stop_an_upgrade_and_are_reported_after_a_crash():
    torchfs("mkdir", "/data")
    wide, narrow = (torchfs("token", "create", "client", *scope).decode().strip() for scope in ([], ["--write", "/data"]))
    keys = {"TORCHFS_CREDENTIALS": os.path.abspath("keys")}
    torchfs("connect", wide, **keys)
    mount = Mount("mnt", "-o", "commit=0", **keys)
    outside, inside = (open_file(mount / name) for name in ("outside", "data/inside"))
    for file in (outside, inside):
        os.write(file, b"written")
    torchfs("connect", narrow, **keys)
    assert "would lose the writes" in torchfs("mount", "--upgrade", mount.point, code=5)
    mount.kill_server()
    assert [error_of(os.close, file) for file in (outside, inside)] == ["EIO", None]
    assert torchfs("cat", "/data/inside") == b"written" and "writes to 1 file are lost" in mount.unmount(code=1)


def a_listing_continues_after_a_removed_entry():
    names = [f"{number:04}".ljust(200, "x") for number in range(1500)]
    os.mkdir("source")
    for name in names:
        Path("source", name).touch()
    for mode in ("rw", "ro"):
        torchfs("put", "-r", "source", f"/{mode}")
        mount = Mount(mode, "-o", mode)
        listing = os.scandir(mount / mode)
        seen = [next(listing).name for _ in range(10)]
        # Other listings push its names out of the ring. Only an open directory outlasts that.
        for _ in range(10 if mode == "rw" else 0):
            os.listdir(mount / mode)
        torchfs("rm", *(f"/{mode}/{name}" for name in names[10:400]))
        mount.kill_server()
        torchfs("mount", "--upgrade", mount.point)
        seen += [entry.name for entry in listing]
        assert len(seen) == len(set(seen)) and seen[-1100:] == names[400:], (mode, len(seen), len(set(seen)))


def an_old_kernel_that_offers_to_resend_can_upgrade():
    Path("release").write_text("5.14.0-570.el9\n")
    subprocess.run(["mount", "--bind", "release", "/proc/sys/kernel/osrelease"], check=True)
    mount = Mount("mnt")
    for _ in range(2):
        torchfs("mount", "--upgrade", mount.point)
    assert mount.stats()["restarts"]["causes"] == {"upgrade": 2}


def a_service_is_ready_when_it_is_mounted():
    for restarts, name in ((5, os.path.abspath("notify")), (0, f"@{os.getcwd()}")):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            manager.bind(name.replace("@", "\0"))
            heard = in_thread(lambda: (manager.recvmsg(99, 99), proc_text("self/mounts")))
            mount = Mount(f"mnt{restarts}", "-o", f"restarts={restarts}", NOTIFY_SOCKET=name)
            (message, [(_, _, sender)], *_), mounts = heard.result(DEADLINE / 4)
        # systemd listens only to the main process.
        assert (message, int.from_bytes(sender[:4], sys.byteorder)) == (b"READY=1", mount.keeper.pid)
        assert f" {mount.point} " in mounts


def readers_continue_without_resending():
    content = os.urandom(MIB)
    torchfs("mkdir", "/listed", "/made", "/opened")
    for name in ("read0", "read1", "mapped0", "mapped1", "listed/file", "opened/0", "opened/1"):
        put(f"/{name}", content)
    mount = Mount("mnt", "-o", "commit=0", TORCHFS_ASSUME_LINUX="5.15")
    assert "needs Linux 6.9" in torchfs("mount", "--upgrade", mount.point, code=1)
    for round_number in range(2):
        read, mapped = (open_file(mount / f"{name}{round_number}", os.O_RDONLY) for name in ("read", "mapped"))
        written = open_file(mount / f"written{round_number}")
        os.write(written, b"kept")
        listed = open_file(mount / "listed", os.O_RDONLY)
        mapping = mmap.mmap(mapped, 0, prot=mmap.PROT_READ)
        os.stat(mount / "opened")
        with stopped(*nodes("store"), *nodes("meta")):
            calls = [
                in_thread(os.pread, read, MIB, 0),
                # A page fault in Python's own code would stop all its threads.
                in_thread(os.pwrite, os.memfd_create("copy"), mapping, 0),
                in_thread(os.listdir, listed),
                in_thread((mount / f"opened/{round_number}").read_bytes),
                in_thread(os.close, written),
            ]
            waiting_calls(4)
            mount.kill_server()
        assert [call.result(DEADLINE) for call in calls] == [content, MIB, ["file"], content, None]
        assert torchfs("cat", f"/written{round_number}") == b"kept"
        mapping.close()
        for file in (read, mapped, listed):
            os.close(file)
    made = open_file(mount / "made", os.O_RDONLY)
    with stopped(*nodes("meta")):
        making = in_thread(error_of, os.setxattr, made, "user.a", b"1", os.XATTR_CREATE)
        waiting_calls(1)
        mount.kill_server()
    # It fails if it has reached the server, and never because it was repeated.
    assert making.result(DEADLINE) in ("EIO", None)
    os.close(made)
    mount.unmount()


def a_server_that_waits_in_the_kernel_is_replaced():
    put("/file", os.urandom(MIB))
    mount = Mount("mnt", "--metrics", os.environ["TORCHFS_META"].split(":")[0] + ":9455")
    file = open_file(mount / "file", os.O_RDONLY)
    with stopped(*nodes("store")):
        reading = in_thread(os.pread, file, 4096, 0)
        waiting_calls(1)
        # The server invalidates the page, and waits for its read.
        os.truncate(Mount("other") / "file", MIB - 1)
        wait_until("the server waits", lambda: "D" in thread_states(mount.server()))
        first = mount.kill_server()
        assert mount.stats()["restarts"]["count"] == 1
        # Some kernels let SIGKILL end that wait.
        assert not has_ended(first) or "invalidate_inode_pages2_range_killable" in proc_text("kallsyms")
    assert len(reading.result(DEADLINE)) == 4096 and not (mount.cache / "mounts").exists()
    wait_until("the first server has ended", lambda: has_ended(first))
    os.close(file)
    mount.unmount()


def a_crash_loop_ends_the_mount():
    mount = Mount("mnt", "-o", "restarts=5")
    # No later server can map the journal.
    resource.prlimit(mount.keeper.pid, resource.RLIMIT_AS, (4096 * MIB, 4096 * MIB))
    assert failure_of_upgrade(mount, TORCHFS, [1]).endswith("the mount has ended: see its log")
    assert error_of(os.statvfs, mount.point) in ("ENOTCONN", "ECONNABORTED") and mount.keeper.wait(DEADLINE) == 1
    assert "5 times in a row" in mount.log.read_text() and error_of(os.statvfs, mount.point) == "ENOTCONN"
    torchfs("umount", mount.point)


def signals_and_unmounts_end_both_processes():
    def is_mounted():
        return f" {mount.point} " in proc_text("self/mounts")

    # One signal unmounts, and waits for the last user, whichever processes it reaches.
    for whom in ("keeper", "both", "server"):
        mount = Mount(whom)
        mount.kill_server()
        file, server = open_file(mount / "file"), mount.server()
        os.kill({"keeper": mount.keeper.pid, "both": -mount.keeper.pid, "server": server}[whom], signal.SIGTERM)
        wait_until("it is detached", lambda: not is_mounted())
        wait_until("it waits", lambda: "programs still use the mount" in mount.log.read_text())  # noqa: B023
        os.write(file, b"x")
        os.close(file)
        assert mount.keeper.wait(DEADLINE) == 0 and has_ended(server)
    # The server dies with its keeper, and the next mount gets its cache.
    mount = Mount("killed")
    server = mount.server()
    mount.keeper.kill()
    mount.keeper.wait()
    subprocess.run(["umount", "-l", mount.point], check=True)
    mount.log.unlink()
    assert Mount("killed").stats() and has_ended(server) and not (mount.cache / "mounts").exists()
    # In the background, also after an unmount during the restart.
    Path("background").mkdir()
    torchfs("mount", "--background", "--cache-dir", "background-cache", "background")
    with ExitStack() as undo:
        undo.callback(subprocess.run, ["umount", "-fl", "background"], stderr=subprocess.DEVNULL)
        keeper = int(os.getxattr("background", "system.torchfs.keeper").split()[0])
        os.kill(int(os.getxattr("background", "system.torchfs.pid")), signal.SIGKILL)
        assert Path("background/file").read_text() == "x" and os.readlink(f"/proc/{keeper}/cwd") == "/"
        server = int(os.getxattr("background", "system.torchfs.pid"))
        with stopped(keeper):
            os.kill(server, signal.SIGKILL)
            subprocess.run(["umount", "--no-canonicalize", "-i", "-l", Path("background").absolute()], check=True)
        wait_until("the keeper has ended", lambda: has_ended(keeper))
    assert Path("background-cache/mount.log").read_text().count("was killed") == 2


def a_mount_outlives_the_container_of_its_keeper():
    socket_path = Path("long" * 40, "socket").absolute()
    socket_path.parent.mkdir()

    def start_holder():
        holder = subprocess.Popen([TORCHFS, "mount-keeper", socket_path], stdout=subprocess.PIPE)
        undo.callback(holder.kill)
        return holder

    with ExitStack() as undo:
        holder = start_holder()
        mount = Mount("mnt", "--keeper", socket_path, "-o", "commit=0")
        script = "import sys; file = open(sys.argv[1], 'wb', 0); file.write(b'kept'); print(flush=True); input(); file.close()"
        writer = subprocess.Popen([sys.executable, "-c", script, mount / "file"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        writer.stdout.readline()
        for count in (1, 2):
            assert holder.stdout.readline() == b"holding\n"
            server = mount.server()
            os.killpg(mount.keeper.pid, signal.SIGKILL)
            wait_until("the container has ended", lambda: has_ended(server))  # noqa: B023
            paused = in_thread(mount.stats)
            mount.start()
            assert paused.result(DEADLINE)["restarts"]["causes"] == {"container": count}
            holder.kill()
            holder.wait()
            holder = start_holder()
        assert holder.stdout.readline() == b"holding\n"
        holder.terminate()
        writer.communicate(b"\n", DEADLINE)
        mount.unmount()
        assert (writer.returncode, holder.wait(DEADLINE), torchfs("cat", "/file")) == (0, 0, b"kept")


def a_mount_of_an_ordinary_user_survives():
    torchfs("chmod", "777", "/")
    # Whether ordinary users may open /dev/fuse depends on the machine.
    script = """
        chmod 755 .
        mkdir device
        mount -t tmpfs -o dev,mode=755 none device
        mknod -m 666 device/fuse c 10 229
        mount --bind device/fuse /dev/fuse
        mkdir -p device/home/mnt device/home/.config
        cp "$TORCHFS" device/torchfs
        cp -r "$TORCHFS_CREDENTIALS" device/home/.config/torchfs
        chown -R nobody device/home
        cd device/home
        exec setpriv --reuid nobody --clear-groups env -u TORCHFS_CREDENTIALS "HOME=$PWD" PATH=/usr/bin:/bin bash -ec "$0"
    """
    as_user = """
        trap 'fusermount3 -quz mnt || true' EXIT
        for linux in 5.15 99.0; do
            TORCHFS_ASSUME_LINUX=$linux ../torchfs --quiet mount --background mnt
            python3 -c 'if True:
                import os
                with open("mnt/log", "ab", buffering=0) as log:
                    log.write(b"before ")
                    server = int(os.getxattr("mnt", "system.torchfs.pid"))
                    os.kill(server, 9)
                    while os.path.exists(f"/proc/{server}"):
                        pass
                    log.write(b"after ")'
            [ $linux = 5.15 ] || ../torchfs --quiet mount --upgrade mnt
            ../torchfs umount mnt
        done
    """
    subprocess.run(["bash", "-ec", script, as_user], check=True, timeout=2 * DEADLINE)
    assert torchfs("cat", "/log") == b"before after " * 2


if __name__ == "__main__":
    run_scenarios(globals())
