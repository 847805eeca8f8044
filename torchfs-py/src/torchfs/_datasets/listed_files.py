"""`ListedFiles`: the paths of a dataset's samples, as numbers in a `Listing`. `ListsFiles` is a dataset that has them."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import chain, compress, repeat
from operator import gt
from typing import Any

from torchfs._client.agent import Agent, contents
from torchfs._client.connection import Header
from torchfs._client.frozen import SnapshotRoot, reading
from torchfs._client.indexes import IndexedListing
from torchfs._client.listing import Listing, spans
from torchfs._client.urls import PREFIX
from torchfs._datasets.batches import ReadsBatches
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.file_formats import is_of_macos, may_be_of_macos

_LIVE = nullcontext()


@dataclass(frozen=True, repr=False)
class ListedFiles(Sequence[str]):
    """Sample `n` has the path `prefix` + the name `numbers[n]` of `listing`. The prefix ends with a slash."""

    prefix: str
    listing: Listing | IndexedListing
    numbers: Sequence[int]

    @staticmethod
    def of(prefix: str, paths: Iterable[str]) -> ListedFiles:
        """All `paths` begin with `prefix`."""
        listing = Listing.of(path[len(prefix) :] for path in paths)
        return ListedFiles(prefix, listing, range(len(listing)))

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self.prefix + name for name in self.listing.names(self.numbers[index])]
        return self.prefix + self.names([index])[0]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self[span] for span in spans(len(self)))

    def names(self, indices: Iterable[int]) -> list[str]:
        """The paths of samples, without the prefix."""
        return self.listing.names(map(self.numbers.__getitem__, indices))

    def read(self, agent: Agent, indices: Sequence[int], *, with_paths: bool) -> tuple[list[bytes], Iterable[str]]:
        """The content of samples with URLs, and their paths if they are wanted. Raises the first error."""
        if isinstance(self.listing, IndexedListing):
            found, names = self.listing.read(map(self.numbers.__getitem__, indices), with_names=with_paths)
        else:
            names = self.names(indices)
            found = contents(agent.read(names, directory=self.directory, bound=self.listing.bound))
        return found, map(self.prefix.__add__, names)

    def sizes_of(self, indices: Iterable[int]) -> Sequence[int] | None:
        """The bytes of samples when they were listed, if they are known."""
        numbers = map(self.numbers.__getitem__, indices)
        if isinstance(self.listing, IndexedListing):
            return self.listing.rows(numbers).sizes
        return None if (sizes := self.listing.sizes) is None else [sizes[each] for each in numbers]

    def all_paths(self) -> list[str]:
        """For a program that will read by these paths. The agent then has a listing in which it finds them."""
        if isinstance(self.listing, IndexedListing):
            directory = self.listing.directory
            directory.agent.list_files(directory.path, bound=directory.inode)
        return list(self)

    @property
    def binding(self) -> Header:
        """The fields that bind a request to its snapshot, if it can be."""
        if isinstance(self.listing, IndexedListing):
            return self.listing.fields
        return {} if self.listing.bound is None else {"bound": self.listing.bound}

    @property
    def snapshot_id(self) -> str | None:
        """Known if it is bound."""
        return (self.listing.directory if isinstance(self.listing, IndexedListing) else self.listing).snapshot_id

    @property
    def state_ids(self) -> tuple[str, ...]:
        return (self.listing.directory if isinstance(self.listing, IndexedListing) else self.listing).state_ids

    @property
    def directory(self) -> str:
        """The path in the cluster, if the prefix is a URL."""
        return self.prefix[len(PREFIX) : -1] or "/"

    def subset(self, indices: Iterable[int]) -> ListedFiles:
        if isinstance(indices, range) and 0 <= indices.start <= indices.stop <= len(self) and indices.step > 0:
            return ListedFiles(self.prefix, self.listing, self.numbers[indices.start : indices.stop : indices.step])
        # Iterating over a tensor is slow.
        plain = indices.tolist() if hasattr(indices, "ndim") and hasattr(indices, "tolist") else indices
        return ListedFiles(self.prefix, self.listing, array("I", map(self.numbers.__getitem__, plain)))

    def with_suffixes(self, suffixes: tuple[str, ...]) -> ListedFiles:
        """The files that end with one of `suffixes` in lower case, without those that macOS has added."""
        kept = array("I")
        for span in spans(len(self)):
            names = self.listing.names(self.numbers[span])
            is_kept: Iterable[bool] = map(str.endswith, map(str.lower, names), repeat(suffixes))
            if may_be_of_macos("/".join(names)):
                is_kept = map(gt, is_kept, map(is_of_macos, names))
            kept.extend(compress(self.numbers[span], is_kept))
        return self if len(kept) == len(self) else ListedFiles(self.prefix, self.listing, kept)


def concatenated(parts: Sequence[ListedFiles]) -> ListedFiles | None:
    """None unless the parts have a directory in common."""
    first = parts[0]
    if all((part.prefix, part.listing) == (first.prefix, first.listing) for part in parts):
        return ListedFiles(first.prefix, first.listing, array("I", chain.from_iterable(part.numbers for part in parts)))
    common = common_prefix([part.prefix for part in parts])
    return ListedFiles.of(common[: common.rindex("/") + 1], chain.from_iterable(parts)) if "/" in common else None


class ListsFiles(ReadsBatches):
    """A dataset whose public lists are made at their first use. A program may change such a list, so it counts from then on."""

    # The attributes that replace `_listed`.
    _LISTS: tuple[str, ...] = ()
    _listed: ListedFiles
    _snapshot_roots: tuple[SnapshotRoot, ...] = ()

    def _reading(self) -> AbstractContextManager[None]:
        """A block that reads samples. It ends with ESTALE if they may be of another snapshot."""
        return reading(self._snapshot_roots) if self._snapshot_roots else _LIVE

    def _reading_listed(self, files: ListedFiles) -> AbstractContextManager[None]:
        """As `_reading`, for `files.read`. If they are bound to their snapshot, it takes no request."""
        return reading(self._snapshot_roots, lambda: bool(files.binding)) if self._snapshot_roots else _LIVE

    def _one_by_one(self, indices: Sequence[int]) -> list[Any]:
        # The `__getitem__` of a subclass may read the files itself.
        with self._reading():
            return super()._one_by_one(indices)

    @property
    def _files(self) -> ListedFiles | None:
        """The paths of the samples, unless a list has them."""
        own = vars(self)
        return own.get("_listed") if own.keys().isdisjoint(self._LISTS) else None

    @property
    def _sizes(self) -> array[int] | None:
        """The bytes of each sample when it was listed, if they are known."""
        files = self._files
        if files is None or (sizes := files.listing.sizes) is None:
            return vars(self).get("_sizes")
        return sizes if files.numbers == range(len(sizes)) else array("Q", map(sizes.__getitem__, files.numbers))

    @_sizes.setter
    def _sizes(self, sizes: array[int] | None) -> None:
        """For samples whose sizes no listing tells."""
        vars(self)["_sizes"] = sizes
