"""Two mounts of one cluster: random changes on either mount, compared with a plain dictionary.

An open sees all data closed elsewhere. Names and attributes may be outdated by a second (docs/mount/posix.md)."""

import functools
import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import STALE_SECONDS, Background
from harness import expect, python

SECONDS = int(os.environ.get("SUITE_COHERENCE_SECONDS", "120"))
NAMES = [f"{directory}/{name}" for directory in ("a", "b") for name in "stuvwxyz"]


def cases(report, cluster, faults):
    processes = [cluster.mount("mnt"), cluster.mount("other")]
    mounts = [process.point for process in processes]
    for seed in (1, 2):
        report.case(f"changes-{seed}", functools.partial(changes, mounts, seed), deadline=SECONDS * 4)
    report.case("counter", functools.partial(counter, mounts), deadline=SECONDS * 4)
    report.case("counter-naps", functools.partial(napping, processes, functools.partial(counter, mounts)), deadline=SECONDS * 4)
    report.case("mutex", functools.partial(mutex, mounts), deadline=SECONDS * 4)
    report.case("log", functools.partial(log, mounts), deadline=SECONDS * 4)
    report.case("checkpoint", functools.partial(checkpoint, mounts), deadline=SECONDS * 4)


class File:
    """The expected content of a file, independent of its names."""

    def __init__(self, content):
        self.content, self.bits, self.links = content, 0o644, 1


class Pair:
    """The expected state of both mounts, with the time and mount of each name's last change."""

    def __init__(self, mounts, seed):
        self.mounts, self.random, self.files, self.changed = mounts, random.Random(seed), {}, {}
        self.directories = [mount / f"changes-{seed}" for mount in mounts]
        for directory in "ab":
            os.makedirs(self.directories[0] / directory)
        time.sleep(STALE_SECONDS)

    def fresh(self, name, mount):
        """Returns whether this mount may still have outdated information on the name."""
        other, when = self.changed.get(name, (mount, 0))
        return other != mount and time.monotonic() - when < STALE_SECONDS

    def pick(self, mount, names):
        """Returns a name on which this mount must be up to date."""
        known = [name for name in names if not self.fresh(name, mount)]
        return self.random.choice(known) if known else None

    def name_changed(self, name, mount):
        self.changed[name] = (mount, time.monotonic())

    def content(self):
        return self.random.randbytes(self.random.choice((0, 1, 100, 4096, 70_000, 300_000)))


def changes(mounts, seed):
    pair, done, end = Pair(mounts, seed), 0, time.monotonic() + SECONDS
    kinds = (replace, append, patch, cut, remove, rename, link, mode, look)
    while time.monotonic() < end:
        mount = pair.random.randrange(2)
        pair.random.choices(kinds, (4, 2, 2, 1, 2, 2, 1, 1, 6))[0](pair, mount)
        done += 1
        if done % 50 == 0:
            time.sleep(STALE_SECONDS)
            compare(pair)
    return f"{done} changes and looks"


def replace(pair, mount):
    if name := pair.pick(mount, NAMES):
        content = pair.content()
        with open(pair.directories[mount] / name, "wb") as file:
            file.write(content)
        if name in pair.files:
            pair.files[name].content = content
        else:
            pair.files[name] = File(content)
            pair.name_changed(name, mount)


def existing(pair, mount):
    return pair.pick(mount, sorted(pair.files))


def append(pair, mount):
    if name := existing(pair, mount):
        more = pair.content()
        with open(pair.directories[mount] / name, "ab") as file:
            file.write(more)
        pair.files[name].content += more


def patch(pair, mount):
    if name := existing(pair, mount):
        content, part = pair.files[name].content, pair.content()
        at = pair.random.randrange(len(content) + 1)
        with open(pair.directories[mount] / name, "r+b") as file:
            file.seek(at)
            file.write(part)
        pair.files[name].content = content[:at] + part + content[at + len(part):]


def cut(pair, mount):
    if name := existing(pair, mount):
        content = pair.files[name].content
        size = pair.random.randrange(len(content) + 5000)
        with open(pair.directories[mount] / name, "r+b") as file:
            file.truncate(size)
        pair.files[name].content = content[:size].ljust(size, b"\0")


def remove(pair, mount):
    if name := existing(pair, mount):
        os.unlink(pair.directories[mount] / name)
        pair.files.pop(name).links -= 1
        pair.name_changed(name, mount)


def rename(pair, mount):
    old, new = existing(pair, mount), pair.pick(mount, NAMES)
    # rename(2) between two names of one file changes neither.
    if old and new and pair.files[old] is not pair.files.get(new):
        os.rename(pair.directories[mount] / old, pair.directories[mount] / new)
        if new in pair.files:
            pair.files[new].links -= 1
        pair.files[new] = pair.files.pop(old)
        pair.name_changed(old, mount)
        pair.name_changed(new, mount)


def link(pair, mount):
    old, new = existing(pair, mount), pair.pick(mount, NAMES)
    if old and new and new not in pair.files:
        os.link(pair.directories[mount] / old, pair.directories[mount] / new)
        pair.files[new] = pair.files[old]
        pair.files[new].links += 1
        pair.name_changed(new, mount)


def mode(pair, mount):
    if name := existing(pair, mount):
        bits = pair.random.choice((0o600, 0o644, 0o640, 0o755))
        os.chmod(pair.directories[mount] / name, bits)
        pair.files[name].bits = bits


