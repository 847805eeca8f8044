#!/usr/bin/env bash
# Measures cache groups, with a limited link for each machine. `groups.sh --help` lists the cases. Requires root,
# /dev/fuse, iproute2 and `cargo build --release`. Runs in network namespaces of its own.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
PYTHONPATH="$here/../../tests/suites" exec unshare --net "${PYTHON:-python3}" "$here/groups.py" "$@"
