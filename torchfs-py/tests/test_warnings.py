"""Each warning of the package, with its kind. There are two: after any warning, a job still has the right samples and files.

What can make a result wrong raises an error instead, which names the argument that makes the choice.
"""

import ast
from pathlib import Path

SOURCES = Path(__file__).parents[1] / "src/torchfs"

# The module, and the beginning of the argument of `warn`. A variable has a comment.
SPEED = [
    ("_client/indexes", "{} is listed without its index"),
    # What the agent prints about its cache and its group when it starts.
    ("_client/program", "warning"),
    ("_client/program", "TORCHFS_CACHE_GROUP does not apply"),
    # Why a snapshot has no index, after it is made and after `build_index`.
    ("_client/snapshots", "reason"),
    ("_client/snapshots", "reason"),
    ("_client/tree_walk", "each of {} machines lists the"),
    ("_datasets/agent_dataset", "each process scans these files"),
    ("_datasets/derived_index", "each process builds its own index:"),
    ("_datasets/derived_index", "each process builds its own index,"),
    ("_datasets/derived_index", "the process that builds {} has written nothing"),
    ("_datasets/grouped_rows", "{} rows of Parquet were decoded"),
    ("_datasets/grouped_rows", "a rank will keep about {} MiB"),
    ("_frameworks/trainer_checkpoints", "training waits for the upload"),
    ("_orders/announcer", "an order is not announced"),
    ("_orders/announcer", "the rest of an order is not announced"),
    ("_orders/announcer", "{} chooses its samples during the epoch"),
    # Announced paths that the cache does not find, and so does not prefetch.
    ("_orders/announcer", "unknown"),
    ("_orders/iterables", "unknown"),
    ("_orders/document_orders", "no files of {} were found"),
    ("_orders/document_orders", "some sources are in memory"),
    ("_orders/iterables", "no order is announced"),
    ("_orders/iterables", "an order is not announced"),
    ("_orders/loaders", "no reads are recorded"),
    ("_orders/loaders", "the loader has begun its first epoch"),
    ("_orders/loaders", "the loader has begun a pass"),
    # Reads that were not announced, and prefetched bytes that were not read.
    ("_orders/read_check", "message"),
    # Why all or some files of a dataset are not prefetched.
    ("_orders/samples", "warning"),
    ("_orders/shard_reader", "an order of shards is not announced"),
    ("_orders/shards", "no order is announced"),
    ("_reads/recording", "a part of the table is recorded again"),
    ("_reads/recording", "{} of {} samples failed, and are not prefetched"),
    # Why recorded reads are not prefetched, or only in part.
    ("_reads/table", "message"),
    ("_reads/table_request", "warning"),
    ("reads", "error.warning"),
    ("notices", "an order is not announced"),
    ("_url_files/pinned_memory", "copies between the GPU and the host are slower"),
]
HOUSEKEEPING = [
    ("_client/handles", "buffered appends are not committed yet"),
    ("_client/snapshots", "{} out of the snapshot"),
    ("_client/staged", "{} is left over until it expires"),
    ("_frameworks/background_upload", "the program ends after the upload"),
    ("_url_files/downloads", "the copy of {} in {} is damaged, and is fetched again"),
]


def calls_of(function):
    for path in SOURCES.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == function:
                yield str(path.relative_to(SOURCES).with_suffix("")), text_of(node.args[0])


def text_of(node):
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
    return node.value if isinstance(node, ast.Constant) else ast.unparse(node)


def test_each_warning_is_about_speed_or_housekeeping():
    unlisted = list(calls_of("warn"))
    for module, start in SPEED + HOUSEKEEPING:
        found = [each for each in unlisted if each[0] == module and each[1].startswith(start)]
        assert found, f"{module} has no warning {start!r}"
        unlisted.remove(found[0])
    assert not unlisted


def test_all_warnings_pass_through_one_function():
    assert [module for module, _ in calls_of("warnings.warn")] == ["notices"]
