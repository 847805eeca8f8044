"""With TORCHFS_REQUIRE_ALL=1, each kind of skip fails the run with its reason."""

import os
import subprocess
import sys

import pytest
from urls import TESTS

SKIPS = {
    "call": "def test(): pytest.skip('the reason')",
    "mark": "@pytest.mark.skipif(True, reason='the reason')\ndef test(): pass",
    "module": "pytest.importorskip('not_installed', reason='the reason')",
    "expected failure": "def test(): pytest.xfail('the reason')",
}


@pytest.mark.parametrize("required", ["", "1"])
@pytest.mark.parametrize("kind", SKIPS)
def test_a_skip_fails_only_if_all_tests_are_required(kind, required, tmp_path):
    (tmp_path / "test_skipping.py").write_text(f"import pytest\n{SKIPS[kind]}\n")
    (tmp_path / "test_passing.py").write_text("def test(): pass\n")
    environment = {**os.environ, "TORCHFS_REQUIRE_ALL": required, "PYTHONPATH": f"{TESTS}:{TESTS.parent / 'src'}"}
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "--disable-plugin-autoload"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert (done.returncode != 0) == bool(required), done.stdout + done.stderr
    assert not required or "allows no skip" in done.stdout and "the reason" in done.stdout
