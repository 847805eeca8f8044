"""Prints the end of the gate's output: the seconds of each step and module, the slow tests, those left out, and each failure.

Usage: report.py DIRECTORY PART...

The directory has three files for each part of the tests: PART.log with its output, PART.status with its exit code, and
PART.xml with its results as JUnit. PART.left names the tests that the time limit has left out. Each line of `steps`
has the second at which a step began, and its name. The exit code is 1 unless each part has passed, and has run tests or left
them out.
"""

from __future__ import annotations

import re
import sys
import textwrap
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

SLOW_SECONDS = 30
MODULES_MAX = 20
LINE_CHARACTERS = 160
FAILURE_LINES_MAX = 75
REASON_CHARACTERS_MAX = 400

# Where the reason begins in the output of a Rust test.
REASON_START = re.compile(r"panicked at |^error(\[E\d+\])?: |^Error: ", re.MULTILINE)


@dataclass
class TestResult:
    name: str
    seconds: float
    reason: str | None
    # A program of tests and its first level of modules, or a Python file. Doc tests have none, and no time.
    program: str = ""
    module: str = ""


def one_line(text: str) -> str:
    return " ".join(text.split())[:REASON_CHARACTERS_MAX]


def rust_reason(output: str) -> str:
    start = REASON_START.search(output)
    return re.split(r"\nnote: run with|\nstack backtrace:", output[start.start() :])[0] if start else ""


def junit_result(case: ElementTree.Element) -> TestResult:
    program, name = case.get("classname", ""), case.get("name", "")
    result = TestResult(f"{program} {name}", float(case.get("time", 0)), None)
    if program.startswith("torchfs-"):
        result.program, result.module = program, name.partition("::")[0] if "::" in name else "(root)"
    else:
        result.program, result.module = "python", (program or name).removeprefix("tests.").partition(".")[0]
    for failure in [*case.findall("failure"), *case.findall("error")]:
        output = case.findtext("system-err", "") + case.findtext("system-out", "")
        # Only nextest gives a type, such as a timeout. Its message lacks the text of a panic.
        kind, detail = failure.get("type", ""), rust_reason(output) or failure.get("message", "")
        if detail == "collection failure":
            detail = (failure.text or detail).splitlines()[-1]
        result.reason = one_line(f"{kind}: {detail}".strip(": "))
    return result


def doc_results(log: str) -> list[TestResult]:
    """rustdoc writes no JUnit."""
    results = []
    for name, outcome in re.findall(r"^test (\S+ - .*\(line \d+\))(?: - .*)? \.\.\. (ok|FAILED)$", log, re.MULTILINE):
        output = log.partition(f"---- {name} stdout ----")[2].partition("\n---- ")[0]
        results.append(TestResult(name, 0, None if outcome == "ok" else one_line(rust_reason(output) or output)))
    return results


def read(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def left_out(directory: Path, part: str) -> list[str]:
    return read(directory / f"{part}.left").splitlines()


def part_results(directory: Path, part: str) -> list[TestResult]:
    log, status, junit = (read(directory / f"{part}.{extension}") for extension in ("log", "status", "xml"))
    try:
        # An interrupted test of pytest has no name.
        cases = [case for case in ElementTree.fromstring(junit).iterfind(".//testcase[@name]") if case.find("skipped") is None]
    except ElementTree.ParseError:
        cases = []
    results = [*map(junit_result, cases), *doc_results(log)]
    status, is_cut = status.strip(), bool(left_out(directory, part))
    if is_cut and status == "124":
        status = "0"
    is_explained = status == "0" or any(result.reason is not None for result in results)
    if not (cases or is_cut) or status == "124" or not is_explained:
        end = "out of time" if status == "124" else f"exit code {status or 'unknown'}"
        tail = " ".join(log.split())[-REASON_CHARACTERS_MAX:]
        results.append(TestResult(f"the part `{part}`", 0, f"{end} after {len(cases)} tests; its output ends with: {tail}"))
    return results


def print_steps(directory: Path) -> None:
    steps = [line.split(" ", 1) for line in read(directory / "steps").splitlines()]
    print("Seconds of each step:")
    for (began, name), (ended, _) in zip(steps, steps[1:]):
        print(f"{int(ended) - int(began):6} s  {name}")


def print_modules(results: list[TestResult]) -> None:
    modules: dict[str, list[float]] = defaultdict(list)
    for result in results:
        if result.program:
            modules[f"{result.program} {result.module}"].append(result.seconds)
    print(f"The {MODULES_MAX} longest modules. Tests run beside each other, so the sum is more than the time of the gate:")
    for name, seconds in sorted(modules.items(), key=lambda item: -sum(item[1]))[:MODULES_MAX]:
        print(f"{sum(seconds):6.0f} s  {name}, {len(seconds)} tests")


def print_left_out(names: list[str]) -> None:
    # The interrupted ones come last: one with many seconds may hang.
    print("".join(f"LEFT OUT {name}\n" for name in sorted(names, key=lambda name: name.endswith(" s)"))), end="")
    programs: dict[str, Counter[str]] = defaultdict(Counter)
    for program, _, name in (name.partition(" ") for name in names):
        programs[program][name.partition("::")[0] if "::" in name else "(root)"] += 1
    for program, modules in programs.items():
        counts = " ".join(f"{module}={count}" for module, count in modules.items())
        print(textwrap.fill(f"Left out of {program}: {counts}", LINE_CHARACTERS, subsequent_indent=" " * 12))


def main(directory: Path, parts: list[str]) -> int:
    results = [result for part in parts for result in part_results(directory, part)]
    print_steps(directory)
    print_modules(results)
    slow = [result for result in results if result.seconds > SLOW_SECONDS]
    print(f"Tests over {SLOW_SECONDS} s: {len(slow)}. {directory} has all times and logs.")
    for result in sorted(slow, key=lambda result: -result.seconds):
        print(f"{result.seconds:6.0f} s  {result.name}")
    missing = [name for part in parts for name in left_out(directory, part)]
    print_left_out(missing)
    failures = [f"FAILED {result.name}: {result.reason}" for result in results if result.reason is not None]
    per_line = len(failures) // FAILURE_LINES_MAX + 1
    for first in range(0, len(failures), per_line):
        print(" | ".join(failures[first : first + per_line]))
    print(f"{len(results) - len(failures)} passed, {len(failures)} failed", end="")
    print(f", {len(missing)} left out by the time limit: this run is NOT WHOLE" if missing else "")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
