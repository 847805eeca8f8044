#!/usr/bin/env bash
# Measures `torchfs unpack` against `tar x` on the local disk. `run.sh --help` lists the options.
# TORCHFS names the program. Requires root and iproute2. Runs in a network namespace of its own.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
python=$("$repository/torchfs-py/environment")
export TORCHFS=${TORCHFS:-$repository/target/release/torchfs} PYTHONPATH=$repository/tests/suites:$repository/torchfs-py/src
exec unshare --net "$python" "$here/unpack.py" "$@"
