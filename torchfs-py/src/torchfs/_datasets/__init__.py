"""Datasets of files and of records, and the indexes of tar, text, Parquet, token and `.npy` files.

Pickles of indexes name these modules. Do not move them.

Its modules in `torchfs` itself: `files`, `image_folder`, `records`.
It may import: `_client`.
"""
