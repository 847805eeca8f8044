"""The gate's time limit: which Python tests it leaves out, and what its report makes of them."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

CI = Path(__file__).parents[2] / ".ci"
FILES = ["test_a.py", "test_b.py", "test_c.py", "test_release_x.py"]


def run_gate(directory, seconds, start="", failing=None, interrupted=None):
    """Returns the files whose tests ran, in their order, and the report with its exit code."""
    for name in FILES:
        test = f"def test_it():\n    print({name!r}, file=open('ran', 'a'))\n    assert {name != failing}\n"
        (directory / name).write_text(test + "    raise KeyboardInterrupt\n" * (name == interrupted))
    variables = {"END": time.time() + seconds, "START": start, "LEFT_OUT": directory / "python.left"}
    env = {**os.environ, "PYTHONPATH": str(CI), **{f"TORCHFS_GATE_{name}": str(value) for name, value in variables.items()}}
    command = [sys.executable, "-B", "-m", "pytest", "-p", "time_limit", "--disable-plugin-autoload", "--junitxml=python.xml"]
    tests = subprocess.run(command, cwd=directory, env=env, capture_output=True, timeout=120)
    (directory / "python.status").write_text("124" if interrupted else str(tests.returncode))
    report = subprocess.run([sys.executable, CI / "report.py", directory, "python"], capture_output=True, text=True, timeout=120)
    return (directory / "ran").read_text().split(), report.stdout, report.returncode


def test_with_time_all_tests_run_from_the_chosen_one(tmp_path):
    ran, report, code = run_gate(tmp_path, 1000, start="5")
    assert ran == ["test_release_x.py", "test_b.py", "test_c.py", "test_a.py"]
    assert (report.splitlines()[-1], code) == ("4 passed, 0 failed", 0)


@pytest.mark.parametrize("failing", [None, "test_release_x.py"])
def test_without_time_the_report_names_what_did_not_run_and_keeps_failures(tmp_path, failing):
    ran, report, code = run_gate(tmp_path, -1, failing=failing)
    assert ran == ["test_release_x.py"]
    left_out = [line for line in report.splitlines() if line.startswith("LEFT OUT")]
    assert left_out == [f"LEFT OUT python {name}::test_it" for name in FILES[:3]]
    assert report.endswith("3 left out by the time limit: this run is NOT WHOLE\n") and code == bool(failing)


def test_a_test_of_releases_that_does_not_end_fails_the_gate(tmp_path):
    _, report, code = run_gate(tmp_path, -1, interrupted="test_release_x.py")
    assert "FAILED the part `python`: out of time" in report and code == 1
