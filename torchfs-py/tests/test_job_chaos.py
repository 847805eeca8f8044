"""Whole jobs under faults. Exit code 0 means that every closed file is stored, and no job ever gets a wrong sample.

The end of each job kills its agent, as that of a container does. TORCHFS_JOB_CHAOS_SEEDS=N runs all combinations N times,
or as many as begin within TORCHFS_SEARCH_SECONDS.
"""

import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from chaos_job import SAMPLES, content, shard
from cluster import BINARY
from full_disks import FillableCluster, filled, small_disk
from urls import TESTS

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

KINDS = "fork", "threads", "spawn", "executor", "ranks"
# A job must succeed under these.
HARMLESS = "none", "SIGUSR1", "SIGTERM", "replaced shard", "full cache"
FAULTS = *HARMLESS, "killed agent", "killed agent, slow storage", "full cluster", "full cache and cluster"
COVERING = [
    ("ranks", "killed agent", True),
    ("executor", "killed agent, slow storage", True),
    ("threads", "full cluster", True),
    ("spawn", "full cache and cluster", True),
    ("fork", "full cache", True),
    ("threads", "SIGTERM", True),
    ("ranks", "replaced shard", False),
    ("executor", "SIGUSR1", False),
    ("threads", "killed agent", False),
    ("spawn", "none", False),
    ("fork", "full cluster", False),
]


def rounds():
    """Kind, fault, write-back and seed. By default each fault, and each kind in both modes."""
    if seeds := int(os.environ.get("TORCHFS_JOB_CHAOS_SEEDS", "0")):
        # Shuffled, so that a run with a time limit has all kinds.
        jobs = list(itertools.product(KINDS, FAULTS, [True, False], range(seeds)))
        return random.sample(jobs, len(jobs))
    assert {fault for _, fault, _ in COVERING} == set(FAULTS)
    assert {(kind, write_back) for kind, _, write_back in COVERING} == set(itertools.product(KINDS, [True, False]))
    return [(*job, 0) for job in COVERING]


@pytest.fixture(scope="module")
def fillable(tmp_path_factory):
    if not BINARY:
        pytest.skip("no real cluster: TORCHFS names no binary")
    with ExitStack() as stack:
        yield FillableCluster(tmp_path_factory.mktemp("chaos"), stack)


def signal_agents(folder, number):
    """Sends a signal to the agents of one job. Returns their number."""
    found = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_agent = b"\0agent\0run\0" in (process / "cmdline").read_bytes()
            if is_agent and f"TORCHFS_AGENT_DIR={folder}/".encode() in (process / "environ").read_bytes():
                os.kill(int(process.name), number)
                found += 1
    return found


def kill_group(pid):
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def ledger(folder):
    return [line.split() for line in (folder / "ledger").read_text().splitlines()]


def inject(fault, cluster, folder, stack):
    if fault.startswith("SIG"):
        assert signal_agents(folder, signal.Signals[fault])
    if fault == "replaced shard":
        (folder / "shard").write_bytes(shard(range(1, SAMPLES + 1)))
        cluster.run("put", folder / "shard", f"/{folder.name}.tar")
    if "cache" in fault:
        stack.enter_context(filled(folder / "disk"))
    if "cluster" in fault:
        stack.enter_context(filled(cluster.disk))
    if fault == "killed agent, slow storage":
        # The second half of the job begins while nothing can be stored.
        cluster.signal_stores(signal.SIGSTOP)
        (folder / "go").touch()
        time.sleep(0.5)
    if fault.startswith("killed"):
        signal_agents(folder, signal.SIGKILL)
    cluster.signal_stores(signal.SIGCONT)


