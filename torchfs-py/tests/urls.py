"""What the tests of `torchfs://` share."""

import json
import os
import subprocess
import sys
import uuid
from contextlib import contextmanager
from pathlib import Path

import torchfs
from torchfs._client.agent import Agent
from torchfs._client.capabilities import capabilities_of
from torchfs._client.connection import Connection

TESTS = Path(__file__).parent
LATER_REQUESTS = ("list_files", "announce_indices", "copy_files", "create_copy", "list_directories", "settings", "open_frozen")


def new_directory(fs):
    """The path of an empty directory in the cluster."""
    path = f"/test-{uuid.uuid4().hex}"
    fs.mkdir(path)
    return path


@contextmanager
def counted(agent):
    """Yields a dictionary that afterwards has the requests and bytes of the block, as the agent counted them."""
    counts = {}
    before = agent.stats()["agent"]
    yield counts
    after = agent.stats()["agent"]
    counts.update({name: after[name] - before[name] for name in ("requests", "bytes_read", "bytes_written")})


def orders_named(label):
    """The epochs of a loader that the agent has."""
    return [each for each in torchfs.find_mount("torchfs:///").announced()["epochs"] if str(each["name"]).startswith(f"{label} ")]


def pretend_release(monkeypatch, version):
    """The package uses only the capabilities of an agent with this version."""
    monkeypatch.setattr(Agent, "can", lambda _, capability: capability in capabilities_of({"version": version}))


def sent_requests(monkeypatch, *, as_to_earlier_agent=False):
    """Returns a list that gets the header of each request from now on, with the first line of a text of `announce`.

    as_to_earlier_agent: misspells what an agent of 0.2 does not know, so that the answers are the same.
    """
    sent, send = [], Connection.send

    def noting(connection, header, payload, seconds):
        first_line = payload[0] if header["op"] == "announce" else b"{}"
        # The number of these reports depends on the time.
        if b'"loop_time"' not in first_line:
            sent.append({**header, **json.loads(first_line.strip() or "{}")})
        if as_to_earlier_agent:
            header = {key.replace("continues", "unknown"): value for key, value in header.items()}
            assert "skip_snapshots" not in header
            if header["op"] in LATER_REQUESTS or "snapshot" in header["op"]:
                header["op"] = "unknown"
            elif header["op"] == "announce":
                payload = [first_line.replace(b'"continues"', b'"unknown"'), *payload[1:]]
        send(connection, header, payload, seconds)

    if as_to_earlier_agent:
        monkeypatch.setattr(Agent, "can", lambda _, capability: capability == "versions")
    monkeypatch.setattr(Connection, "send", noting)
    return sent


def run_python(code, *arguments):
    """Runs `code` in a new interpreter that has the package and its entry point."""
    environment = {**os.environ, "PYTHONPATH": f"{TESTS.parent / 'src'}:{TESTS / 'metadata'}"}
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
