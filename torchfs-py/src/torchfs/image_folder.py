"""`ImageFolder`: that of torchvision, which also takes a URL. It lists and decodes as torchvision does."""

from __future__ import annotations

import errno
import io
import os
import tempfile
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import accumulate, chain, groupby, repeat
from operator import itemgetter, methodcaller, sub
from typing import Any

import torchvision
from PIL import Image
from torchvision.datasets import folder

from torchfs._client.agent import Agent, agent_for, contents
from torchfs._client.frozen import reading
from torchfs._client.listing import Listing
from torchfs._client.staging_names import is_staging_name
from torchfs._client.tree_walk import TreeWalk
from torchfs._client.urls import is_url, url_of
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
    Snapshots below `root` are left out. If `root` is in one, reading raises OSError (ESTALE) once it leads to another.
    The lists `samples`, `imgs` and `targets` are made at their first use.
    """

    _LISTS = ("samples", "_sample_list")
    _skips_macos = True
    # Set while the constructor of torchvision runs, which would make a tuple for each sample.
    _defers_samples = False
    # Set while the constructor runs.
    _walk: TreeWalk | None = None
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
        walk = self._walk = TreeWalk(self._agent, _root_of(root), binds=True)
        self._snapshot_roots = walk.snapshot_roots()
        walk.report()
        try:
            with reading(self._snapshot_roots, lambda: is_compact and walk.is_bound()):
                super().__init__(root, transform, target_transform, loader, is_valid_file, **optional)
                del self._defers_samples
                if is_compact:
                    del self.samples, self.imgs, self.targets
                    if not (is_url(self.root) and self._list_by_url(walk, is_valid_file, allow_empty)):
                        self._keep(self.make_dataset(self.root, self.class_to_idx, self.extensions, is_valid_file, **optional))
        finally:
            del self._walk
        self._snapshot_roots = walk.snapshot_roots()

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
        return list(zip(self._listed.all_paths(), self._listed_targets()))

    def __len__(self) -> int:
        files = self._files
        return len(self.samples if files is None else files)

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        files = self._files
        if files is not None and files.binding and isinstance(self.loader, _UrlLoader):
            return ImageFolder._samples_at_once(self, [index])[0]
        with self._reading():
            if files is None:
                return folder.ImageFolder.__getitem__(self, index)
            image = self.loader(files[index])
        return self._transformed(image, self._listed_target(index))

    def find_classes(self, directory: PathLike) -> tuple[list[str], dict[str, int]]:
        with self._walking(directory) as walk:
            found = sorted(entry.path[:-1] for entry in walk.top_directories())
        if self._has_mixin("find_classes", directory):
            named = super().find_classes(directory)[0]
            found = [name for name in named if f"{name}/" not in walk.snapshots and (not is_staging_name(name) or name in found)]
        classes = [name for name in found if not (self._skips_macos and is_of_macos(f"{name}/"))]
        if not classes:
            reason = ", and snapshots are skipped" if walk.snapshots else ""
            raise FileNotFoundError(errno.ENOENT, f"there is no directory of a class{reason}", os.fspath(directory))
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
        make = super().make_dataset if self._has_mixin("make_dataset", directory) else self._walked_samples
        samples = make(directory, class_to_idx, extensions, is_valid_file, **optional)
        skipped = len(_root_of(directory))
        return [each for each in samples if not is_of_macos(each[0][skipped:])] if self._skips_macos else samples

    def _has_mixin(self, method: str, directory: PathLike) -> bool:
        """Whether a class of the program lists this local directory, in place of torchvision."""
        later = type(self).__mro__[type(self).__mro__.index(ImageFolder) + 1 :]
        return not is_url(directory) and next(each for each in later if method in vars(each)) is not folder.DatasetFolder

    @contextmanager
    def _walking(self, directory: PathLike) -> Iterator[TreeWalk]:
        """The constructor has one walk, which notes the snapshots behind all links."""
        if self._walk and self._walk.root == _root_of(directory):
            yield self._walk
            return
        yield TreeWalk(self._agent, _root_of(directory))

    def _list_by_url(self, walk: TreeWalk, is_valid_file: Callable[[str], bool] | None, allow_empty: bool) -> bool:
        """Takes the samples from one listing of the agent. Returns False if that does not have exactly those."""
        classes = sorted(self.class_to_idx.items())
        if any(name in ("", ".", "..") or "/" in name or "@" in name for name, _ in classes):
            return False
        prefix = os.path.join(self.root, "")
        if not is_valid_file and self._list_by_index(walk, classes, allow_empty):
            return True
        if (listing := walk.plain_listing()) is None:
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

    def _list_by_index(self, walk: TreeWalk, classes: list[tuple[str, int]], allow_empty: bool) -> bool:
        """Leaves the samples in the index of the snapshot. Returns False unless that has exactly those, and very many."""
        suffixes = (self.extensions,) if isinstance(self.extensions, str) else tuple(self.extensions)
        if walk.frozen is None or (indexed := walk.frozen.select_large("classes", suffixes)) is None:
            return False
        listing, counts = indexed[0], {each.name: each.rows for each in indexed[1] if each.rows}
        filled = [(name, target) for name, target in classes if name in counts]
        if [name for name, _ in filled] != list(counts):
            return False
        if len(filled) < len(classes) and not allow_empty:
            raise _no_files(self.root, [name for name, _ in classes if name not in counts], self.extensions)
        self._class_targets, self._class_ends = [target for _, target in filled], list(accumulate(counts.values()))
        self._listed = ListedFiles(os.path.join(self.root, ""), listing, range(len(listing)))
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

    def _walked_samples(
        self,
        directory: PathLike,
        class_to_idx: dict[str, int] | None,
        extensions: str | tuple[str, ...] | None,
        is_valid_file: Callable[[str], bool] | None,
        allow_empty: bool = False,
    ) -> list[tuple[str, int]]:
        if not class_to_idx or (extensions is None) == (is_valid_file is None):
            raise ValueError("make_dataset takes at least one class, and either extensions or is_valid_file")
        suffixes = (extensions,) if isinstance(extensions, str) else tuple(extensions or ())
        samples, empty = [], []
        is_valid = is_valid_file or (lambda path: path.lower().endswith(suffixes))
        with self._walking(directory) as walk:
            prefix, listed = os.path.join(walk.root, ""), {entry.path[:-1]: entry for entry in walk.top_directories()}
            # A subclass may name other directories.
            tops = {name: listed.get(name) or walk.directory(name) for name in sorted(class_to_idx)}
            trees = map(walk.below, walk.children(filter(None, tops.values())), filter(None, tops.values()))
            for name, top in tops.items():
                files = (prefix + entry.path for entry in (next(trees) if top else ()) if entry.identity is None)
                paths = sorted(files, key=methodcaller("rpartition", "/"))
                valid = list(filter(is_valid, paths))
                samples += [(path, class_to_idx[name]) for path in valid]
                if not valid:
                    empty.append(name)

            def is_sample(path: str) -> bool:
                return "/" in path and not (self._skips_macos and is_of_macos(path)) and is_valid(prefix + path)

            # torchvision takes such a link as a sample, and fails when it reads it.
            walk.refuse_dangling(is_sample, or_directory=False)
            walk.report(is_sample)
        if empty and not allow_empty:
            raise _no_files(directory, empty, suffixes)
        return samples

    def _samples_at_once(self, indices: Sequence[int]) -> list[Any]:
        if not isinstance(self.loader, _UrlLoader):
            return [ImageFolder.__getitem__(self, index) for index in indices]
        files = self._files
        if files is not None and is_url(files.prefix):
            with self._reading_listed(files):
                found, urls = files.read(self._agent, indices, with_paths=True)
            targets = list(map(self._listed_target, indices))
        else:
            chosen = [self.samples[index] for index in indices]
            urls, targets = [url for url, _ in chosen], [target for _, target in chosen]
            with self._reading():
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
    return FileNotFoundError(errno.ENOENT, f"the classes {', '.join(classes)} have no {kind}", _root_of(directory))


def _root_of(directory: PathLike) -> str:
    """As the paths of samples begin."""
    return url_of(directory) if is_url(directory) else os.path.expanduser(os.fsdecode(directory))
