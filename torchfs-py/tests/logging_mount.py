"""A stand-in for a mount that shows whether shards are opened in the announced order."""

import json
import os
import sys
from collections import defaultdict
from pathlib import Path

from torchfs import Mount


class LoggingMount(Mount):
    """A folder that logs, from all processes, the announced orders and the opened shards."""

    def __init__(self, point):
        super().__init__(point)
        Path(point, ".torchfs").mkdir()
        Path(point, ".torchfs", "version").touch()
        self.log = Path(point, "log")
        self.log.touch()

    def announce(self, header, lines):
        if "loop_time" not in header:
            self.note({**header, "lines": list(lines)})

    def note(self, event):
        with self.log.open("a") as log:
            log.write(json.dumps({"pid": os.getpid(), **event}) + "\n")

    def log_opens(self):
        """For a forked process only: the hook cannot be removed."""

        def hook(event, arguments):
            if event == "open" and str(arguments[0]).startswith(f"{self.point}/shards/"):
                self.note({"opened": os.path.relpath(arguments[0], self.point)})

        sys.addaudithook(hook)

    def events(self):
        return [json.loads(line) for line in self.log.read_text().splitlines()]

    def orders(self):
        return [event for event in self.events() if event.get("lines")]

    def surprises(self):
        """The opened shards that were not the next of an order of the same process."""
        ahead, last, surprises = defaultdict(dict), {}, []
        for event in self.events():
            orders = ahead[event["pid"]]
            if "name" in event:
                orders[event["name"]] = event["lines"]
                continue
            name = next((name for name, lines in orders.items() if lines[:1] == [event["opened"]]), None)
            if name is not None:
                last[event["pid"], name] = orders[name].pop(0)
            # Some readers open a file twice.
            elif all(last.get((event["pid"], name)) != event["opened"] for name in orders):
                surprises.append(event["opened"])
        return surprises


class RangeMount(LoggingMount):
    """For orders with ranges."""

    def __init__(self, point):
        super().__init__(point)
        Path(point, ".torchfs", "schedule").touch()

    def ranges(self):
        """`(path, offset, length)` for each entry of the first epoch, or `(path,)` for a whole file."""
        # A thread may be writing the last line.
        events = map(json.loads, self.log.read_text().split("\n")[:-1])
        entries = (json.loads(line) for event in events if event.get("epoch") == 0 for line in event["lines"])
        return [(f"{self.point}/{name}", *rest) for name, *rest in (it if isinstance(it, list) else [it] for it in entries)]
