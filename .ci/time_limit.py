"""A plugin of pytest for `.ci/long`: after TORCHFS_SEARCH_SECONDS, no further test begins. That is no failure."""

from __future__ import annotations

import os
import time

import pytest


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    if "TORCHFS_SEARCH_SECONDS" not in os.environ or session.testsfailed:
        return None
    end = time.monotonic() + int(os.environ["TORCHFS_SEARCH_SECONDS"])
    for done, (item, following) in enumerate(zip(session.items, [*session.items[1:], None]), start=1):
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        if following and time.monotonic() > end:
            print(f"\nThe time limit leaves out {len(session.items) - done} of {len(session.items)} tests.")
            break
    return True
