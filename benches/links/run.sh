#!/usr/bin/env bash
# Measures reads and writes when the network is the limit. `run.sh --help` lists the cases. Requires root, /dev/fuse,
# /dev/net/tun, iproute2 and `cargo build --release`. Runs in a network namespace of its own.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
PYTHONPATH="$here/../../tests/suites" exec unshare --net "${PYTHON:-python3}" "$here/links.py" "$@"
