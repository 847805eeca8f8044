"""What a sampler will yield, found without changing it, and the state from which it resumes.

Its modules in `torchfs` itself: `prediction`, `resumable`.
It may import: `_client`, `_datasets`.
"""
