"""Alternating runs, and their medians with no more digits than their spread supports."""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

# The figures of one run, by their names.
Figures = dict[str, float]


def alternate(flags: argparse.Namespace, case: str, systems: Mapping[str, Callable[[], Figures]]) -> dict[str, list[Figures]]:
    """Runs each system once per round. Every second round goes backwards, so that no system always follows the same one."""
    results: dict[str, list[Figures]] = {name: [] for name in systems}
    for number in range(flags.runs):
        for name in list(systems)[:: -1 if number % 2 else 1]:
            figures = systems[name]()
            results[name].append(figures)
            shown = ", ".join(f"{key} {rounded([value])[0]}" for key, value in figures.items())
            print(f"{case}, run {number + 1}, {name}: {shown}", file=sys.stderr, flush=True)
            if flags.json:
                line = {"section": Path(sys.argv[0]).stem, "case": case, "run": number + 1, "system": name, **figures}
                with flags.json.open("a") as file:
                    print(json.dumps(line), file=file)
    return results


def column(runs: Sequence[Figures], name: str) -> list[float]:
    return [figures[name] for figures in runs]


def ratios(runs: Sequence[Figures], others: Sequence[Figures], name: str) -> list[float]:
    """One ratio for each round, so that a drift of the machine cancels out."""
    return [ours[name] / theirs[name] for ours, theirs in zip(runs, others)]


def median(values: Sequence[float]) -> str:
    return rounded(values)[0]


def with_spread(values: Sequence[float]) -> str:
    """The median, then the least and the greatest value."""
    middle, least, greatest = rounded(values)
    return middle if least == greatest else f"{middle} ({least}–{greatest})"


def rounded(values: Sequence[float]) -> list[str]:
    """Median, minimum and maximum with two digits, or with three if the values differ only in the third."""
    middle, least, greatest = statistics.median(values), min(values), max(values)
    decimals = min(3, 1 - math.floor(math.log10(abs(middle)))) if middle else 0
    if 0 < (greatest - least) / 2 < 10**-decimals:
        decimals += 1
    return [f"{round(value, decimals):,.{max(0, decimals)}f}" for value in (middle, least, greatest)]
