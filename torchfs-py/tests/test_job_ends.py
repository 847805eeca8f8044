"""Exit code 0 and `torchfs.sync()` mean that all is stored which a job has closed, also in its workers."""

import json
import os
import subprocess
import sys
import uuid

import pytest
from agents import private_agent, process_namespace
from cluster import BINARY
from urls import TESTS

# `write` returns whether the change has stayed queued.
PRELUDE = """
import atexit, json, multiprocessing, os, shutil, signal, subprocess, sys, threading, time
from concurrent.futures import ProcessPoolExecutor
DIRECTORY = sys.argv[1]

def agent():
    from torchfs._client.agent import agent_for
    return agent_for()

def write(name):
    from torchfs._client.handles import put
    assert put(agent(), [(name if str(name).startswith("/") else f"{DIRECTORY}/{name}", b"data")]) == [None]
    return agent().stats()["write_back"]["queued_changes"] > 0

def queue(name):
    # The agent needs its lease first, and the delegation of a killed one must end.
    deadline = time.monotonic() + 120
    while not write(f"{name}-{time.monotonic_ns()}"):
        assert time.monotonic() < deadline

def end_agent(connection, number=signal.SIGKILL):
    os.kill(connection.agent_pid, number)
    while not connection.has_ended():
        time.sleep(0.01)

def is_confirmed(connection):
    return os.path.getsize(f"{os.path.dirname(connection.path)}/{connection.instance}.receipt") > 0

def lose(name):
    # The agent may commit before it is killed.
    for attempt in range(20):
        connection = agent().connect()
        queue(name)
        end_agent(connection)
        if not is_confirmed(connection):
            return

def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.strerror
"""


@pytest.fixture
def job(nodes, agent, tmp_path):
    """Runs a program in a new directory with write-back, with an agent of its own."""
    directory = f"/job-{uuid.uuid4().hex}"
    nodes.run("mkdir", directory)
    nodes.run("policy", "set", directory, "--write-back")

    def run(body, imports=""):
        main = "".join(f"    {line}\n" for line in body.strip().splitlines())
        (tmp_path / "job.py").write_text(f"{imports}\n{PRELUDE}\nif __name__ == '__main__':\n{main}")
        environment = {**os.environ, "PYTHONPATH": str(TESTS.parent / "src")}
        command = [sys.executable, tmp_path / "job.py", directory]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)

    with private_agent(nodes) as run.agent:
        run.directory = directory
        yield run


def queued_changes(job):
    return job.agent.stats()["write_back"]["queued_changes"]


POOL = "with multiprocessing.get_context({!r}).Pool(2) as pool:\n    print(any(pool.map(write, range(100))))"
WORKERS = {
    **{method: POOL.format(method) for method in ("fork", "spawn", "forkserver")},
    "executor": "with ProcessPoolExecutor(2) as pool:\n    print(any(list(pool.map(write, range(100)))))",
    "os.fork": "if not os.fork():\n    print(any(list(map(write, range(100)))), flush=True)\n    os._exit(0)\nos.wait()",
}


def test_a_program_syncs_for_its_workers(job):
    assert job("queue('first')").returncode == 0
    for name, body in WORKERS.items():
        done = job(body.replace("range(100)", names(name)), "import torchfs")
        assert (done.returncode, done.stdout, done.stderr, queued_changes(job)) == (0, "True\n", "", 0), name


def names(prefix, count=20):
    return repr([f"{prefix}-{number}" for number in range(count)])


def test_workers_sync_each_change_if_their_program_has_not_imported_the_package(job):
    assert job("queue('first')").returncode == 0
    for name, body in WORKERS.items():
        done = job(body.replace("range(100)", names(name, 4)).replace("(2)", "(1)"))
        assert (done.returncode, done.stdout, done.stderr) == (0, "False\n", ""), name


