"""Announces the documents of a `PackedLoader`. Its user has not asked for that, so data in memory gets no warning."""

from __future__ import annotations

import os

from torch.utils.data import DataLoader

from torchfs._client.urls import is_url
from torchfs._datasets.tree import Leaf
from torchfs._orders.loaders import announce, is_registered
from torchfs._orders.source_trees import announced_tree
from torchfs.notices import warn

# Arrow's `Dataset` maps local files at most. Those on a mount are a range source.
_IN_MEMORY = ("Dataset", "Tensor", "TensorDataset", "ndarray")


def announce_documents(loader: DataLoader) -> None:
    tree = announced_tree(loader.dataset, ())
    without_files = [leaf for leaf in tree.leaves() if leaf.obstacle or _has_texts(leaf)]
    if not without_files or tree.record_indexes() or tree.range_sources():
        announce(loader)
    elif is_registered(loader.dataset):
        # The program has named the files.
        return
    elif unknown := [leaf for leaf in without_files if not leaf.is_sequence and leaf.class_name not in _IN_MEMORY]:
        warn(f"no files of {unknown[0].class_name} were found, so if it reads any, they are not prefetched")
    elif len(without_files) < len(tree.leaves()):
        warn("some sources are in memory, so the files of the others are not prefetched")


def _has_texts(leaf: Leaf) -> bool:
    """A list of texts looks like one of paths."""
    first = leaf.entries[0] if leaf.is_sequence and leaf.entries else None
    return isinstance(first, (str, bytes)) and not is_url(first) and not os.path.exists(first)
