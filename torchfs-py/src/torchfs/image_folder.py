"""`ImageFolder`: that of torchvision, which also takes a URL. It lists and decodes as torchvision does."""

from __future__ import annotations

import errno
import io
import os
import tempfile
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate, chain, groupby, repeat
from operator import itemgetter, methodcaller, sub
from typing import Any

import torchvision
from PIL import Image
from torchvision.datasets import folder

from torchfs._client.agent import Agent, agent_for, contents
from torchfs._client.listing import Listing
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._datasets.batches import read
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.listed_files import ListedFiles, ListsFiles
from torchfs.mount import PathLike

# A subclass that defines one of these gets the lists of torchvision.
_OF_SAMPLES = frozenset({"make_dataset", "samples", "imgs", "targets"})


class ImageFolder(ListsFiles, folder.ImageFolder):
    """Images in a directory for each class, with the arguments, attributes and samples of torchvision's ImageFolder.

    With a URL as `root`, the paths of the samples are URLs, and a batch is read in one request. A `loader` other than the
    default gets the path of a temporary copy. `meta` names the metadata nodes of the cluster, as for `--meta`.
    Without `is_valid_file`, what macOS has added is left out: `._*` and `__MACOSX`.
    The lists `samples`, `imgs` and `targets` are made at their first use.
    """

    _LISTS = ("samples", "_sample_list")
    _skips_macos = True
    # Set while the constructor of torchvision runs, which would make a tuple for each sample.
    _defers_samples = False
    # The target of each class that has samples, and the index behind its last sample.
    _class_targets: list[int]
    _class_ends: list[int]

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
        self._defers_samples = is_compact = _has_plain_samples(type(self))
        super().__init__(root, transform, target_transform, loader, is_valid_file, **optional)
        del self._defers_samples
        if is_compact:
            del self.samples, self.imgs, self.targets
            if not (is_url(self.root) and self._list_by_url(is_valid_file, allow_empty)):
                self._keep(self.make_dataset(self.root, self.class_to_idx, self.extensions, is_valid_file, **optional))

    @cached_property
    def samples(self) -> list[tuple[str, int]]:
        return self._sample_list

    @cached_property
    def imgs(self) -> list[tuple[str, int]]:
        return self._sample_list

    @cached_property
    def targets(self) -> list[int]:
        return list(self._listed_targets())

    @cached_property
    def _sample_list(self) -> list[tuple[str, int]]:
        return list(zip(self._listed, self._listed_targets()))

    def __len__(self) -> int:
        files = self._files
        return len(self.samples if files is None else files)

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        files = self._files
        if files is None:
            return folder.ImageFolder.__getitem__(self, index)
        return self._transformed(self.loader(files[index]), self._listed_target(index))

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
        if self._defers_samples:
            return []
        make = self._samples_by_url if is_url(directory) else super().make_dataset
        samples = make(directory, class_to_idx, extensions, is_valid_file, **optional)
        skipped = len(url_of(directory) if is_url(directory) else os.path.expanduser(directory))
        return [each for each in samples if not is_of_macos(each[0][skipped:])] if self._skips_macos else samples

    def _list_by_url(self, is_valid_file: Callable[[str], bool] | None, allow_empty: bool) -> bool:
        """Takes the samples from one listing. Returns False if it lacks some, because it follows no links."""
        classes = sorted(self.class_to_idx.items())
        if any(name in ("", ".", "..") or "/" in name for name, _ in classes):
            return False
        prefix, listing = os.path.join(self.root, ""), self._agent.list_files(path_of(self.root))
        if listing.links:
            return False
        numbers, empty = array("I"), []
        self._class_targets, self._class_ends = [], []
        for name, target in classes:
            files = ListedFiles(prefix, listing, _as_walked(listing, listing.below(name)))
            if is_valid_file:
                files = files.subset(index for index, url in enumerate(files) if is_valid_file(url))
            else:
                files = files.with_suffixes(self.extensions)
            numbers.extend(files.numbers)
            if files:
                self._class_targets.append(target)
                self._class_ends.append(len(numbers))
            else:
                empty.append(name)
        if empty and not allow_empty:
            raise _no_files(self.root, empty, self.extensions)
        self._listed = ListedFiles(prefix, listing, numbers)
        return True

    def _keep(self, samples: list[tuple[str, int]]) -> None:
        """Takes the samples from the result of `make_dataset`."""
        prefix = os.path.join(os.path.expanduser(os.fsdecode(self.root)), "")
        if all(isinstance(path, str) and path.startswith(prefix) for path, _ in samples):
            runs = [(target, len(list(run))) for target, run in groupby(map(itemgetter(1), samples))]
            self._class_targets, self._class_ends = [target for target, _ in runs], list(accumulate(count for _, count in runs))
            self._listed = ListedFiles.of(prefix, map(itemgetter(0), samples))
        else:
            self.samples = self.imgs = samples
            self.targets = [target for _, target in samples]

    def _listed_target(self, index: int) -> int:
        return self._class_targets[bisect_right(self._class_ends, range(self._class_ends[-1])[index])]

    def _listed_targets(self) -> Iterator[int]:
        return chain.from_iterable(map(repeat, self._class_targets, map(sub, self._class_ends, [0, *self._class_ends])))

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
            raise _no_files(directory, empty, extensions)
        return samples

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        if not isinstance(self.loader, _UrlLoader):
            return [ImageFolder.__getitem__(self, index) for index in indices]
        files = self._files
        if files is not None and is_url(files.prefix):
            names = files.names(indices)
            urls, found = [files.prefix + name for name in names], files.read(self._agent, names)
            targets = list(map(self._listed_target, indices))
        else:
            chosen = [self.samples[index] for index in indices]
            urls, targets = [url for url, _ in chosen], [target for _, target in chosen]
            found = contents(read(self._agent, urls))
        return [self._transformed(self.loader.decode(content, url), target) for content, url, target in zip(found, urls, targets)]

    def _transformed(self, image: Any, target: Any) -> tuple[Any, Any]:
        image = image if self.transform is None else self.transform(image)
        return image, target if self.target_transform is None else self.target_transform(target)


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


def _has_plain_samples(kind: type) -> bool:
    """Whether no class of the program makes the samples, or sees them before the constructor of `ImageFolder` ends."""
    added = [each for each in kind.__mro__ if each not in ImageFolder.__mro__]
    if any(issubclass(each, folder.DatasetFolder) and not issubclass(each, ImageFolder) for each in added):
        return False
    return all(_OF_SAMPLES.isdisjoint(vars(each)) for each in added)


def _as_walked(listing: Listing, numbers: range) -> Sequence[int]:
    """The files of a class in the order of torchvision: by their directories as strings, and then by their names."""
    start, end = listing.starts[numbers.start], listing.starts[numbers.stop]
    if listing.text.count(b"/", start, end) == len(numbers) and listing.text[start:end].isascii():
        return numbers
    return array("I", map(itemgetter(1), sorted(zip(map(methodcaller("rpartition", "/"), listing.names(numbers)), numbers))))


def _no_files(directory: PathLike, classes: list[str], extensions: tuple[str, ...] | None) -> OSError:
    kind = f"file that ends with {', '.join(extensions)}" if extensions else "valid file"
    return FileNotFoundError(errno.ENOENT, f"the classes {', '.join(classes)} have no {kind}", url_of(directory))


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
