#!/usr/bin/env bash
# Measures copies between a bucket and a cluster against rclone. `run.sh --help` lists the cases and options.
# TORCHFS names the program, and PROXY the example `proxy` of torchfs-objects; cargo builds those that are not named.
# Requires root, iproute2 and Debian's dataset-fashion-mnist. Runs in a network namespace that has only loopback.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../.." && pwd)
built=$(cd "$repository" && realpath -m "${CARGO_TARGET_DIR:-target}/release")
[ -n "${TORCHFS:-}" ] || (cd "$repository" && cargo build --release -p torchfs-cli)
[ -n "${PROXY:-}" ] || (cd "$repository" && cargo build --release -p torchfs-objects --features test-util --example proxy)
TORCHFS=$(realpath "${TORCHFS:-$built/torchfs}")
PROXY=$(realpath "${PROXY:-$built/examples/proxy}")
SERVERS=$("$repository/tests/servers/install")
scratch=$(mktemp -d --tmpdir bench-XXXXXX)
trap 'rm -rf "$scratch"' EXIT
# The user's clusters, keys and proxies stay outside. When the shell ends, the kernel ends all its processes.
env -i PATH="$PATH" HOME="$scratch" TMPDIR="$scratch" BUCKETS="${BUCKETS:-$HOME/.cache/torchfs-suites/buckets}" \
    TORCHFS="$TORCHFS" PROXY="$PROXY" SERVERS="$SERVERS" TORCHFS_CREDENTIALS="$scratch/credentials" \
    PYTHONDONTWRITEBYTECODE=1 PYTHONPATH="$repository/tests/suites:$repository/benches/report:$repository/torchfs-py/src" \
    unshare --net --pid --mount-proc --fork --kill-child \
    sh -c 'ip link set lo up && "$@"; exit $?' sh "${PYTHON:-python3}" "$here/main.py" "$@"
