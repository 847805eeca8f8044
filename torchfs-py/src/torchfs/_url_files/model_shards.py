"""`ModelShards`: the safetensors files that a file, an index or a directory of `save_pretrained` stands for."""

from __future__ import annotations

import errno
import json
import re
from collections.abc import Iterable
from posixpath import basename, dirname, join
from typing import Any

_SUFFIX = ".safetensors"
_INDEX_SUFFIX = ".safetensors.index.json"
_SHARD_NAME = re.compile(r"-\d+-of-\d+\.safetensors$")


class ModelShards:
    """`fs` is the file system of `path` in fsspec."""

    def __init__(self, fs: Any, path: str) -> None:
        self._fs = fs
        self._path = join(path, _entry_of(fs, path)) if fs.isdir(path) else path
        # The file of each tensor.
        self._expected: dict[str, str] = {}
        self.files = [self._path]
        if self._path.endswith(".json"):
            self._version = self._index_version()
            self._expected = self._read_index()
            self.files = sorted(set(self._expected.values()))

    def check(self, names: Iterable[Iterable[str]]) -> None:
        """Compares the index with the tensors of each file. Call it when all files are open, so that they are of one save."""
        if not self._expected:
            return
        if self._index_version() != self._version:
            raise OSError(errno.ESTALE, "the model was replaced during the load, so load it again", self._path)
        found: dict[str, str] = {}
        for file, its_names in zip(self.files, names):
            for name in its_names:
                if found.setdefault(name, file) != file:
                    raise ValueError(f"{name!r} is in both {found[name]} and {file}")
        for name, file in self._expected.items():
            if found.get(name) != file:
                raise ValueError(f"{file} lacks {name!r}, although {basename(self._path)} lists it there")

    def _index_version(self) -> list[Any]:
        details = self._fs.info(self._path)
        return [details.get(key) for key in ("ino", "size", "mtime")]

    def _read_index(self) -> dict[str, str]:
        try:
            index = json.loads(self._fs.cat_file(self._path))
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{self._path} is no index of a model, because it is no JSON: {error}") from None
        files = index.get("weight_map") if isinstance(index, dict) else None
        if not files or not isinstance(files, dict):
            raise ValueError(f"{self._path} is no index of a model, because it has no tensors in a 'weight_map'")
        for name, file in files.items():
            if not isinstance(file, str) or {"", ".."} & set(file.split("/")):
                raise ValueError(f"{self._path} lists {name!r} in {file!r}, which is no file below its directory")
        return {name: join(dirname(self._path), file) for name, file in files.items()}


def _entry_of(fs: Any, directory: str) -> str:
    """The name that transformers would take, or else that of the only model."""
    names = sorted(map(basename, fs.ls(directory, detail=False)))
    for usual in f"model{_SUFFIX}", f"model{_INDEX_SUFFIX}":
        if usual in names:
            return usual
    models: list[str] = [name for name in names if name.endswith((_SUFFIX, _INDEX_SUFFIX)) and not _SHARD_NAME.search(name)]
    if len(models) > 1:
        raise ValueError(f"{directory} has several models, so name one of them: {', '.join(models)}")
    if not models:
        raise FileNotFoundError(errno.ENOENT, f"the directory has neither model{_SUFFIX} nor model{_INDEX_SUFFIX}", directory)
    return models[0]
