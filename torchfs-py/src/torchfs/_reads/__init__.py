"""Observes which bytes each sample of a dataset reads, and stores them in a table.

The calling process forks observers, and each observer starts a loader. Only loaders run `__getitem__`.

Its modules in `torchfs` itself: `reads`.
It may import: `_client`, `_datasets`, `_samplers`.
"""