def run_job(cluster, folder, directory, kind, fault, generator):
    """Returns the job's exit code."""
    (folder / "ledger").touch()
    environment = {
        **cluster.environment, "TORCHFS_BIN": BINARY, "TORCHFS_AGENT_DIR": f"{folder}/run", "TORCHFS_AGENT_IDLE": "60s",
        "TORCHFS_CACHE_DIR": f"{folder}/disk/cache", "TORCHFS_CACHE_SIZE": "16MiB", "GLOO_SOCKET_IFNAME": "lo",
        "PYTHONPATH": f"{TESTS.parent / 'src'}:{TESTS / 'metadata'}", "OMP_NUM_THREADS": "1",
    }
    command = [sys.executable, TESTS / "chaos_job.py", kind, directory, f"/{folder.name}.tar", folder]
    with ExitStack() as stack:
        job = stack.enter_context(subprocess.Popen(command, env=environment, start_new_session=True))
        stack.callback(kill_group, job.pid)
        stack.callback(signal_agents, folder, signal.SIGKILL)
        entries, deadline = generator.randint(4, 20), time.monotonic() + 300
        while len(noted := ledger(folder)) < entries and ["waits"] not in noted:
            assert job.poll() is None and time.monotonic() < deadline
            time.sleep(0.002)
        inject(fault, cluster, folder, stack)
        (folder / "go").touch()
        code = job.wait(300)
        signal_agents(folder, signal.SIGKILL)
        return code


def missing(noted, stored):
    """What the job has noted as done, and the cluster lacks."""
    def read(name):
        return (stored / name).read_bytes() if (stored / name).exists() else None

    def is_saved(epoch):
        state = {f"rank-{number}": torch.full((1000,), -1) for number in range(2)}
        if read(f"epoch-{epoch}/.metadata"):
            dcp.load(state, checkpoint_id=stored / f"epoch-{epoch}")
        return all(tensor.eq(int(epoch)).all() for tensor in state.values())

    checks = {
        "closed": lambda name: read(name) == content(name),
        "logged": lambda number: number.encode() in (read("log") or b"").split(),
        "saved": is_saved,
    }
    return [entry for entry in noted if entry[0] in checks and not checks[entry[0]](entry[1])]


@pytest.fixture(scope="module")
def finished(request, fillable):
    """The exit code, directory and ledger of each selected job. All run first, because the directory of a killed agent can
    be read only after its delegation has been revoked."""
    fillable.run("put", __file__, "/ready", tries=120)
    fillable.run("mkdir", "/False", "/True")
    fillable.run("policy", "set", "/True", "--write-back")
    items = [item for item in request.session.items if item.module is request.module]
    results, end = {}, time.monotonic() + float(os.environ.get("TORCHFS_SEARCH_SECONDS", "inf"))
    for item in items:
        # pytest has already chosen the second test.
        if len(results) >= 2 and time.monotonic() > end:
            request.session.items.remove(item)
            continue
        job = item.callspec.params["job"]
        kind, fault, write_back, _ = job
        # The path of a socket has at most 107 bytes.
        with tempfile.TemporaryDirectory(prefix="job-", dir="/tmp") as name, small_disk(Path(name, "disk"), "32m"):
            folder = Path(name)
            directory = f"/{write_back}/{folder.name}"
            (folder / "shard").write_bytes(shard(range(SAMPLES)))
            fillable.run("put", folder / "shard", f"/{folder.name}.tar", tries=120)
            fillable.run("mkdir", directory)
            results[job] = run_job(fillable, folder, directory, kind, fault, random.Random(str(job))), directory, ledger(folder)
    return results


@pytest.mark.parametrize("job", rounds(), ids=lambda job: "-".join(map(str, job)))
def test_a_job_gets_right_samples_and_success_means_stored(fillable, finished, job, tmp_path):
    code, directory, noted = finished[job]
    fillable.run("get", "-r", directory, stored := tmp_path / "stored")
    lost = missing(noted, stored)
    assert ["sample", "WRONG"] not in noted
    assert code != 0 or not lost, "the job succeeded"
    assert not (stored / "_SUCCESS").exists() or not lost, "the marker has overtaken its data"
    if job[1] in HARMLESS:
        assert code == 0 and ["sample", "right"] in noted and ["done"] in noted
