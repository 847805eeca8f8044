"""make_level_fixture.py PROGRAM LEVEL STEM: like make_fixture.py, for the format levels 2 to 6, which no release has had.

PROGRAM is that of 0.7, which can hold a new cluster at such a level. The fixture has no cache.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

from make_fixture import listing, pack, write_files
from processes import Cluster

# From the next level on, an overwrite takes an inode number for the earlier version.
LAST_LEVEL_WITHOUT_VERSIONS = 6


def write_and_list(cluster: Cluster, level: int) -> str:
    cluster.start("--format-level", level)
    cluster.mount()
    write_files(cluster)
    return list_and_kill(cluster)


def write_only_to_the_log(cluster: Cluster, level: int) -> str:
    """As after a power cut, the state of each node lacks acknowledged entries.

    They overwrite a file, create another one, and commit to that. A replay with the rules of a later level gives the new
    file another inode number than its commit names.
    """
    states = list(cluster.directory.glob("meta-*/state"))
    for state in states:
        shutil.copytree(state, state.with_name("earlier-state"))

    cluster.start("--format-level", level)
    cluster.mount()
    (cluster.mountpoint / "scratch/log").write_text("overwritten")
    (cluster.mountpoint / "scratch/only in the log").write_text("committed to the new file")
    listed = list_and_kill(cluster)

    for state in states:
        shutil.rmtree(state)
        state.with_name("earlier-state").rename(state)
    return listed


def list_and_kill(cluster: Cluster) -> str:
    listed = listing(cluster.mountpoint)
    cluster.unmount()
    cluster.kill(*cluster.processes)
    shutil.rmtree(cluster.cache)
    return listed


def main(program: str, level: int, stem: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        with Cluster(program, directory, metas=3, stores=4) as cluster:
            listed = write_and_list(cluster, level)
            if level == LAST_LEVEL_WITHOUT_VERSIONS:
                listed = write_only_to_the_log(cluster, level)
        Path(f"{stem}.txt").write_text(listed)
        pack(directory, stem)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        raise SystemExit(__doc__)
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
