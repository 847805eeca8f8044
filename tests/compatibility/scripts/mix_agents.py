"""mix_agents.py COMMIT PROGRAM: runs a job with the present package and a running agent of a release, and the reverse.

PROGRAM is the present program. The script builds that of COMMIT, or takes it from TORCHFS.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from processes import Cluster

SCRIPTS = Path(__file__).resolve().parent
ROOT = SCRIPTS.parents[2]
JOB_SECONDS_MAX = 600


class Release(NamedTuple):
    name: str
    program: str
    package: Path


def check_out(commit: str, directory: Path) -> Release:
    directory.mkdir()
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
    subprocess.run(["tar", "-xC", directory], input=archive, check=True)
    program = os.environ.get("TORCHFS")
    if not program:
        subprocess.run(["cargo", "build", "--release", "--target-dir", "target"], cwd=directory, check=True)
        program = str(directory / "target/release/torchfs")
    return Release(commit, os.path.abspath(program), directory / "torchfs-py")


def run_job(cluster: Cluster, python: str, *, package: Release, agent: Release, installed: Release) -> None:
    """`installed` has the program that the package finds. If that is of another release, it may start an agent of its own."""
    print(f"package of {package.name}, running agent of {agent.name}, program of {installed.name}: ", end="", flush=True)
    directory = Path(tempfile.mkdtemp(dir=cluster.directory))
    path = f"/{directory.name}"
    cluster.run("mkdir", "-p", f"{path}/write-back")
    cluster.run("policy", "set", f"{path}/write-back", "--write-back")
    environment = {
        **cluster.env,
        "TORCHFS_BIN": installed.program,
        "TORCHFS_AGENT_DIR": str(directory),
        "TORCHFS_CACHE_DIR": str(directory / "cache"),
        "PYTHONPATH": f"{package.package}/src:{package.package}/tests/metadata",
    }

    def run(*words: str | Path) -> str:
        done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=JOB_SECONDS_MAX)
        if done.returncode != 0:
            raise SystemExit(f"{' '.join(map(str, words))} failed: {done.stderr}")
        return done.stdout

    try:
        running = json.loads(run(agent.program, "agent", "start", "--json"))["pid"]
        used = int(run(python, "-B", SCRIPTS / "agent_job.py", f"torchfs://{path}"))
        if used != running and installed == agent:
            raise SystemExit("the job has not used the running agent")
        if cluster.run("cat", f"{path}/write-back/at-exit") != "stored":
            raise SystemExit("the last file of the job is not stored")
    finally:
        for release in (installed, agent):
            run(release.program, "agent", "stop")
    print("passed" if used == running else "passed, with a second agent")


def main(commit: str, program: str) -> None:
    python = subprocess.check_output([ROOT / "torchfs-py/environment"], text=True).strip()
    present = Release("this tree", os.path.abspath(program), ROOT / "torchfs-py")
    # The path of a socket has at most 107 bytes.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        earlier = check_out(commit, Path(directory, "release"))
        with Cluster(present.program, Path(directory), metas=1, stores=3) as cluster:
            cluster.start()
            for package, agent in [(present, earlier), (earlier, present)]:
                for installed in (agent, package):
                    run_job(cluster, python, package=package, agent=agent, installed=installed)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        raise SystemExit(__doc__)
    main(*sys.argv[1:])
