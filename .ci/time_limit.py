"""A plugin of pytest for `.ci/long`: the first test that begins after TORCHFS_SEARCH_SECONDS is the last. That is no failure."""

from __future__ import annotations

import os
import time

import pytest

END = time.monotonic() + float(os.environ.get("TORCHFS_SEARCH_SECONDS", "inf"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    if nextitem is None or time.monotonic() < END:
        return None
    items = item.session.items
    kept = items.index(nextitem)
    print(f"\nThe time limit leaves out {len(items) - kept} of {len(items)} tests.")
    del items[kept:]
    # Without a next test, this one tears down all fixtures.
    return bool(item.config.hook.pytest_runtest_protocol(item=item, nextitem=None))
