#!/usr/bin/env bash
# Measures Python without a mount against a read-only mount, `torchfs get -r` and `put -r`. `run.sh --help` lists the options.
# TORCHFS names the program. Requires root, /dev/fuse and iproute2. Runs in a network namespace of its own.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
python=$("$repository/torchfs-py/environment")
export TORCHFS=${TORCHFS:-$repository/target/release/torchfs} PYTHONPATH=$repository/tests/suites:$repository/torchfs-py/src
exec unshare --net "$python" "$here/urls.py" "$@"
