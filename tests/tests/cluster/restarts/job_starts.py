"""Commands and ranks that start while the machine is busy, or metadata pauses."""

import os
import subprocess
import sys
import time
from pathlib import Path

from mounts import DEADLINE, TORCHFS, nodes, put, run_scenarios, stopped, torchfs

COMMAND = [TORCHFS, "cat", "/file"]
RANK = [sys.executable, "-c", "import os, torchfs; os.write(1, *torchfs.read_many(['torchfs:///file']))"]


def start(command, **variables):
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env={**os.environ, **variables})


def check(processes):
    failures = [errors for printed, errors in (it.communicate(timeout=2 * DEADLINE) for it in processes) if printed != b"content"]
    assert not failures, (len(failures), failures[0])


def a_job_that_starts_in_a_pause_waits():
    check([start(RANK)])
    token = torchfs("token", "create", "client").decode().strip()
    # The keyring does not know this spelling, so only an answer of the node chooses the certificate.
    alias = os.environ["TORCHFS_META"].replace(":", ":0")
    with stopped(*nodes("meta")):
        torchfs("agent", "start")
        waiting = [start(COMMAND), start(COMMAND, TORCHFS_META=alias), start(RANK), start(RANK, AWS_PROFILE="another-agent")]
        joining = start([TORCHFS, "connect", token], TORCHFS_CREDENTIALS="keys")
        time.sleep(7)
    check(waiting)
    assert joining.wait(DEADLINE) == 0, joining.stderr.read()


def a_crowd_of_commands_and_ranks_starts_at_once():
    # Compiles the package once.
    subprocess.run([sys.executable, "-c", "from torchfs import read_many"], check=True)
    gate, opener = os.pipe()
    os.dup2(gate, 0)
    # A real cluster has its own CPUs. With equal priority, the crowd would starve the metadata node.
    waiter = ["nice", "-n", "10", "sh", "-c", 'read line; exec "$@"', "sh"]
    crowd = [start([*waiter, *command]) for command in [COMMAND] * 200 + [RANK] * 64]
    os.close(opener)
    check(crowd)


if __name__ == "__main__":
    package, here = Path(__file__).parents[4] / "torchfs-py/src", os.getcwd()
    os.environ.update(PYTHONPATH=str(package), PYTHONPYCACHEPREFIX=here, TORCHFS_BIN=TORCHFS)
    os.environ.update(TORCHFS_AGENT_DIR=here, TORCHFS_CACHE_DIR=f"{here}/caches")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    put("/file", b"content")
    try:
        run_scenarios(globals())
    finally:
        torchfs("agent", "stop")
