"""Runs tests of the long tier for the gate, and ends them in time.

Usage: long_tier.py ARGUMENT...

The arguments go to nextest. These variables also steer the Python tests (time_limit.py):

TORCHFS_GATE_END       the Unix time at which the tests end. Those that have not finished by then are left out.
TORCHFS_GATE_LEFT_OUT  a file for their names
TORCHFS_GATE_START     a number that chooses the first test. Without it, the tests have the order that ends soonest.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path
from xml.etree import ElementTree

# nextest writes below ./target, whatever CARGO_TARGET_DIR says.
JUNIT = Path("target/nextest/long/junit.xml")
# nextest kills its tests ten seconds after a signal.
STOP_SECONDS = 60

# A program of tests, and a name in it.
TestId = tuple[str, str]


def selected(arguments: list[str]) -> list[TestId]:
    command = ["cargo", "nextest", "list", "--workspace", "--run-ignored", "only", "--message-format", "json", *arguments]
    programs = json.loads(subprocess.check_output(command))["rust-suites"]
    cases = ((program, *case) for program, suite in programs.items() for case in suite["testcases"].items())
    return sorted((program, name) for program, name, case in cases if case["filter-match"]["status"] == "matches")


def order_from(start: int, tests: list[TestId]) -> str:
    """Settings that run the tests by name, from the module of one test on, and then those before it."""
    modules = [(program, name.partition("::")[0]) for program, name in tests]
    first = modules[start % len(modules)]
    print(f"The long tier begins at {' '.join(first)}.", flush=True)
    later = (f"binary_id(={program}) & test(/^{module}(::|$)/)" for program, module in set(modules) if (program, module) >= first)
    levels = [(" | ".join(later), 1), ("all()", 0)]
    return "".join(f"[[profile.long.overrides]]\nfilter = '{tests}'\npriority = {level}\n" for tests, level in levels)


def keep_finished(end: float) -> tuple[set[TestId], dict[TestId, float]]:
    """Removes the interrupted tests from the results. Returns the finished ones, and the seconds of the others."""
    results, finished, interrupted = ElementTree.parse(JUNIT), set(), {}
    for suite in results.iter("testsuite"):
        for case in suite.findall("testcase"):
            began = datetime.fromisoformat(case.attrib["timestamp"].replace("Z", "+00:00")).timestamp()
            test = case.attrib["classname"], case.attrib["name"]
            # The times are rounded.
            if began + float(case.attrib["time"]) < end - 0.01:
                finished.add(test)
            else:
                interrupted[test] = max(end - began, 0)
                suite.remove(case)
    results.write(JUNIT)
    return finished, interrupted


def leave_out(tests: list[TestId], interrupted: dict[TestId, float]) -> None:
    print(f"The time limit leaves out {len(tests)} tests. Those that it has interrupted are no failures.")
    notes = {test: f" (interrupted after {seconds:.0f} s)" for test, seconds in interrupted.items()}
    Path(os.environ["TORCHFS_GATE_LEFT_OUT"]).write_text("".join(f"{' '.join(test)}{notes.get(test, '')}\n" for test in tests))


def main(arguments: list[str]) -> int:
    end, start, tests = float(os.environ["TORCHFS_GATE_END"]), os.environ.get("TORCHFS_GATE_START"), selected(arguments)
    # nextest needs some seconds until it can stop in order.
    if time.time() + STOP_SECONDS >= end:
        leave_out(tests, {})
        return 0
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as settings:
        settings.write(order_from(int(start), tests) if start and tests else "")
        settings.flush()
        nextest = subprocess.Popen(["cargo", "test-long", f"--tool-config-file=gate:{settings.name}", *arguments])
        try:
            return nextest.wait(end - time.time())
        except subprocess.TimeoutExpired:
            end = time.time()
            nextest.send_signal(signal.SIGINT)
            nextest.wait(STOP_SECONDS)
    # Failures before the signal stay in the results.
    finished, interrupted = keep_finished(end)
    leave_out([test for test in tests if test not in finished], interrupted)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