LATE = {
    "handler": "atexit.register(write, 'handler')\nqueue('before')",
    "thread": "import torchfs\nthreading.Timer(0.1, queue, ['thread']).start()",
    "first import": "atexit.register(write, 'import')",
    "finalizer": """
from torchfs.filesystem import TorchFileSystem
class Late:
    def __del__(self):
        self.file.close()
queue('early')
late = Late()
late.file = TorchFileSystem().open(f'{DIRECTORY}/finalizer', 'wb')
late.file.write(b'data')""",
    "terminated": """
import torchfs
if len(sys.argv) > 2:
    queue('terminated')
    os.kill(os.getpid(), signal.SIGTERM)
subprocess.run([sys.executable, *sys.argv, 'child'])""",
}


def test_late_changes_and_those_of_terminated_subprocesses_are_stored(job, nodes):
    for name, body in LATE.items():
        done = job(body)
        assert (done.returncode, done.stderr, queued_changes(job)) == (0, "", 0), name
    assert {"handler", "import", "finalizer"} <= set(nodes.run("ls", job.directory).split())


def test_a_job_that_writes_nothing_starts_no_agent(job):
    assert job("import torchfs").returncode == 0
    assert not os.path.exists(os.environ["TORCHFS_AGENT_DIR"])


IN_WORKER = "with multiprocessing.get_context('spawn').Pool(1) as pool:\n    pool.apply(lose, ['data'])\n"


@pytest.mark.parametrize("losing", ["lose('data')\n", IN_WORKER], ids=["program", "worker"])
def test_a_loss_fails_the_exit_after_all_other_handlers(job, losing):
    # A spawned worker runs these lines too.
    done = job(losing, "import atexit\nif __name__ == '__main__': atexit.register(print, 'last handler')\nimport torchfs")
    assert (done.returncode, done.stdout) == (1, "last handler\n")
    assert "torchfs: error: files that this job has closed may not be stored" in done.stderr


@pytest.mark.parametrize("losing", ["lose('data')\n", IN_WORKER], ids=["program", "worker"])
def test_no_marker_follows_a_loss_until_a_sync_has_reported_it_even_without_the_cache(job, nodes, losing):
    body = """
shutil.rmtree(os.environ['TORCHFS_CACHE_DIR'])
marker = f'{DIRECTORY}-marker'
with multiprocessing.get_context('spawn').Pool(1) as pool:
    errors = [error_of(write, marker), error_of(write, marker), error_of(pool.apply, write, [marker])]
    errors += [error_of(agent().stat, marker), error_of(torchfs.sync)]
    print(json.dumps([errors, [error_of(torchfs.sync), error_of(write, 'again'), error_of(pool.apply, write, ['more'])]]))"""
    done = job(losing + body, "import torchfs")
    assert done.returncode == 0, done.stderr
    before, after = json.loads(done.stdout)
    assert ["may be lost" in error for error in before] == [True, True, True, False, True], before
    assert after == [None] * 3


def test_an_agent_that_ends_with_all_stored_causes_no_error(job):
    body = """
queue('terminated')
end_agent(agent().connect(), signal.SIGTERM)
queue('stopped')
subprocess.run([os.environ['TORCHFS_BIN'], '--quiet', 'agent', 'stop'], check=True)
shutil.rmtree(os.environ['TORCHFS_AGENT_DIR'])
queue('committed')
connection = agent().connect()
# The receipt follows the commit, and a kill between them counts as a loss.
while agent().stats()['write_back']['queued_changes'] or not is_confirmed(connection):
    time.sleep(0.05)
end_agent(connection)"""
    done = job(body)
    assert (done.returncode, done.stderr) == (0, "")


def test_the_end_of_a_program_syncs_the_mounts_that_it_has_used(job, cluster):
    import torchfs

    with cluster.mount() as point:
        body = f"""
mount = torchfs.find_mount({point!r})
for number in range(500):
    open(f'{point}{{DIRECTORY}}/{{number}}', 'w').close()
    if mount.stats()['write_back']['queued_changes']:
        sys.exit()
sys.exit('nothing is queued')"""
        done = job(body, "import torchfs")
        assert (done.returncode, done.stderr, torchfs.stats(point)["write_back"]["queued_changes"]) == (0, "", 0)


