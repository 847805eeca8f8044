"""`ImageFolder`: that of torchvision, which also takes a URL. It lists and decodes as torchvision does."""

from __future__ import annotations

import errno
import io
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torchvision
from PIL import Image
from torchvision.datasets import folder

from torchfs._client.agent import Agent, agent_for, contents
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._datasets.batches import ReadsBatches, read
from torchfs._datasets.file_formats import is_of_macos
from torchfs.mount import PathLike


class ImageFolder(ReadsBatches, folder.ImageFolder):
    """Images in a directory for each class, with the arguments, attributes and samples of torchvision's ImageFolder.

    With a URL as `root`, the paths of the samples are URLs, and a batch is read in one request. A `loader` other than the
    default gets the path of a temporary copy. `meta` names the metadata nodes of the cluster, as for `--meta`.
    Without `is_valid_file`, what macOS has added is left out: `._*` and `__MACOSX`.
    """

    _skips_macos = True

    def __init__(
        self,
        root: PathLike,
        transform: Callable[[Any], Any] | None = None,
        target_transform: Callable[[Any], Any] | None = None,
        loader: Callable[[str], Any] = folder.default_loader,
        is_valid_file: Callable[[str], bool] | None = None,
        allow_empty: bool = False,
        *,
        meta: str | None = None,
    ) -> None:
        self._agent, self._skips_macos = agent_for(meta), is_valid_file is None
        if is_url(root):
            root, loader = url_of(root), _UrlLoader(self._agent, loader)
        # torchvision before 0.18 lacks this argument.
        optional = {"allow_empty": True} if allow_empty else {}
        super().__init__(root, transform, target_transform, loader, is_valid_file, **optional)

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        return folder.ImageFolder.__getitem__(self, index)

    def find_classes(self, directory: PathLike) -> tuple[list[str], dict[str, int]]:
        found = _directories_in(self._agent, path_of(directory)) if is_url(directory) else super().find_classes(directory)[0]
        classes = [name for name in found if not (self._skips_macos and is_of_macos(f"{name}/"))]
        if not classes:
            raise FileNotFoundError(errno.ENOENT, "there is no directory of a class", os.fspath(directory))
        return classes, {name: number for number, name in enumerate(classes)}

    def make_dataset(
        self,
        directory: PathLike,
        class_to_idx: dict[str, int],
        extensions: tuple[str, ...] | None = None,
        is_valid_file: Callable[[str], bool] | None = None,
        **optional: bool,
    ) -> list[tuple[str, int]]:
        make = self._samples_by_url if is_url(directory) else super().make_dataset
        samples = make(directory, class_to_idx, extensions, is_valid_file, **optional)
        skipped = len(url_of(directory) if is_url(directory) else os.path.expanduser(directory))
        return [each for each in samples if not is_of_macos(each[0][skipped:])] if self._skips_macos else samples

    def _samples_by_url(
        self,
        directory: PathLike,
        class_to_idx: dict[str, int],
        extensions: tuple[str, ...] | None,
        is_valid_file: Callable[[str], bool] | None,
        **optional: bool,
    ) -> list[tuple[str, int]]:
        samples, empty = [], []
        for name, target in sorted(class_to_idx.items()):
            root = os.path.join(path_of(directory), name)
            paths = _files_below(self._agent, root) if _is_directory(self._agent, root) else ()
            urls = map(url_of, sorted(paths, key=lambda path: path.rpartition("/")))
            valid = [url for url in urls if (is_valid_file(url) if is_valid_file else url.lower().endswith(extensions or ()))]
            samples += [(url, target) for url in valid]
            if not valid:
                empty.append(name)
        if empty and not optional.get("allow_empty"):
            kind = f"file that ends with {', '.join(extensions)}" if extensions else "valid file"
            raise FileNotFoundError(errno.ENOENT, f"the classes {', '.join(empty)} have no {kind}", url_of(directory))
        return samples

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        if not isinstance(self.loader, _UrlLoader):
            return [ImageFolder.__getitem__(self, index) for index in indices]
        chosen, batch = [self.samples[index] for index in indices], []
        for (url, target), content in zip(chosen, contents(read(self._agent, [url for url, _ in chosen]))):
            image = self.loader.decode(content, url)
            image = image if self.transform is None else self.transform(image)
            batch.append((image, target if self.target_transform is None else self.target_transform(target)))
        return batch


class _UrlLoader:
    """A loader of torchvision for URLs. Subclasses that define their own `__getitem__` call it too."""

    def __init__(self, agent: Agent, loader: Callable[[str], Any]) -> None:
        self._agent, self._loader = agent, loader

    def __call__(self, url: str) -> Any:
        return self.decode(contents(read(self._agent, [url]))[0], url)

    def decode(self, content: bytes, url: str) -> Any:
        is_default = self._loader is folder.default_loader and torchvision.get_image_backend() == "PIL"
        if is_default or self._loader is folder.pil_loader:
            return Image.open(_NamedBytes(content, url)).convert("RGB")
        with tempfile.TemporaryDirectory(prefix="torchfs-") as directory:
            path = os.path.join(directory, os.path.basename(url))
            with open(path, "wb") as file:
                file.write(content)
            return self._loader(path)


class _NamedBytes(io.BytesIO):
    """PIL prints this object in its error for a file that is no image."""

    def __init__(self, content: bytes, url: str) -> None:
        super().__init__(content)
        self._url = url

    def __repr__(self) -> str:
        return repr(self._url)


def _directories_in(agent: Agent, root: str) -> list[str]:
    return sorted(
        entry.path
        for entry in agent.entries(root)
        if entry.type == "directory" or (entry.type == "link" and _is_directory(agent, os.path.join(root, entry.path)))
    )


def _files_below(agent: Agent, directory: str) -> Iterator[str]:
    """All but directories, as os.walk finds them if it follows links."""
    for entry in agent.entries(directory, None):
        path = f"{directory}/{entry.path}"
        if entry.type == "link" and _is_directory(agent, path):
            yield from _files_below(agent, path)
        elif entry.type != "directory":
            yield path


def _is_directory(agent: Agent, path: str) -> bool:
    try:
        return agent.stat(path)["type"] == "directory"
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return False
        raise
