#!/usr/bin/env bash
# Measures epochs, checkpoints and the start of a storage node on disks with the limits of a hard disk.
# `run.sh --help` lists the cases. Requires root, the controller blkio of cgroup v1, and `cargo build --release`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
python=$("$repository/torchfs-py/environment")
export PYTHONPATH=$repository/torchfs-py/src:$repository/tests/suites OMP_NUM_THREADS=1
exec "$python" "$here/disks.py" "$@"
