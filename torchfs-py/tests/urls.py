"""What the tests of `torchfs://` share."""

import os
import subprocess
import sys
import uuid
from contextlib import contextmanager
from pathlib import Path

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


def run_python(code, *arguments):
    """Runs `code` in a new interpreter that has the package and its entry point."""
    environment = {**os.environ, "PYTHONPATH": f"{TESTS.parent / 'src'}:{TESTS / 'metadata'}"}
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
