"""Announces the order in which loaders and shard pipelines read, to a mount or an agent (docs/mount/schedule.md).

Its modules in `torchfs` itself: `plan`, `sampler`.
It may import: `_client`, `_datasets`, `_reads`, `_samplers`.
"""