@pytest.mark.parametrize("local_first", [False, True])
def test_a_killed_mount_fails_the_exit(job, cluster, tmp_path, local_first):
    (local := tmp_path / "local").write_bytes(bytes(8))
    (point := tmp_path / "point").mkdir()
    mount = subprocess.Popen([BINARY, "mount", "--cache-dir", tmp_path / "cache", point], env=cluster.environment)
    try:
        body = f"""
while not os.path.ismount({str(point)!r}):
    time.sleep(0.05)
path = f'{point}{{DIRECTORY}}/tokens'
with open(path, 'wb') as file:
    file.write(bytes(8))
torchfs.token_records({[str(local)] * local_first} + [path], 2, 'uint8')
os.kill({mount.pid}, signal.SIGKILL)
while not error_of(os.statvfs, {str(point)!r}):
    time.sleep(0.05)"""
        done = job(body, "import torchfs")
        assert (done.returncode, "may not have stored" in done.stderr) == (1, True), done
    finally:
        mount.kill()
        mount.wait()
        subprocess.run(["umount", "-l", point], check=False)


WITH_FS = "import torchfs.filesystem\nfs = torchfs.filesystem.TorchFileSystem()"


def test_a_loss_fails_later_jobs_only_in_its_directory_and_shows_in_the_status_until_it_is_dropped(job):
    def command(*arguments):
        words = [*(process_namespace() if "status" in arguments else []), BINARY, *arguments]
        return subprocess.run(words, capture_output=True, text=True, timeout=120, check=True).stdout

    # The error is handled, but the files are still missing.
    done = job("lose('data')\nprint(error_of(write, '_SUCCESS'))")
    assert (done.returncode, "torchfs recover" in done.stdout) == (1, True), done
    with pytest.raises(OSError, match="torchfs recover"):
        job.agent.sync(job.directory)
    body = """
write('new/file')
torchfs.sync()
print(error_of(fs.pipe, f'{DIRECTORY}/_SUCCESS', b''), error_of(torchfs.sync, f'torchfs://{DIRECTORY}'))"""
    done = job(body, WITH_FS)
    assert (done.returncode, done.stdout.count("`torchfs recover --cache-dir")) == (0, 2), done
    cache = os.environ["TORCHFS_CACHE_DIR"]
    (own,) = json.loads(command("agent", "status", "--json"))
    command("agent", "stop")
    assert f"torchfs recover --cache-dir {cache}" in command("agent", "status")
    command("recover", "drop", *own["write_back"]["unsettled"])
    assert job("write('_SUCCESS')").returncode == 0


def test_appends_beyond_the_quota_of_one_job_stop_no_other_job(job, nodes):
    nodes.run("quota", "set", job.directory, "--bytes", "100", tries=60, reason="counting")
    body = """
def append(path, data):
    with fs.open(path, 'ab') as file:
        file.write(data)
"""
    # Each append fits by itself. On a slow machine, the agent may commit the second before the third comes.
    full = """
for attempt in range(20):
    for size in (1, 60, 60):
        error_of(append, f'{DIRECTORY}/log', bytes(size))
    if error := error_of(write, DIRECTORY + '-marker'):
        sys.exit(print(error))
    fs.rm(f'{DIRECTORY}/log')"""
    done = job(body + full, WITH_FS)
    assert (done.returncode, "earlier appends are not stored" in done.stdout) == (1, True), done
    other = """
write(DIRECTORY + '-other/model')
for _ in range(3):
    append(DIRECTORY + '-other/log', b'x')
torchfs.sync()"""
    try:
        done = job(body + other, WITH_FS)
        assert (done.returncode, done.stderr, nodes.run("cat", f"{job.directory}-other/log")) == (0, "", "xxx")
    finally:
        nodes.run("quota", "rm", job.directory)
