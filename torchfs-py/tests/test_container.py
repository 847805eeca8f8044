"""URLs work under the conditions of the pod in docs/guide/slurm-docker.md, and refused mounts point to the manual."""

import os
import shutil
import subprocess
from pathlib import Path

import fsspec
import pytest
from cluster import BINARY
from urls import TESTS, new_directory

# The image is /mnt. A secret is a directory of root with links, and an emptyDir is open to all users.
POD = """
set -e
mount -t tmpfs -o mode=755 none /mnt
mkdir -p /mnt/credentials/..data /mnt/cache /mnt/lib
cp -r "$1"/. /mnt/credentials/..data
(cd /mnt/credentials && chmod -R a+rX . && ln -s ..data/* .)
cp -r "$2/src/." "$2/tests/metadata/." "$3" /mnt/lib
chmod -R a+rX /mnt/lib
touch /mnt/torchfs /mnt/null
mount --bind "$4" /mnt/torchfs
mount --bind /dev/null /mnt/null
mount -t tmpfs -o mode=777 none /mnt/cache
mount -t tmpfs -o mode=755 none /dev
touch /dev/null
mount --bind /mnt/null /dev/null
mount -o remount,ro /mnt
mount -t tmpfs -o mode=1777 none /tmp
cd /
exec setpriv --reuid 54321 --regid 54321 --clear-groups --no-new-privs --bounding-set -all \
    env -i PATH=/mnt:/usr/bin:/bin HOME=/ PYTHONPATH=/mnt/lib \
    TORCHFS_CREDENTIALS=/mnt/credentials TORCHFS_CACHE_DIR=/mnt/cache python3 -c "$5" "$6"
"""

PROGRAM = """
import fsspec, os, sys
assert not os.path.exists("/dev/fuse")
with fsspec.open(f"{sys.argv[1]}/in") as source, fsspec.open(f"{sys.argv[1]}/out", "wb") as target:
    target.write(source.read().upper())
"""

NAMESPACES = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


@pytest.fixture(autouse=True)
def namespaces():
    if os.geteuid() != 0 or subprocess.run([*NAMESPACES, "true"], check=False).returncode != 0:
        pytest.skip("making the namespaces needs root")


def test_a_user_without_privileges_home_or_fuse_reads_and_writes(agent, nodes, tmp_path):
    if not shutil.which("python3", path="/usr/bin:/bin"):
        pytest.skip("there is no Python for all users")
    fs = fsspec.filesystem("torchfs")
    url = f"torchfs://{new_directory(fs)}"
    fs.pipe(f"{url}/in", b"content")
    token = nodes.run("token", "create", "client").split()[0]
    connecting = {"TORCHFS_CREDENTIALS": str(tmp_path / "credentials")}
    subprocess.run([BINARY, "connect", token], env=connecting, timeout=300, check=True)
    arguments = [tmp_path / "credentials", TESTS.parent, Path(fsspec.__file__).parent, BINARY, PROGRAM, url]
    done = subprocess.run([*NAMESPACES, "sh", "-c", POD, "sh", *arguments], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert fs.cat(f"{url}/out") == b"CONTENT" and fs.info(f"{url}/out")["uid"] == 54321


@pytest.mark.parametrize("script", [
    'mount -t tmpfs none /dev && exec "$@"',
    'mount --bind /dev/fuse /dev/fuse && mount -o remount,bind,nodev /dev/fuse && exec "$@"',
    'exec setpriv --bounding-set -sys_admin "$@"',
], ids=["missing", "forbidden", "no capability"])
def test_a_refused_mount_points_to_the_page(script, agent, cluster, tmp_path):
    (tmp_path / "point").mkdir()
    mount = [BINARY, "mount", "--cache-dir", tmp_path / "cache", tmp_path / "point"]
    done = subprocess.run([*NAMESPACES, "sh", "-c", script, "sh", *mount], capture_output=True, text=True, timeout=600)
    assert done.returncode != 0 and "docs/operations/in-containers.md" in done.stderr, done.stderr
