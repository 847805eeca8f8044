"""A job keeps the cluster that it has first reached, also if the default changes or another cluster takes the addresses.

Forked workers inherit that. All workers also find it in the registry of their program, where the first entry counts.
"""

from __future__ import annotations

import errno
import json
import os
from typing import NamedTuple

from torchfs._client.connection import Connection
from torchfs._client.job import process


class JobCluster(NamedTuple):
    """The id of a cluster, and the metadata nodes at which the job has found it."""

    id: str
    meta: str

    def replaced_by(self, other: str) -> OSError:
        """The error for an agent of another cluster."""
        found = f"this job uses cluster {self.id}, but {self.meta} leads to cluster {other} now"
        return OSError(errno.EIO, f"{found}: start the first cluster again, or restart the job to use the other")


_clusters: dict[str, JobCluster] = {}


def kept_cluster(meta: str | None) -> JobCluster | None:
    """The cluster that these metadata nodes, or the default, have meant to this job so far."""
    choice = _choice(meta)
    if choice not in _clusters and (registry := process.registry()):
        for entry in registry.entries():
            if entry["kind"] == "cluster":
                _clusters.setdefault(entry["choice"], JobCluster(entry["cluster"], entry["meta"]))
    return _clusters.get(choice)


def keep_cluster(meta: str | None, connection: Connection) -> JobCluster:
    """Makes the cluster of a connection the job's, unless it has one. Returns the job's."""
    choice = _choice(meta)
    found = JobCluster(connection.cluster, meta or ",".join(connection.metadata_addrs))
    if not kept_cluster(meta) and (registry := process.registry()):
        registry.add({"kind": "cluster", "choice": choice, "cluster": found.id, "meta": found.meta})
    # Another worker may have been first.
    return kept_cluster(meta) or _clusters.setdefault(choice, found)


def _choice(meta: str | None) -> str:
    """A program that names other addresses or another keyring asks for another cluster."""
    keyring = os.environ.get("TORCHFS_CREDENTIALS") or os.environ.get("XDG_CONFIG_HOME") or os.environ.get("HOME")
    return json.dumps([meta, keyring])
