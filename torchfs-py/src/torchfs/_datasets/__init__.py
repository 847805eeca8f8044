"""Datasets of files and of records, and the indexes of tar, text, Parquet, token and `.npy` files.

Pickles of indexes name these modules. One that moves needs an entry in `_old_names`.

Its modules in `torchfs` itself: `files`, `image_folder`, `records`.
It may import: `_client`.
"""
