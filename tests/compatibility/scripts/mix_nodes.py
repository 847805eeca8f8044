"""mix_nodes.py COMMIT PROGRAM: upgrades a cluster of a release node by node, while clients of both releases write.

While their metadata nodes are mixed, each release takes the leadership from the other after a stop and after a kill, and gets
a snapshot from it. PROGRAM is the present program. The script builds that of COMMIT, or takes it from TORCHFS.
"""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from mix_agents import check_out
from processes import DEADLINE_SECONDS, Cluster, wait_until

# A log is purged after 20,000 entries. A node without a directory then needs a snapshot.
ENTRIES = 21_000
ELECTIONS_MAX = 40
# What openraft logs after it has installed a snapshot, and the filter that shows it.
INSTALLED = "Done install complete snapshot"
LOG_FILTER = "warn,torchfs=info,openraft=error,openraft::core::sm::worker=info,tarpc=error"
VOTES = "has caught up and may vote"


class MixedCluster:
    """Restarts the nodes of a cluster with the program of either release."""

    def __init__(self, cluster: Cluster, programs: dict[str, str]) -> None:
        self.cluster, self.programs = cluster, programs
        self.releases = dict.fromkeys(cluster.processes, "old")
        self.commands = {name: list(map(str, process.args))[1:] for name, process in cluster.processes.items()}

    def metas(self) -> list[Any]:
        return [meta for listed in self.cluster.json("meta", "ls") for meta in listed]

    def leader(self) -> str:
        """Waits until all nodes are up and vote."""
        leaders = []

        def is_whole() -> bool:
            metas = self.metas()
            leaders[:] = [f"meta-{meta['id']}" for meta in metas if meta["role"] == "leader"]
            followers = [meta for meta in metas if (meta["role"], meta["state"]) == ("voter", "up")]
            return (len(leaders), len(followers)) == (1, 2) and self.cluster.stores_in("up") == self.cluster.stores

        wait_until("all nodes are up", is_whole)
        return leaders[0]

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        process = self.cluster.processes.pop(name)
        process.send_signal(number)
        process.wait(DEADLINE_SECONDS)

    def start(self, name: str, release: str) -> None:
        self.releases[name] = release
        self.cluster.spawn(name, *self.commands[name], "--log", LOG_FILTER, program=self.programs[release])

    def upgrade(self, name: str) -> None:
        self.stop(name)
        self.start(name, "new")
        self.leader()
        print(f"upgraded {name}", flush=True)

    def replace_leader(self, number: signal.Signals) -> tuple[str, str]:
        """Returns the releases of the leader and of its successor."""
        former, began = self.leader(), time.monotonic()
        self.stop(former, number)
        wait_until("another node leads", lambda: any(meta["role"] == "leader" for meta in self.metas()))
        seconds = time.monotonic() - began
        self.start(former, self.releases[former])
        change = self.releases[former], self.releases[self.leader()]
        print(f"{number.name} to the leader: {change[0]} to {change[1]} in {seconds:.1f} s", flush=True)
        return change

    def elect(self, number: signal.Signals, change: tuple[str, str]) -> None:
        if not any(self.replace_leader(number) == change for _ in range(ELECTIONS_MAX)):
            raise SystemExit(f"in {ELECTIONS_MAX} elections, no {change[1]} node has followed a {change[0]} leader")

    def send_snapshot(self, sender: str, receiver: str) -> None:
        if self.releases[self.leader()] != sender:
            self.elect(signal.SIGKILL, (receiver, sender))
        name = next(name for name, release in self.releases.items() if name.startswith("meta") and release == receiver)
        self.stop(name)
        directory, log = self.cluster.directory / name, self.cluster.directory / f"{name}.log"
        shutil.rmtree(directory)
        log.write_text("")
        self.start(name, receiver)
        wait_until(f"{name} has installed a snapshot", lambda: INSTALLED in log.read_text())
        wait_until(f"{name} votes again", lambda: VOTES in log.read_text())
        if self.releases[self.leader()] != sender:
            raise SystemExit("the leader has changed during the transfer of a snapshot")
        print(f"snapshot: {sender} to {receiver}", flush=True)


def write(cluster: Cluster, release: str, program: str, stop: threading.Event) -> list[str]:
    """Stores files that contain their path. Each `put` must succeed."""
    paths = []
    for path in itertools.takewhile(lambda _: not stop.wait(0.05), (f"/written/{release}-{n}" for n in itertools.count())):
        put = [program, "-q", "put", "-", path]
        subprocess.run(put, input=path.encode(), env=cluster.env, timeout=DEADLINE_SECONDS, check=True)
        paths.append(path)
    return paths


def upgrade(mixed: MixedCluster) -> None:
    for name in ["meta-1", "meta-2"]:
        mixed.upgrade(name)
        for sender, receiver in [("old", "new"), ("new", "old")]:
            mixed.elect(signal.SIGKILL, (receiver, sender))
            mixed.send_snapshot(sender, receiver)
            # A stopped leader prefers the follower with the lowest id, so only the first mix has both directions.
            if name == "meta-1" or sender == "old":
                mixed.elect(signal.SIGTERM, (sender, receiver))
    for name in [name for name, release in mixed.releases.items() if release == "old"]:
        mixed.upgrade(name)


def main(commit: str, program: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        programs = {"old": check_out(commit, directory / "release").program, "new": os.path.abspath(program)}
        with Cluster(programs["old"], directory, metas=3, stores=4) as cluster, ThreadPoolExecutor() as pool:
            cluster.start()
            cluster.run("mkdir", "/written", "/entries")
            names = [f"/entries/{number}" for number in range(ENTRIES)]
            for first in range(0, ENTRIES, 1000):
                cluster.run("mkdir", *names[first : first + 1000])
            stop = threading.Event()
            writers = [pool.submit(write, cluster, release, program, stop) for release, program in programs.items()]
            try:
                upgrade(MixedCluster(cluster, programs))
            finally:
                stop.set()
            paths = [path for writer in writers for path in writer.result()]
            cluster.program = programs["new"]
            if not paths or cluster.run("cat", *paths) != "".join(paths):
                raise SystemExit("the written files have other content")
            if len(cluster.run("ls", "/entries").split()) != ENTRIES:
                raise SystemExit("directories from before the upgrade are missing")
            cluster.run("fsck")
            print(f"passed: all {len(paths)} writes succeeded, and are stored")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        raise SystemExit(__doc__)
    main(*sys.argv[1:])
