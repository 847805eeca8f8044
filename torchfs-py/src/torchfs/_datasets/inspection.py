"""`inspect_dataset`: builds the tree of a dataset. No other module looks inside of subsets, concatenations and wrappers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from inspect import getattr_static
from operator import index
from typing import Any

from torchfs._datasets.attributes import function_of, has_lazy_length, stored, used_by_length
from torchfs._datasets.batches import ReadsBatches
from torchfs._datasets.column_views import is_arrow_dataset, media_paths
from torchfs._datasets.concatenation import ConcatenatedDataset
from torchfs._datasets.guessed_paths import RECORDING_ADVICE, guess
from torchfs._datasets.holdings import Holdings
from torchfs._datasets.listed_files import ListsFiles
from torchfs._datasets.range_source import RangeSource
from torchfs._datasets.sample_paths import EntryRows, Paths, as_list, as_range, begins_with_path, is_column, is_plain, row_reader
from torchfs._datasets.tree import Concatenation, Leaf, Node, Resized, Row, Selection
from torchfs.records import RecordDataset, RecordIndex

_WRAPPERS_MAX = 8

# The attributes in which a dataset may declare its paths.
_LISTS = ("paths", "samples", "imgs")


class Inspection(Enum):
    # Stored attributes, and what the code of `__getitem__` suggests. It sees through wrappers.
    FULL = "full"
    # Stored attributes only. States of release 0.5 and earlier refer to this tree or the next.
    DECLARED = "declared"
    # Also properties and `__getattr__`, which may have side effects. Only for a call that would fail without them.
    EVALUATED = "evaluated"


class SourceFinder:
    """Supplies the range sources of a tree. This base class has none."""

    def recorded(self, dataset: Any, length: int) -> RangeSource | None:
        """The source with all reads of a dataset. `length` is 0 if it is unknown."""
        return None

    def mapped(self, dataset: Any) -> RangeSource | None:
        """The source with the rows of an Arrow dataset, whose samples may open further files."""
        return None


def inspect_dataset(dataset: Any, inspection: Inspection = Inspection.FULL, *, finder: SourceFinder | None = None) -> Node:
    """The tree refers to the lists of the dataset, and copies no content. Each node has the length of its dataset."""
    length = _length(dataset, is_measured=True)
    return _with_length(_node(dataset, length, inspection, finder or SourceFinder(), ()), length or None)


def given_rows(dataset: Any, paths: Paths) -> list[Row]:
    """The files of each sample from the argument `paths=`. Raises TypeError if a sample does not start with a path."""
    splits = []
    while _is_subset(dataset, Inspection.DECLARED):
        splits.append(dataset.indices)
        dataset = dataset.dataset
    has_length = hasattr(type(dataset), "__len__")

    if isinstance(paths, Iterable) or not callable(paths):
        entries = as_list(paths)
        # They belong to the outermost dataset of their length.
        lengths = list(map(len, splits))
        if len(entries) in lengths:
            entries = _selected(entries, splits[: lengths.index(len(entries))])
        elif has_length and (has_lazy_length(dataset) or len(dataset) == len(entries)):
            entries = _selected(entries, splits)
    elif has_length:
        indices = _selected(splits[-1], splits[:-1]) if splits else range(len(dataset))
        entries = [as_range(paths(index(each) if each >= 0 else index(each) + len(dataset))) for each in indices]
    else:
        raise TypeError("a function as paths= needs a dataset with a length")
    return row_reader(entries, stored(dataset, "root"))(range(len(entries)))


def _selected(entries: list[Any], splits: list[Sequence[int]]) -> list[Any]:
    for indices in reversed(splits):
        entries = [entries[each] for each in indices]
    return entries


def _with_length(node: Node, length: int | None) -> Node:
    return node if length is None or length == len(node) else Resized(node, length)


def _node(dataset: Any, length: int, inspection: Inspection, finder: SourceFinder, wrappers: tuple[Any, ...]) -> Node:
    """The node has as many entries as the dataset lists. `_length` comes first, because `len` may fill the lists."""
    if (source := finder.recorded(dataset, length)) is not None:
        return Leaf(type(dataset).__name__, len(source), source=source, agent=source._agent)
    records = dataset.records if isinstance(dataset, RecordDataset) else stored(dataset, "records")
    if isinstance(records, RecordIndex):
        return Leaf(type(dataset).__name__, length or len(records), records=records, unchecked_roots=())
    if _is_subset(dataset, inspection):
        whole_length = _length(dataset.dataset, is_measured=False)
        whole = _node(dataset.dataset, whole_length, inspection, finder, wrappers)
        return Selection(_with_length(whole, whole_length or None), dataset.indices)
    if all(_attribute(dataset, name, inspection) is not None for name in ("cumulative_sizes", "datasets")):
        ends = dataset.cumulative_sizes
        nodes = (_node(part, _length(part, is_measured=True), inspection, finder, wrappers) for part in dataset.datasets)
        parts = [_with_length(node, int(end - start)) for node, start, end in zip(nodes, [0, *ends], ends)]
        return Concatenation(parts, ends, is_mix=isinstance(dataset, ConcatenatedDataset))

    leaf = _declared_leaf(dataset, inspection, length)
    if inspection is not Inspection.FULL or leaf.listed is not None:
        return leaf
    try:
        _interpret_entries(leaf, dataset)
        if not length or len(wrappers) >= _WRAPPERS_MAX or type(dataset) in (list, tuple, range):
            return leaf
        holdings = Holdings(dataset)
        wrappers = (*wrappers, dataset)
        measured = set(map(id, used_by_length(dataset)))
        others = (each for each in holdings.datasets if id(each) not in map(id, wrappers))
        inner = (_node(each, _length(each, is_measured=id(each) in measured), inspection, finder, wrappers) for each in others)
        tree = guess(leaf, length, holdings, inner, has_paths=stored(dataset, "paths") is not None)
        return _with_source(tree, finder.mapped(dataset)) if is_arrow_dataset(dataset) else tree
    except Exception as error:
        # The attributes may hold anything, and a failed guess must not end a job.
        leaf.obstacle = leaf.obstacle and f"{leaf.obstacle}. The search for them failed with {error!r}"
        return leaf


def _with_source(tree: Node, source: RangeSource | None) -> Node:
    # Rows that name parts of large files keep their warning.
    if source is None or not isinstance(tree, Leaf) or (tree.obstacle and tree.read_rows):
        return tree
    return replace(tree, source=source, obstacle=None, entries=None if tree.obstacle else tree.entries)


def _attribute(dataset: Any, name: str, inspection: Inspection) -> Any:
    return getattr(dataset, name, None) if inspection is Inspection.EVALUATED else stored(dataset, name)


def _is_subset(dataset: Any, inspection: Inspection) -> bool:
    """Whether `dataset` is a torch.utils.data.Subset or has the same attributes."""
    indices = _attribute(dataset, "indices", inspection)
    if not hasattr(type(indices), "__len__") or _attribute(dataset, "dataset", inspection) is None:
        return False
    with suppress(TypeError):
        # An iterator over a tensor makes an object for each element at once.
        index(next(iter(indices[:1] if hasattr(indices, "ndim") else indices), 0))
        return True
    return False


def _length(dataset: Any, *, is_measured: bool) -> int:
    """0 if it is unknown. is_measured: whether the training process calls `len` on this dataset anyway."""
    if not is_measured and has_lazy_length(dataset):
        return 0
    try:
        return len(dataset)
    except Exception:
        # The loader reports this error if it needs the length.
        return 0


def _declared_leaf(dataset: Any, inspection: Inspection, length: int) -> Leaf:
    leaf = Leaf(type(dataset).__name__, length, is_sequence=isinstance(dataset, (list, tuple, range)))
    if isinstance(dataset, ReadsBatches):
        leaf.agent = stored(dataset, "_agent")
        leaf.sizes = vars(dataset).get("_sizes")
    if isinstance(dataset, ListsFiles):
        is_file_dataset = "paths" in dataset._LISTS
        leaf.root = stored(dataset, "root") if is_file_dataset else None
        # A ConcatDataset calls the `__getitem__` of a subclass directly.
        checks_itself = type(dataset).__getitem__.__module__.startswith("torchfs.")
        leaf.unchecked_roots = () if checks_itself else dataset._snapshot_roots
        # A subclass of ImageFolder may have added `paths`.
        if is_file_dataset or _attribute(dataset, "paths", inspection) is None:
            leaf.listed = dataset._files

    if leaf.listed is not None:
        leaf.length = len(leaf.listed)
        return leaf
    if leaf.is_sequence:
        leaf.entries = dataset
    elif is_arrow_dataset(dataset):
        leaf.entries = media_paths(dataset)
    else:
        lists = (_attribute(dataset, name, inspection) for name in _LISTS)
        leaf.entries = next((each for each in lists if isinstance(each, (list, tuple))), None)

    if leaf.entries is not None:
        leaf.length = len(leaf.entries)
    if leaf.entries is None or not begins_with_path(leaf.entries):
        leaf.obstacle = _why_unknown(dataset)
    return leaf


def _interpret_entries(leaf: Leaf, dataset: Any) -> None:
    """Handles entries with several files, with ranges or with names below `root`, and `paths` as a column."""
    root = stored(dataset, "root")
    column = stored(dataset, "paths")
    if leaf.entries is not None:
        if not leaf.obstacle and not is_plain(leaf.entries, root):
            leaf.read_rows = EntryRows(leaf.entries, root)
    elif is_column(column) and begins_with_path(as_list(column[:1])):
        leaf.read_rows = EntryRows(as_list(column), root)
        leaf.length = len(column)
        leaf.obstacle = None


def _why_unknown(dataset: Any) -> str:
    name = type(dataset).__name__
    if is_arrow_dataset(dataset):
        return (
            f"the samples of this {name} are rows of an Arrow table, which are prefetched only from files on a mount that "
            "accepts ranges. Use load_from_disk or cache_dir= on a mount, use streaming=True, or remove `announce`. "
            f"If a transform opens files, use {RECORDING_ADVICE}"
        )
    for attribute in _LISTS:
        if function_of(getattr_static(dataset, attribute, None)):
            return f"{name}.{attribute} is computed, and TorchFS does not run it. If it has the files, pass them as paths="
    return (
        f"the files of {name} were not found. If its samples read files or parts of files, use {RECORDING_ADVICE}, "
        "or name them with paths=. "
        "If they are in memory, remove `announce`"
    )
