"""What the tests of `torchfs://` share."""

import json
import os
import subprocess
import sys
import uuid
from contextlib import contextmanager
from pathlib import Path

import torchfs
from torchfs._client.connection import Connection

TESTS = Path(__file__).parent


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


def sent_requests(monkeypatch):
    """Returns a list that gets the header of each request from now on, with the first line of a text of `announce`."""
    sent, send = [], Connection.send

    def noting(connection, header, payload, seconds):
        first_line = payload[0] if header["op"] == "announce" else b"{}"
        # The number of these reports depends on the time.
        if b'"loop_time"' not in first_line:
            sent.append({**header, **json.loads(first_line.strip() or "{}")})
        send(connection, header, payload, seconds)

    monkeypatch.setattr(Connection, "send", noting)
    return sent


def run_python(code, *arguments):
    """Runs `code` in a new interpreter that has the package and its entry point."""
    environment = {**os.environ, "PYTHONPATH": f"{TESTS.parent / 'src'}:{TESTS / 'metadata'}"}
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
