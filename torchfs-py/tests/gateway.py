"""A real S3 gateway for a cluster, MinIO and SeaweedFS with the same key, and requests whose bodies can be sent in parts."""

import hashlib
import hmac
import http.client
import subprocess
import time
from contextlib import contextmanager, suppress
from functools import reduce

from cluster import BINARY, free_ports

SECRET = "s" * 40


class Gateway:
    def __init__(self, port):
        self.host = f"127.0.0.1:{port}"

    def __call__(self, method, target, body=b"", headers=None):
        """Like `send`, but raises an answer that is no success."""
        if (answer := self.send(method, target, body, headers)).status >= 300:
            raise OSError(answer.read().decode())
        return answer

    def send(self, method, target, body=b"", headers=None):
        """Returns the answer. `target` is already escaped, and its query is sorted. `body` may be a generator."""
        now, (path, _, query) = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), target.partition("?")
        signed = {"host": self.host, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now, **(headers or {})}
        names, scope = ";".join(sorted(signed)), f"{now[:8]}/us-east-1/s3/aws4_request"
        lines = [method, path, query, *(f"{name}:{signed[name]}" for name in sorted(signed)), "", names, "UNSIGNED-PAYLOAD"]
        text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256("\n".join(lines).encode()).hexdigest()])
        key = f"AWS4{SECRET}".encode()
        signature = reduce(lambda key, part: hmac.digest(key, part.encode(), "sha256"), [*scope.split("/"), text], key).hex()
        signed["authorization"] = f"AWS4-HMAC-SHA256 Credential=test/{scope}, SignedHeaders={names}, Signature={signature}"
        connection = http.client.HTTPConnection(self.host, timeout=120)
        connection.request(method, target, body, {**signed, "connection": "close"})
        return connection.getresponse()


@contextmanager
def gateway(cluster):
    keys, s3 = cluster.folder / "s3-keys", Gateway(free_ports(1))
    keys.touch(0o600)
    keys.write_text(f"test {SECRET}\n")
    with serving(s3, [BINARY, "s3", "/", "--keys", keys, "--listen", s3.host], cluster.environment):
        yield s3


@contextmanager
def minio(program, directory):
    s3 = Gateway(free_ports(1))
    environment = {"HOME": str(directory), "MINIO_ROOT_USER": "test", "MINIO_ROOT_PASSWORD": SECRET}
    # MINIO_CI_CD allows a drive on the root disk.
    environment.update(MINIO_CI_CD="1", MINIO_UPDATE="off", MINIO_BROWSER="off", MINIO_CALLHOME_ENABLE="off")
    with serving(s3, [program, "server", "--quiet", "--address", s3.host, directory / "drive"], environment):
        yield s3


@contextmanager
def seaweedfs(program, directory):
    first = free_ports(8)
    s3 = Gateway(first)
    flags = f"-dir={directory} -ip=127.0.0.1 -master.telemetry=false -master.peers=none -volume.max=100 -s3 -s3.port.iceberg=0"
    flags += f" -s3.localSocket={directory}/s3.sock -filer.localSocket={directory}/filer.sock"
    for number, service in enumerate(["s3", "master", "volume", "filer"]):
        flags += f" -{service}.port={first + 2 * number} -{service}.port.grpc={first + 2 * number + 1}"
    environment = {"HOME": str(directory), "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": SECRET}
    with serving(s3, [program, "server", *flags.split()], environment):
        yield s3


@contextmanager
def serving(s3, command, environment):
    with subprocess.Popen(command, env=environment) as process:
        try:
            deadline = time.monotonic() + 60
            while True:
                with suppress(ConnectionError), s3.send("GET", "/") as answer:
                    if answer.status == 200:
                        break
                assert process.poll() is None and time.monotonic() < deadline
                time.sleep(0.1)
            yield
        finally:
            process.kill()
