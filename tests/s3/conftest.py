"""A cluster, and a gateway for each scheme. Started by `run`, whose namespaces end all processes."""

# PyTorch comes first: its libstdc++ is newer than the one that the other libraries find.
import torch  # noqa: F401  # isort: skip

import os
import subprocess
import time
from pathlib import Path

import boto3
import botocore.config
import pytest

TORCHFS = os.environ["TORCHFS"]
HOME = Path.home()


@pytest.fixture(scope="session")
def start_gateway():
    """Returns a function that takes flags, and returns the process and its endpoint. All gateways have the same key."""
    assert len(Path("/proc/net/route").read_text().splitlines()) <= 1, "this network has a route: use tests/s3/run"
    subprocess.Popen([TORCHFS, "--quiet", "up", "--data", HOME / "cluster"], stdout=subprocess.DEVNULL)
    deadline = time.monotonic() + 120
    while subprocess.run([TORCHFS, "mkdir", "-p", "/top"], capture_output=True).returncode:
        assert time.monotonic() < deadline, "the cluster does not start"
        time.sleep(0.5)

    def start(*flags):
        command = [TORCHFS, "--quiet", "s3", "/top", "--keys", HOME / "keys", "--listen", "127.0.0.1:0", *flags]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        endpoint = process.stdout.readline().strip().removeprefix("export AWS_ENDPOINT_URL=")
        key, secret = (HOME / "keys").read_text().splitlines()[-1].split()
        os.environ.update(AWS_ACCESS_KEY_ID=key, AWS_SECRET_ACCESS_KEY=secret)
        os.environ.update(AWS_REGION="us-east-1", AWS_DEFAULT_REGION="us-east-1")
        return process, endpoint

    return start


@pytest.fixture(scope="session")
def endpoints(start_gateway):
    def certificate(name, *more):
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
        files = f"-subj /CN={name} -keyout {name}.key -out {name}.pem"
        subprocess.run([*new.split(), *files.split(), *more], cwd=HOME, check=True, capture_output=True)

    certificate("authority")
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    certificate("gateway", "-CA", "authority.pem", "-CAkey", "authority.key", *extensions)
    os.environ.update(AWS_CA_BUNDLE=str(HOME / "authority.pem"), SSL_CERT_FILE=str(HOME / "authority.pem"))
    tls = ["--tls-cert", HOME / "gateway.pem", "--tls-key", HOME / "gateway.key"]
    return {"http": start_gateway()[1], "https": start_gateway(*tls)[1]}


@pytest.fixture(params=["http", "https"])
def endpoint(request, endpoints, monkeypatch, tmp_path):
    """boto3 sends aws-chunked bodies only with TLS, and hashes of whole bodies only without it."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoints[request.param])
    monkeypatch.chdir(tmp_path)
    return endpoints[request.param]


@pytest.fixture
def s3(endpoint):
    """It repeats no request, so that no failure stays hidden."""
    return boto3.client("s3", config=botocore.config.Config(signature_version="s3v4", retries={"total_max_attempts": 1}))


@pytest.fixture
def bucket(s3):
    name = f"test-{os.urandom(4).hex()}"
    s3.create_bucket(Bucket=name)
    return name
