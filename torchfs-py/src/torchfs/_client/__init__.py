"""The client of the agent (docs/python/agent.md) and of mounts: connections, handles, and the sync at the end of a job.

It needs only the standard library.

Its modules in `torchfs` itself: `agent_mount`, `mount`, `notices`.
It may import: no other subpackage.
"""
