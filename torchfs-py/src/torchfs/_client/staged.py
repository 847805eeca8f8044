"""`StagedDirectory`: the next content of a directory. The agent's library stages and publishes it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from torchfs._client.agent import Agent
from torchfs._client.urls import url_of
from torchfs.notices import warn


@dataclass(frozen=True)
class StagedDirectory:
    """Any process may write below `path`."""

    agent: Agent
    target: str
    path: str
    inode: int

    @staticmethod
    def begin(agent: Agent, target: str) -> StagedDirectory:
        with agent.durable():
            answer = agent.request({"op": "stage_directory", "to": target}, path=target)
            return StagedDirectory(agent, target, answer["from"], answer["inode"])

    def mkdir(self, relative: str, mode: int) -> None:
        self._request("mkdir_staged", directory=relative, mode=mode)

    def publish(self) -> None:
        with self.agent.durable():
            self._request("publish_directory")

    def abort(self) -> None:
        """Call it after any failure. Its own is only a warning."""
        try:
            with self.agent.durable(), suppress(FileNotFoundError):
                self._request("abort_directory")
        except OSError as error:
            warn(f"{url_of(self.path)} is left over until it expires: {error.strerror}")

    def _request(self, op: str, **fields: object) -> None:
        header = {"op": op, "from": self.path, "to": self.target, "inode": self.inode, **fields}
        self.agent.request(header, path=self.target, repeatable=op == "abort_directory")


def unpublish(agent: Agent, path: str) -> None:
    """Removes a tree, which leaves its name at once."""
    agent.request({"op": "unpublish", "path": path}, path=path)
