"""`sync`: makes the changes in directories with write-back durable."""

from __future__ import annotations

import os

from torchfs._client.agent import agent_for
from torchfs._client.urls import PREFIX, is_url, path_of
from torchfs.mount import PathLike


def sync(path: PathLike = PREFIX, *, meta: str | None = None) -> None:
    """Returns when all earlier changes by URL are durable, also those of workers. With a path on a mount: all its changes.

    Only directories with write-back need it (`torchfs policy set DIR --write-back`). `meta` names the metadata nodes for a URL.
    Raises OSError if the cluster has refused queued changes, or if an agent was killed with them: those of this job, and those of
    any job in the directory that `path` names.
    """
    if is_url(path):
        agent_for(meta).sync(None if path == PREFIX else path_of(path))
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
