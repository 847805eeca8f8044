#!/usr/bin/env bash
# Measures export, restore and replication of a snapshot against a plain sync. `run.sh --help` lists the options.
# TORCHFS names the program. Requires root and iproute2. Runs in a network namespace that has only loopback.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
TORCHFS=$(realpath "${TORCHFS:-$here/../../target/release/torchfs}")
scratch=$(mktemp -d --tmpdir bench-XXXXXX)
trap 'rm -rf "$scratch"' EXIT
# The user's clusters, keys and proxies stay outside. When the shell ends, the kernel ends all its processes.
env -i PATH="$PATH" HOME="$scratch" TMPDIR="$scratch" TORCHFS="$TORCHFS" TORCHFS_CREDENTIALS="$scratch/credentials" \
    unshare --net --pid --mount-proc --fork --kill-child \
    sh -c 'ip link set lo up && "$@"; exit $?' sh "${PYTHON:-python3}" "$here/offsite.py" "$@"
