"""`starts_of`: the first bytes of files that are beside those of an index, and need not exist."""

from __future__ import annotations

from collections.abc import Sequence

from torchfs._client.agent import Agent, Content
from torchfs._client.urls import is_url, path_of


def starts_of(agent: Agent, files: Sequence[str], length: int) -> dict[str, bytes]:
    """By path or URL, without missing files. Raises any other error."""
    results = {file: _local_start(file, length) for file in files if not is_url(file)}
    if urls := list(filter(is_url, files)):
        results.update(zip(urls, agent.read(list(map(path_of, urls)), [0] * len(urls), [length] * len(urls))))

    starts = {}
    for file, result in results.items():
        if not isinstance(result, OSError):
            starts[file] = result
        elif not isinstance(result, (FileNotFoundError, IsADirectoryError)):
            raise result
    return starts


def _local_start(path: str, length: int) -> Content:
    try:
        with open(path, "rb") as file:
            return file.read(length)
    except OSError as error:
        return error