def look(pair, mount):
    """Checks close-to-open consistency, so it does not wait."""
    if name := existing(pair, mount):
        with open(pair.directories[mount] / name, "rb") as file:
            found = file.read()
        expected = pair.files[name].content
        expect(found == expected, f"{name}: mount {mount} reads {len(found)} bytes, {len(expected)} were closed before")


def compare(pair):
    for mount, directory in enumerate(pair.directories):
        names = sorted(f"{sub}/{name}" for sub in "ab" for name in os.listdir(directory / sub))
        expect(names == sorted(pair.files), f"mount {mount} lists {names}, there are {sorted(pair.files)}")
        for name, file in pair.files.items():
            about, told = os.stat(directory / name), f"{name}: mount {mount} says"
            expect(about.st_size == len(file.content), f"{told} {about.st_size} bytes, not {len(file.content)}")
            expect(about.st_mode & 0o7777 == file.bits, f"{told} mode {about.st_mode:o}, not {file.bits:o}")
            expect(about.st_nlink == file.links, f"{told} {about.st_nlink} links, not {file.links}")
            expect((directory / name).read_bytes() == file.content, f"{name}: mount {mount} reads other bytes")


def counter(mounts):
    """The mounts increment a number in turns and close the file each time. Each must read the latest number."""
    name, turns, end = f"counter-{time.monotonic()}", 0, time.monotonic() + SECONDS / 2
    (mounts[0] / name).write_text("0")
    time.sleep(STALE_SECONDS)
    while time.monotonic() < end:
        path = mounts[turns % 2] / name
        found = int(path.read_text())
        expect(found == turns, f"turn {turns} finds {found}")
        turns += 1
        path.write_text(str(turns))
    return f"{turns} turns"


MUTEX = """
import os, sys, time
directory, end, turns = sys.argv[1], time.monotonic() + float(sys.argv[2]), 0
lock, counter = os.path.join(directory, "lock"), os.path.join(directory, "counter")
def take():
    try:
        os.mkdir(lock)
        return True
    except FileExistsError:
        return False
while time.monotonic() < end:
    while not take():
        time.sleep(0.002)
    with open(counter) as file:
        number = int(file.read())
    with open(counter, "w") as file:
        file.write(str(number + 1))
    os.rmdir(lock)
    turns += 1
print(turns)
"""


def mutex(mounts):
    """Two programs on each mount increment a number, with a directory as the lock. No increment is lost."""
    (mounts[0] / "mutex").mkdir()
    (mounts[0] / "mutex" / "counter").write_text("0")
    time.sleep(STALE_SECONDS)
    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(python, MUTEX, mount / "mutex", SECONDS / 2) for mount in 2 * mounts]
        turns = sum(int(worker.result()) for worker in workers)
    found = int((mounts[0] / "mutex" / "counter").read_text())
    expect(found == turns, f"{turns} were added and {found} are there")
    return f"{turns} turns"


class Naps(Background):
    """Suspends one mount or the other for a moment. It then continues with an outdated idea of the time."""

    def __init__(self, processes):
        super().__init__()
        self.processes = processes

    def round(self):
        process = random.choice(self.processes).process
        process.send_signal(signal.SIGSTOP)
        time.sleep(random.uniform(0.01, 2))
        process.send_signal(signal.SIGCONT)
        self.enough.wait(random.uniform(0.01, 0.5))


def napping(processes, work):
    naps = Naps(processes)
    naps.start()
    try:
        told = work()
    finally:
        rounds = naps.finish()
    return f"{told}, {rounds}"


def log(mounts):
    """Lines are appended in turns, with fsync instead of close, and read through the other mount."""
    name, lines, end = "log", [], time.monotonic() + SECONDS / 4
    (mounts[0] / name).touch()
    time.sleep(STALE_SECONDS)
    with open(mounts[0] / name, "ab", buffering=0) as writer:
        while time.monotonic() < end:
            lines.append(b"line %d\n" % len(lines))
            writer.write(lines[-1])
            os.fsync(writer.fileno())
            found = (mounts[1] / name).read_bytes()
            expect(found == b"".join(lines), f"{len(found)} bytes after {len(lines)} lines of {sum(map(len, lines))}")
    return f"{len(lines)} lines"


def checkpoint(mounts):
    """A file is replaced by rename on one mount. The other sees the old or the new file, complete, and the new one
    within a second."""
    name, versions, end = "checkpoint", 0, time.monotonic() + SECONDS / 4
    while time.monotonic() < end:
        versions += 1
        content = b"%09d" % versions * 20_000
        (mounts[0] / "checkpoint.new").write_bytes(content)
        os.rename(mounts[0] / "checkpoint.new", mounts[0] / name)
        since = time.monotonic()
        while versions > 1 or time.monotonic() - since > STALE_SECONDS:
            began = time.monotonic()
            found = (mounts[1] / name).read_bytes()
            whole = len(found) == len(content) and found == found[:9] * 20_000
            expect(whole, f"a mixture: {found[:9]}, {len(found)} bytes")
            if found == content:
                break
            expect(began - since < STALE_SECONDS, f"version {found[:9]} is seen long after {versions} replaced it")
    shutil.copy(mounts[1] / name, mounts[0] / "copy")
    return f"{versions} versions"
