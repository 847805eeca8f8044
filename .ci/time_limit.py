"""A plugin of pytest that ends the tests in time. That is no failure.

For `.ci/long`, the first test that begins after TORCHFS_SEARCH_SECONDS is the last. The gate has the variables of long_tier.py,
and sends SIGINT if the last test takes too long. Its tests of releases come first, and always run.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

END = float(os.environ.get("TORCHFS_GATE_END") or time.time() + float(os.environ.get("TORCHFS_SEARCH_SECONDS", "inf")))

unfinished: dict[str, pytest.Item] = {}
began: dict[str, float] = {}


def is_required(item: pytest.Item) -> bool:
    return item.path.name.startswith("test_release_")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if items and (start := os.environ.get("TORCHFS_GATE_START")):
        # The tests of a file share fixtures, and some depend on their order.
        paths = [item.path for item in items]
        first = paths.index(paths[int(start) % len(paths)])
        items[:] = items[first:] + items[:first]
    items.sort(key=lambda item: not is_required(item))
    unfinished.update({item.nodeid: item for item in items})


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    if nextitem is None or is_required(nextitem) or time.time() < END:
        return None
    items = item.session.items
    del items[items.index(nextitem) :]
    # Without a next test, this one tears down all fixtures.
    return bool(item.config.hook.pytest_runtest_protocol(item=item, nextitem=None))


def pytest_runtest_logstart(nodeid: str) -> None:
    began[nodeid] = time.time()


def pytest_runtest_logfinish(nodeid: str) -> None:
    unfinished.pop(nodeid, None)


def left_out_line(name: str) -> str:
    note = f" (interrupted after {time.time() - began[name]:.0f} s)" if name in began else ""
    return f"python {name.removeprefix('tests/')}{note}\n"


def pytest_sessionfinish() -> None:
    # Without the list, an interruption counts as a failure.
    if unfinished and time.time() >= END and not any(map(is_required, unfinished.values())):
        print(f"\nThe time limit leaves out {len(unfinished)} tests.")
        if path := os.environ.get("TORCHFS_GATE_LEFT_OUT"):
            Path(path).write_text("".join(map(left_out_line, unfinished)))
