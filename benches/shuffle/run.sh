#!/usr/bin/env bash
# Measures how well shuffles with a window mix, and the accuracy that they reach. `run.sh --help` lists the options.
# Requires Debian's dataset-fashion-mnist. It uses one core, and no cluster.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
python=$("$repository/torchfs-py/environment")
export PYTHONPATH=$repository/torchfs-py/src OMP_NUM_THREADS=1
exec "$python" "$here/shuffle.py" "$@"
