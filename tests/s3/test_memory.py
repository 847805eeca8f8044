"""The memory of a gateway does not grow with the number of its clients."""

import http.client
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import boto3
import pytest

BUDGET_MIB, UPLOADS, PIECES = 256, 256, 15
PIECE = os.urandom(1 << 20)


@pytest.mark.parametrize("endpoint", ["http"], indirect=True)
def test_256_slow_uploads_stay_within_the_budget(start_gateway, bucket, s3):
    process, endpoint = start_gateway("--memory", f"{BUDGET_MIB}M")
    signer = boto3.client("s3", endpoint_url=endpoint, config=s3.meta.config)
    urls = [urlsplit(signer.generate_presigned_url("put_object", {"Bucket": bucket, "Key": str(n)})) for n in range(UPLOADS)]

    def pieces():
        for _ in range(PIECES):
            yield PIECE
            time.sleep(0.2)

    def upload(url):
        connection = http.client.HTTPConnection(url.netloc, timeout=300)
        try:
            connection.request("PUT", f"{url.path}?{url.query}", pieces(), {"Content-Length": str(PIECES * len(PIECE))})
            return connection.getresponse().status
        except ConnectionError:
            # The gateway reads the rest of a refused body only for some seconds.
            return 503

    with ThreadPoolExecutor(UPLOADS) as threads:
        statuses = list(threads.map(upload, urls))
    peak_mib = peak_of(process)
    print(f"{statuses.count(200)} uploads passed, with a peak of {peak_mib} MiB")
    assert set(statuses) <= {200, 503} and peak_mib <= BUDGET_MIB
    stored = s3.list_objects_v2(Bucket=bucket)["Contents"]
    assert {int(each["Key"]) for each in stored} == {n for n, status in enumerate(statuses) if status == 200}
    assert s3.get_object(Bucket=bucket, Key=stored[-1]["Key"])["Body"].read() == PIECE * PIECES
    process.terminate()
    assert process.wait(60) == 0


@pytest.mark.parametrize("endpoint", ["http"], indirect=True)
def test_200_bulk_deletions_stay_within_the_budget(start_gateway, bucket, s3):
    process, endpoint = start_gateway("--memory", f"{BUDGET_MIB}M")
    signer = boto3.client("s3", endpoint_url=endpoint, config=s3.meta.config)
    objects = {"Objects": [{"Key": f"tmp/{n:060}"} for n in range(1000)]}
    requests = []
    signer.meta.events.register("before-send.s3.DeleteObjects", lambda request, **_: requests.append(request))
    signer.delete_objects(Bucket=bucket, Delete=objects)
    connections = [http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=300) for _ in range(200)]
    for connection in connections:
        connection.request("POST", f"/{bucket}?delete", requests[0].body, dict(requests[0].headers))
    statuses = {connection.getresponse().status for connection in connections}
    assert statuses - {503} == {200} and peak_of(process) <= BUDGET_MIB
    process.terminate()


def peak_of(process):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) >> 10
