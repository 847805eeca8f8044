"""Callbacks for trainers, and adaptations of libraries that mishandle a URL.

Its modules in `torchfs` itself: `lightning`, `pytorch_lightning`, `transformers`.
It may import: `_client`, `_datasets`, `_orders`, `_samplers`, `_url_files`.
"""
