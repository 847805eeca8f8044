"""Files by URL: the open files and the batches of the fsspec file system, `download` and `upload`, and transfers of tensors.

Its modules in `torchfs` itself: `checkpoint`, `filesystem`, `safetensors`.
It may import: `_client`.
"""
