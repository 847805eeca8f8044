"""MinIO as one process with six drives, 4+2. The namespaces of main.py end it."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import urllib.request

from harness import expect, wait_until  # type: ignore[import-not-found,unused-ignore]

ADDRESS, REGION = "127.0.0.1:9000", "us-east-1"
ENDPOINT = f"http://{ADDRESS}"
# It protects nothing: the server listens only inside the benchmark's network namespace.
KEY = "benchmark-benchmark"


def use_local_endpoint() -> str:
    """This process and its jobs get the keys for `ENDPOINT`, and none of the user's. Returns their new home directory."""
    directory = tempfile.mkdtemp(prefix="minio-")
    for name in [name for name in os.environ if name.startswith(("AWS_", "MINIO_")) or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=KEY, AWS_DEFAULT_REGION=REGION, HOME=directory)
    os.environ.update(AWS_ENDPOINT_URL=ENDPOINT, AWS_EC2_METADATA_DISABLED="true")
    return directory


def start_minio() -> subprocess.Popen[bytes]:
    directory = use_local_endpoint()
    settings = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": KEY, "MINIO_STORAGE_CLASS_STANDARD": "EC:2"}
    # MINIO_CI_CD allows drives on the root disk.
    settings.update(MINIO_CI_CD="1", MINIO_UPDATE="off", MINIO_BROWSER="off", MINIO_SCANNER_SPEED="slowest")
    command = [f"{os.environ['SERVERS']}/minio", "server", "--quiet", "--address", ADDRESS, f"{directory}/drive{{1...6}}"]
    process = subprocess.Popen(command, env={**os.environ, **settings}, stdout=sys.stderr)

    def is_ready() -> bool:
        expect(process.poll() is None, "MinIO has ended")
        try:
            urllib.request.urlopen(f"{ENDPOINT}/minio/health/cluster", timeout=10).close()
        except OSError:
            return False
        return True

    wait_until("MinIO is ready", is_ready)
    return process
