"""The names that modules had in earlier releases. Programs import them, and pickles contain them.

This directory is on the path of `torchfs`, so `import torchfs.orders` finds `orders.py` here. That file puts the present module
in its own place. So both names give one object, and nothing is imported before it is used.

The package itself does not use these names.
"""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from typing import Any

# Each has a file in this directory. The files are all alike.
MOVED = {
    "_adapters": "_frameworks.adapters",
    "_agent": "_client.agent",
    "_connection": "_client.connection",
    "_file_objects": "_url_files.file_objects",
    "_handles": "_client.handles",
    "_program": "_client.program",
    "_transfers": "_url_files.transfers",
    "_unwinding": "_url_files.unwinding",
    "_urls": "_client.urls",
    "announcer": "_orders.announcer",
    "array_records": "_datasets.array_records",
    "batches": "_datasets.batches",
    "datasets_shards": "_orders.datasets_shards",
    "future": "prediction",
    "lightning_hooks": "_frameworks.lightning_hooks",
    "loaders": "_orders.loaders",
    "named_plan": "_orders.named_plan",
    "orders": "_orders.orders",
    "ranks": "_samplers.ranks",
    "record_files": "_datasets.record_files",
    "record_orders": "_datasets.record_orders",
    "rehearsal": "_samplers.rehearsal",
    "rollback": "_samplers.rollback",
    "samples": "_orders.samples",
    "shard_reader": "_orders.shard_reader",
    "shards": "_orders.shards",
    "standin": "_samplers.standin",
    "tar_index": "_datasets.tar_index",
    "webdataset_shards": "_orders.webdataset_shards",
    "write_back": "_client.write_back",
}


def alias_pickled_modules() -> None:
    """Pickles of announced loaders and samplers from releases up to 0.5 name these modules of a subpackage."""
    sys.modules["torchfs._datasets.file_orders"] = import_module("torchfs._datasets.order_lines")
    sys.modules["torchfs._datasets.indexed_archives"] = import_module("torchfs._datasets.tar_index")


def forward(variables: dict[str, Any]) -> None:
    """Replaces the module that has these global variables by the one to which it has moved."""
    name = variables["__spec__"].name
    module = import_module(f"torchfs.{MOVED[name.rpartition('.')[2]]}")
    # A thread that has waited for this import still gets the replaced module.
    variables["__getattr__"] = partial(getattr, module)
    sys.modules[name] = module
