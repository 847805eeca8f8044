"""`snapshot`, `snapshots` and `Snapshot`. An object stands for one snapshot, never for a later one with the same path."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import NamedTuple

from torchfs._client.agent import Agent, agent_for, errors_of, header_parts
from torchfs._client.connection import Header
from torchfs._client.mount_table import MountTable
from torchfs._client.urls import PREFIX, is_url, path_of, url_of
from torchfs.mount import PathLike
from torchfs.notices import warn


class Difference(NamedTuple):
    """`kind` is "added", "removed", "type", "content" or "attributes". `path` is relative to both directories."""

    kind: str
    path: str


class Snapshot:
    """A read-only copy of a directory at one point in time. Created by `snapshot`. It can be pickled.

    id: a unique string. A later snapshot with the same URL has another one.
    url: its root, such as `torchfs:///data@v3`.
    created: its point in time.
    files, bytes: the number of its files and links, and their sizes without holes.
    message: its creator's description, or an empty string.
    token, token_name: the id and the name of its creator's token, or None.
    protected: whether it was protected when this object was made or last changed that.

    The methods raise OSError after its removal: ESTALE if another snapshot has its URL, else ENOENT.
    """

    def __init__(self, agent: Agent, description: Header) -> None:
        self._agent = agent
        self._digest: str | None = description["digest"]
        self._state_ids: tuple[str, ...] = tuple(description.get("state_ids", ()))
        self.id: str = description["id"]
        self.url = url_of(description["path"])
        self.created = datetime.fromtimestamp(description["created_ns"] / 1e9, UTC)
        self.files: int = description["files"]
        self.bytes: int = description["bytes"]
        self._details = description

    @property
    def message(self) -> str:
        return str(self._details["message"])

    @property
    def token(self) -> str | None:
        token: str | None = self._details["token"]
        return token

    @property
    def token_name(self) -> str | None:
        name: str | None = self._details["token_name"]
        return name

    @property
    def protected(self) -> bool:
        return bool(self._details["protected"])

    def __repr__(self) -> str:
        return f"<Snapshot {self.url} {self.id}>"

    def __eq__(self, other: object) -> bool:
        return self.id == other.id if isinstance(other, Snapshot) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    def digest(self) -> str:
        """A BLAKE3 hash of its paths and contents, in hexadecimal. Equal trees have the same one, in any cluster.

        Its first use in the cluster reads all files that no earlier digest has read.
        """
        if self._digest is None:
            self._digest = str(self._request({"op": "snapshot_digest"})[-1]["digest"])
        return self._digest

    def diff(self, other: Snapshot | PathLike | None = None) -> list[Difference]:
        """What has changed from this snapshot to another one, or to a directory. By default, that is its source."""
        header: Header = {"op": "diff_snapshot"}
        if isinstance(other, Snapshot):
            header.update(to=path_of(other.url), to_id=other.id)
        elif other is not None:
            header["to"] = self._path_in_cluster(other)
        return [Difference(*each[:2]) for answer in self._request(header) for each in answer.get("differences", ())]

    def restore(self, to: PathLike | None = None, *, force: bool = False) -> None:
        """Makes its source equal to it, and deletes what was added there. With `to`, makes a writable clone.

        No data is copied. It is not atomic: after an error, call it again.

        force: the target may be another directory than the one that the snapshot was made of, and its entries are deleted
            or replaced. By default, OSError with ENOTEMPTY is raised if such a directory has entries, or if the path of the
            source has become a link to it.
        """
        target = {} if to is None else {"to": self._path_in_cluster(to)}
        self._request({"op": "restore_snapshot", "force": force, **target})

    def remove(self) -> None:
        """Removes the snapshot permanently. Programs that read it get errors. Raises PermissionError if it is protected."""
        self._request({"op": "remove_snapshot"}, repeatable=False)

    def build_index(self) -> None:
        """Builds its index unless it has one. Datasets by URL then start at once, however large they are."""
        if reason := self._request({"op": "index_snapshot"})[-1]["index_warning"]:
            warn(reason)

    def protect(self) -> None:
        """Protects it: nobody can remove it until an administrator lifts that."""
        self._set_protection("protect_snapshot", protected=True)

    def unprotect(self) -> None:
        """Lifts its protection. Raises PermissionError unless the caller is an administrator."""
        self._set_protection("unprotect_snapshot", protected=False)

    def _set_protection(self, op: str, *, protected: bool) -> None:
        self._request({"op": op})
        self._details = {**self._details, "protected": protected}

    def _request(self, header: Header, *, repeatable: bool = True) -> list[Header]:
        path = path_of(self.url)
        return self._agent.answers({**header, "path": path, "id": self.id}, path=path, repeatable=repeatable)

    def _path_in_cluster(self, place: PathLike) -> str:
        if is_url(place):
            return path_of(place)
        agent, path = _locate(place, None)
        with closing(agent.connect()) as connection:
            if not self.id.startswith(f"{connection.cluster}-"):
                raise OSError(errno.EXDEV, f"this is in another cluster than {self.url}", os.fspath(place))
        return path


def snapshot(
    url: PathLike,
    label: str | None = None,
    *,
    exist_ok: bool = False,
    meta: str | None = None,
    message: str | None = None,
    protect: bool = False,
    index: bool | None = None,
) -> Snapshot:
    """The snapshot that `url` is in. With `label`, makes a snapshot of the directory `url`, and returns when it can be read.

    `snapshot("torchfs:///data", "v3")` makes `torchfs:///data@v3`. `url` may also be a path on a mount.
    exist_ok: an existing snapshot with this label is returned, and one that is being built is awaited. So all ranks may
        call it at once. By default, both raise FileExistsError.
    meta: the metadata nodes of the cluster, as for `--meta`.
    message: a description of up to 1,024 bytes in UTF-8. An existing snapshot keeps its own.
    protect: nobody can remove it until an administrator lifts that. An existing snapshot is protected too.
    index: whether to build its index. By default, a new one gets it from 10,000 files on, or 1 GiB of tar files.

    With `label`, warns of symbolic links that lead out of the snapshot. Without, raises ValueError if `url` is in no snapshot.
    """
    details: Header = {name: value for name, value in (("message", message), ("protect", bool(protect))) if value}
    details.update({} if index is None else {"index": bool(index)})
    if label is None and (exist_ok or details):
        raise ValueError(f"{next(iter(details), 'exist_ok')}= has no effect without a label")
    if message is not None and not isinstance(message, str):
        raise TypeError(f"the message of a snapshot is a string, not {message!r}")
    if message is not None:
        message.encode()  # Refuses surrogates.
    if label is not None and not isinstance(label, str):
        raise TypeError(f'the label of a snapshot is a string such as "v3", not {label!r}')
    agent, path = _locate(url, meta)
    if label is not None:
        header = {"op": "create_snapshot", "path": path, "label": label, "exist_ok": exist_ok, **details}
        answer = agent.answers(header, path=path, repeatable=exist_ok)[-1]
        if count := answer.get("outside_links"):
            links = "a symbolic link leads" if count == 1 else f"{count:,} symbolic links lead"
            first = url_of(answer["first_outside_link"])
            warn(f"{links} out of the snapshot, to files that can still change. The first is {first}")
        if reason := answer.get("index_warning"):
            warn(reason)
        return Snapshot(agent, answer["snapshot"])
    (found,) = snapshots_of(agent, [path])
    if isinstance(found, OSError):
        raise found
    if found is None:
        raise ValueError(f'{os.fspath(url)} is in no snapshot: to make one, pass a label such as "v1"')
    return found


def snapshots(url: PathLike | None = None, *, meta: str | None = None) -> list[Snapshot]:
    """The snapshots that can be read, sorted by URL. With `url`: those of this directory and of all below it."""
    agent, path = _locate(PREFIX if url is None else url, meta)
    answers = agent.answers({"op": "list_snapshots"}, path=None, repeatable=True)
    ready = [each for answer in answers for each in answer.get("snapshots", ()) if each["state"] == "ready"]
    top = path.rstrip("/") + "/"
    return [
        Snapshot(agent, each) for each in ready if f"{each['path']}/".startswith(top) or each["path"].rpartition("@")[0] == path
    ]


def snapshots_of(agent: Agent, paths: Sequence[str]) -> list[Snapshot | OSError | None]:
    """For each path in the cluster: the snapshot that it is in, None, or its error."""
    results: list[Snapshot | OSError | None] = []
    for part in header_parts(paths):
        some = list(paths[part])
        answer = agent.answers({"op": "find_snapshots", "paths": some}, path=some[0], repeatable=True)[-1]
        for found, error in zip(answer["snapshots"], errors_of(answer, some)):
            results.append(error if found is None else Snapshot(agent, found))
    return results


def _locate(place: PathLike, meta: str | None) -> tuple[Agent, str]:
    """The agent and the path in the cluster for a URL, or for a path on a mount."""
    if is_url(place):
        return agent_for(meta), path_of(place)
    mounts = MountTable()
    found = mounts.locate(os.fsdecode(place))
    if found is None:
        if mount := mounts.mount_of(os.fsdecode(place)):
            raise ValueError(f"{os.fsdecode(place)} is on a mount of {mount.url}, and snapshots need a cluster")
        raise ValueError(f"{os.fsdecode(place)} is not on a TorchFS mount: a path in the cluster begins with torchfs://")
    return agent_for(meta or found[0]), found[1]
