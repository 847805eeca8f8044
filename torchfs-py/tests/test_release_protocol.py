"""The agent answers the requests of earlier releases as their agents did."""

import subprocess
import sys
from pathlib import Path

import pytest
from cluster import BINARY

COMPATIBILITY = Path(__file__).parents[2] / "tests/compatibility"


@pytest.mark.skipif(not BINARY, reason="no real cluster: TORCHFS names no binary")
@pytest.mark.parametrize("release", ["babc8cd3", "8caee39a", "5e6ab2dd", "35e6f473", "78fa5d87"])
def test_the_agent_answers_as_before(release):
    command = [sys.executable, "-B", "scripts/agent_protocol.py", Path(BINARY).resolve(), f"{release}/agent.jsonl"]
    done = subprocess.run(command, cwd=COMPATIBILITY, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
