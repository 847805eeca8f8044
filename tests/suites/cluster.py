"""A cluster of real processes on loopback, its mounts, and the faults injected into it."""

import errno
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from harness import Failed, expect, run, wait_until

METAS, STORES = 3, 6
# How long names and attributes may be outdated (docs/mount/posix.md), plus a margin for a busy machine.
STALE_SECONDS = 1.5


class Node:
    """A process that can be restarted after it was killed."""

    def __init__(self, name, command, log):
        self.name, self.command, self.log, self.process = name, [str(part) for part in command], log, None
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def take_away(self, how):
        """Kills the process with SIGKILL, or suspends it with SIGSTOP."""
        expect(self.process.poll() is None, f"{self.name} ended by itself with {self.process.returncode}")
        self.process.send_signal(how)
        if how == signal.SIGKILL:
            self.process.wait()

    def bring_back(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
        else:
            self.start()

    def end(self):
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()


class Mount:
    """A mount of the file system, with its own process and cache."""

    def __init__(self, cluster, name, options=(), wrapper=()):
        self.cluster, self.point, self.cache = cluster, cluster.directory / name, cluster.directory / f"{name}.cache"
        self.command = [*wrapper, cluster.binary, "mount", self.point, "--cache-dir", self.cache, *options]
        self.log, self.process = cluster.directory / f"{name}.log", None
        self.point.mkdir()
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen([str(part) for part in self.command], stdin=subprocess.DEVNULL, stdout=log,
                                            stderr=log, env=self.cluster.environment)
        wait_until(f"{self.point} is mounted", lambda: self.process.poll() is not None or os.path.ismount(self.point))
        expect(self.process.poll() is None, f"the mount ended: {self.log.read_text()[-400:]}")

    @property
    def server_pid(self):
        """The process that answers the kernel. `process` is its keeper."""
        return int(os.getxattr(self.point, "system.torchfs.pid"))

    def stop(self):
        """Unmounts like a user. Fails if any data could not be committed."""
        self.cluster.torchfs("umount", self.point)
        code = self.process.wait(timeout=30)
        expect(code == 0, f"the mount's process ended with {code}: {self.log.read_text()[-400:]}")

    def remount(self):
        """Mounts again with an empty cache, so that all reads go to the cluster."""
        self.stop()
        shutil.rmtree(self.cache)
        self.start()

    def abort(self):
        """Detaches the mount and kills its process, so that waiting programs get an error."""
        subprocess.run(["umount", "-l", self.point], stderr=subprocess.DEVNULL)
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()


class Cluster:
    """Three metadata nodes and several storage nodes, 4+2, in a temporary directory."""

    def __init__(self, binary, stores=STORES, meta_options=(), meta_count=METAS, address=None):
        self.binary, self.mounts, self.background, self.at_end, self.why = binary, [], [], [], None
        self.directory = Path(tempfile.mkdtemp(prefix="suite-"))
        os.chmod(self.directory, 0o755)
        pid = os.getpid()
        self.address = address or f"127.{1 + pid % 250}.{pid // 250 % 250}.1"
        metas = [f"{self.address}:{7100 + number}" for number in range(1, meta_count + 1)]
        peers = ",".join(f"{number}={meta}" for number, meta in enumerate(metas, 1))
        self.environment = {**os.environ, "TORCHFS_META": ",".join(metas)}
        self.metas = [self.node(f"meta-{number}", "meta", "--id", number, "--listen", meta, "--peers", peers,
                                *meta_options)
                      for number, meta in enumerate(metas, 1)]
        self.stores = []
        for _ in range(stores):
            self.add_store()

    def add_store(self):
        number = 1 + max((int(store.name.removeprefix("store-")) for store in self.stores), default=0)
        address = f"{self.address}:{7200 + number}"
        self.stores.append(self.node(f"store-{number}", "store", "--listen", address, "--meta",
                                     self.environment["TORCHFS_META"], "--domain", f"host=h{number}"))

    def node(self, name, *arguments):
        command = [self.binary, *arguments, "--data", self.directory / name]
        return Node(name, command, self.directory / f"{name}.log")

    def torchfs(self, *arguments, deadline=180):
        return run(self.binary, *arguments, deadline=deadline, env=self.environment)

    def status(self):
        """Returns the status of the cluster, or None while it has no leader."""
        try:
            # The exit codes 6, 7 and 11 report the safety of the files.
            codes = (0, 6, 7, 11)
            return json.loads(run(self.binary, "status", "--json", deadline=30, codes=codes, env=self.environment))
        except (Failed, ValueError):
            return None

    def is_whole(self):
        status = self.status()
        metas = [meta["state"] for meta in status["metas"]] if status else []
        stores = [store["state"] for store in status["stores"]] if status else []
        return sorted(metas) == ["follower"] * (len(self.metas) - 1) + ["leader"] and stores == ["up"] * len(self.stores)

    def wait_until_whole(self):
        wait_until("every node is up", self.is_whole)

    def try_write_back(self):
        """Turns write-back on for the whole file system. Returns whether the cluster has accepted that."""
        try:
            self.torchfs("policy", "set", "/", "--write-back")
        except Failed:
            return False
        return True

    def leader(self):
        """Returns the current leader."""
        found = []
        wait_until("there is a leader", lambda: found.append(self.status()) or (found[-1] and found[-1]["leader"]))
        return self.metas[found[-1]["leader"]["id"] - 1]

    def mount(self, name, options=(), wrapper=()):
        self.mounts.append(Mount(self, name, options, wrapper))
        return self.mounts[-1]

    def begin(self, background):
        self.background.append(background)
        background.start()

    def abort(self, why):
        """Ends all waiting on the mounts. `close` then reports the reason."""
        self.why = why
        for mount in self.mounts:
            mount.abort()

    def close(self):
        """Unmounts everything and stops the nodes. Fails if a mount or node failed earlier."""
        expect(not self.why, self.why)
        rounds = [each.finish() for each in self.background]
        for mount in self.mounts:
            mount.stop()
        ended = [node.name for node in self.metas + self.stores if node.process.poll() is not None]
        expect(not ended, f"ended by themselves: {ended}")
        logs = {log.name: log.read_text(errors="replace") for log in self.directory.glob("*.log")}
        panicked = [name for name, text in logs.items() if "panicked" in text]
        expect(not panicked, f"panicked: {panicked}")
        return ", ".join(rounds)

    def end(self, keep_logs):
        for each in self.background:
            each.enough.set()
        for mount in self.mounts:
            mount.abort()
        for node in self.metas + self.stores:
            node.end()
        for clean in self.at_end:
            clean()
        for path in self.directory.iterdir():
            if not (keep_logs and path.suffix == ".log"):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        if keep_logs:
            print(f"logs: {self.directory}")
        else:
            self.directory.rmdir()


class Background(threading.Thread):
    """A task that runs beside a suite until it is stopped, and may report an error."""

    def __init__(self):
        super().__init__(daemon=True)
        self.enough, self.rounds, self.error = threading.Event(), 0, None

    def run(self):
        try:
            while not self.enough.is_set():
                self.round()
                self.rounds += 1
        except Exception as error:  # told by finish(), which the suite calls
            self.error = error

    def finish(self):
        self.enough.set()
        self.join(180)
        expect(not self.is_alive(), f"{type(self).__name__} hangs")
        expect(not self.error, f"{type(self).__name__}: {self.error!r}")
        return f"{type(self).__name__}: {self.rounds} rounds"


class Faults(Background):
    """Repeatedly stops and restarts two storage nodes and the leader. A majority and four storage nodes remain.

    It is always the same pair of storage nodes. Stripes written while two nodes were away have no redundancy left for
    two others."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster, self.pair = cluster, random.sample(cluster.stores, 2)
        hows = (signal.SIGKILL, signal.SIGSTOP)
        self.hows = itertools.cycle(itertools.product(hows, hows))

    def round(self):
        of_stores, of_leader = next(self.hows)
        for store in self.pair:
            store.take_away(of_stores)
        time.sleep(1.5)
        leader = self.cluster.leader()
        leader.take_away(of_leader)
        time.sleep(3)
        leader.bring_back()
        time.sleep(1)
        for store in self.pair:
            store.bring_back()
        self.cluster.wait_until_whole()
        self.enough.wait(2)


class Onlooker(Background):
    """Reads everything through another mount meanwhile, and so caches all data that may become outdated."""

    def __init__(self, point):
        super().__init__()
        self.point = point

    def round(self):
        for directory, directories, files in os.walk(self.point):
            for name in files + directories:
                if self.enough.wait(0.003):
                    return
                self.look(os.path.join(directory, name))
        self.enough.wait(0.2)

    def look(self, path):
        try:
            about = os.lstat(path)
            if about.st_size < 1 << 20 and about.st_mode & 0o170000 == 0o100000:
                with open(path, "rb") as file:
                    file.read()
        except OSError as error:
            # The path was just removed, or is too long for an absolute lookup.
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG):
                raise
