"""The agent answers the requests of the release as its agent did."""

import subprocess
import sys
from pathlib import Path

import pytest
from cluster import BINARY

COMPATIBILITY = Path(__file__).parents[2] / "tests/compatibility"


@pytest.mark.skipif(not BINARY, reason="no real cluster: TORCHFS names no binary")
def test_the_agent_answers_as_before():
    command = [sys.executable, "-B", "scripts/agent_protocol.py", Path(BINARY).resolve(), "ced2baa1/agent.jsonl"]
    done = subprocess.run(command, cwd=COMPATIBILITY, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
