"""An agent acts for the job that asks: its credentials, its settings, and the signals and cleaners that reach it."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from agents import end, has_ended, pid_of, private_agent, process_namespace
from cluster import BINARY

from torchfs._client.agent import agent_for
from torchfs._client.handles import OpenFile, Upload, put


@pytest.fixture
def own(nodes, agent):
    with private_agent(nodes) as private:
        yield private


def command(*arguments, **variables):
    environment = {**os.environ, **{name: str(value) for name, value in variables.items()}}
    return subprocess.run([BINARY, *arguments], env=environment, capture_output=True, text=True, timeout=120, check=True).stdout


def test_jobs_share_an_agent_only_if_they_have_the_same_keys(own):
    first = pid_of(own)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RANK", "1")
        assert json.loads(command("agent", "start", "--json"))["pid"] == first
        patch.setenv("AWS_SECRET_ACCESS_KEY", "very-secret")
        second = pid_of(agent_for())
        started = command("agent", "start", "--json")
        assert json.loads(command("stats", "torchfs://", "--json")) and json.loads(started)["pid"] == second != first
    assert pid_of(agent_for()) == first
    environments = [Path(f"/proc/{pid}/environ").read_bytes() for pid in (first, second)]
    assert [b"very-secret" in each for each in environments] == [False, True]
    assert "very-secret" not in started + Path(json.loads(started)["log"]).read_text()


def test_a_job_uses_only_an_agent_of_its_cache_group(own):
    alone = pid_of(own)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_CACHE_GROUP", "job7")
        assert agent_for().stats()["cache_group"]["name"] == "job7" and pid_of(agent_for()) != alone
        patch.setenv("TORCHFS_GROUP_SIZE", "25%")
        with pytest.warns(RuntimeWarning, match="TORCHFS_GROUP_SIZE=25% does not apply"):
            pid_of(agent_for())
        patch.setenv("TORCHFS_CACHE_GROUP", "")
        assert pid_of(agent_for()) == alone and not agent_for().stats().get("cache_group")
    command("agent", "stop", "--cache-group", "job7")
    assert pid_of(agent_for()) == alone


def test_the_next_job_works_at_once_after_the_token_of_the_last_was_revoked(own, tmp_path):
    def tokens():
        # The tokens of the storage nodes appear when those renew their first certificates.
        return {token["id"] for token in json.loads(command("token", "ls", "--json"))["tokens"] if token["grant"] == "client"}

    def job(credentials):
        before = tokens()
        command("connect", command("token", "create", "client").strip(), TORCHFS_CREDENTIALS=credentials)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TORCHFS_CREDENTIALS", str(credentials))
            # Like a new process.
            agent_for()._forget_connections()
            assert put(agent_for(), [("/tokens/file", b"data")]) == [None]
            pid = pid_of(agent_for())
        command("token", "revoke", *(tokens() - before))
        return pid

    assert job(tmp_path / "first") == job(tmp_path / "first") != job(tmp_path / "second")


def test_a_setting_that_the_running_agent_lacks_gives_a_warning(own):
    pid = pid_of(own)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_CACHE_SIZE", "1GiB")
        with pytest.warns(RuntimeWarning, match=f"TORCHFS_CACHE_SIZE=.* does not apply: the agent in process {pid}"):
            assert pid_of(agent_for()) == pid
        # A job that chooses nothing takes what there is.
        patch.delenv("TORCHFS_CACHE_SIZE")
        assert pid_of(agent_for()) == pid


def test_warning_signals_change_nothing_and_sigterm_waits_for_uploads(own):
    pid, upload = pid_of(own), Upload(own, "/signalled")
    numbers = [signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGXCPU, signal.SIGTERM, signal.SIGINT]
    for number in numbers:
        os.kill(pid, number)
        time.sleep(0.1)
        upload.write(bytes([number]))
    upload.commit()
    deadline = time.monotonic() + 60
    while not has_ended(pid):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert own.read(["/signalled"]) == [bytes(numbers)]


def test_stop_waits_for_a_running_save_and_names_it(own):
    pid, upload = pid_of(own), Upload(own, "/stopped")
    with subprocess.Popen([BINARY, "agent", "stop"], stderr=subprocess.PIPE, text=True) as stop:
        said = stop.stderr.readline()
        upload.write(b"data")
        upload.commit()
        assert stop.wait(60) == 0
    assert f"process {pid} waits for the upload to /stopped" in said
    assert own.read(["/stopped"]) == [b"data"] and pid_of(own) != pid


def test_no_write_fails_while_agents_end_by_sigterm(own):
    ended = []

    def write(name):
        while len(ended) < 3:
            upload = Upload(own, f"/terminated/{name}.new", parents=True)
            upload.write(b"data")
            upload.commit()
            own.rename(f"/terminated/{name}.new", f"/terminated/{name}")

    with ThreadPoolExecutor(1) as threads:
        writing = threads.submit(write, "file")
        try:
            for _ in range(3):
                ended.append(end(pid_of(own), signal.SIGTERM))
        finally:
            ended += [None] * 3
        writing.result(120)


@pytest.mark.parametrize("is_renamed", [False, True])
def test_an_agent_survives_the_loss_of_its_directory(own, is_renamed):
    pid, upload = pid_of(own), Upload(own, "/cleaned")
    upload.write(b"before ")
    for name in ("TORCHFS_AGENT_DIR", "TORCHFS_CACHE_DIR"):
        directory = Path(os.environ[name])
        if is_renamed:
            directory = directory.rename(f"{directory}-removed")
        files = [path for path in directory.rglob("*") if not path.is_dir()]
        # The agent may make its directory again meanwhile.
        shutil.rmtree(directory, ignore_errors=True)
        assert not all(path.exists() for path in files)
    assert own.connect().agent_pid == pid
    upload.write(b"after")
    upload.commit()
    assert OpenFile(own, "/cleaned").read(0, -1) == b"before after"


# It runs in a process namespace, so that it sees no agents of other tests.
ALL_AGENTS = """
import json, os, subprocess, sys
def run(directory, *arguments):
    environment = {**os.environ, "TORCHFS_AGENT_DIR": os.environ["TORCHFS_AGENT_DIR"] + directory}
    return subprocess.run([sys.argv[1], "agent", *arguments], env=environment, stdout=subprocess.PIPE, check=True).stdout
assert os.getpid() == 1
started = [json.loads(run(directory, "start", "--json"))["pid"] for directory in ("-1", "-2")]
assert [agent["pid"] for agent in json.loads(run("-2", "status", "--json"))] == started[::-1]
assert sorted(agent["pid"] for agent in json.loads(run("-3", "status", "--json"))) == started
run("-3", "stop", "--all")
assert json.loads(run("-1", "status", "--json")) == []
"""


def test_status_and_stop_all_find_the_agents_of_all_directories(own):
    words = [*process_namespace(), sys.executable, "-c", ALL_AGENTS, BINARY]
    done = subprocess.run(words, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
