"""Each client does its ordinary work."""

import io
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import torch

LARGE = os.urandom(17 << 20)
TREE = {"a b+c%": b"1", "a.b": b"22", "a/ü": b"333", "a/empty": b"", "model.bin": LARGE}


def output(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def tree_in(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def keys(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, PaginationConfig={"PageSize": 2})
    return [entry["Key"] for page in pages for entry in page.get("Contents", [])]


@pytest.fixture
def tree(endpoint):
    for name, content in TREE.items():
        Path("tree", name).parent.mkdir(parents=True, exist_ok=True)
        Path("tree", name).write_bytes(content)


def test_boto3(s3, bucket):
    for algorithm in ("CRC32", "SHA1", "SHA256"):
        s3.put_object(Bucket=bucket, Key="empty", Body=io.BytesIO())
        assert s3.put_object(Bucket=bucket, Key="k", Body=io.BytesIO(b"x"), ChecksumAlgorithm=algorithm)[f"Checksum{algorithm}"]
    s3.upload_fileobj(io.BytesIO(LARGE), bucket, "large", {"Metadata": {"epoch": "3"}})
    s3.copy({"Bucket": bucket, "Key": "large"}, bucket, "copy")
    assert s3.head_object(Bucket=bucket, Key="large")["Metadata"] == {"epoch": "3"}
    assert urllib.request.urlopen(s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "copy"})).read() == LARGE
    upload = {"Bucket": bucket, "Key": "open", "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="open")["UploadId"]}
    etag = s3.upload_part(PartNumber=4, Body=b"part", **upload)["ETag"]
    assert [(part["PartNumber"], part["ETag"]) for part in s3.list_parts(**upload)["Parts"]] == [(4, etag)]
    assert [each["Key"] for each in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["open"]
    listed = s3.list_object_versions(Bucket=bucket)["Versions"]
    versions = [{"Key": each["Key"], "VersionId": each["VersionId"]} for each in listed]
    assert len(s3.delete_objects(Bucket=bucket, Delete={"Objects": versions})["Deleted"]) == 4
    s3.delete_bucket(Bucket=bucket)
    assert bucket not in [each["Name"] for each in s3.list_buckets()["Buckets"]]


def test_aws(s3, bucket, tree):
    aws = [sys.executable, "-m", "awscli", "s3", "sync", "--no-progress"]
    output(*aws, "tree", f"s3://{bucket}")
    assert keys(s3, bucket) == sorted(TREE, key=str.encode)
    assert output(*aws, "tree", f"s3://{bucket}") == ""
    output(*aws, f"s3://{bucket}", "copy")
    assert tree_in("copy") == TREE


def test_rclone(bucket, tree, monkeypatch, endpoint):
    monkeypatch.delenv("AWS_CA_BUNDLE")
    remote = f":s3,provider=Other,env_auth,upload_cutoff=8M,endpoint='{endpoint}':{bucket}"
    output("rclone", "sync", "tree", remote)
    os.utime("tree/a.b", (1e9, 1e9))
    output("rclone", "sync", "tree", remote)
    output("rclone", "sync", remote, "copy")
    assert tree_in("copy") == TREE
    assert os.stat("copy/a.b").st_mtime == 1e9
    Path("tree/a.b").write_bytes(bytes(255 - byte for byte in TREE["a.b"]))
    output("rclone", "sync", "--checksum", "tree", remote)
    output("rclone", "check", "--download", "tree", remote)


def test_s5cmd(s3, bucket, tree, endpoint):
    s5cmd = ["s5cmd", "--retry-count=0", f"--endpoint-url={endpoint}"]
    output(*s5cmd, "cp", "--part-size=8", "tree/", f"s3://{bucket}/t/")
    output(*s5cmd, "cp", f"s3://{bucket}/t/*", "copy/")
    assert tree_in("copy") == TREE
    output(*s5cmd, "rm", f"s3://{bucket}/*")
    assert keys(s3, bucket) == []


def test_duckdb(bucket, endpoint):
    import duckdb
    import duckdb_extension_httpfs

    database, (scheme, address) = duckdb.connect(config={"autoinstall_known_extensions": False}), endpoint.split("://")
    database.load_extension(str(next(Path(duckdb_extension_httpfs.__path__[0]).rglob("httpfs.duckdb_extension"))))
    database.execute(f"SET ca_cert_file = '{os.environ['SSL_CERT_FILE']}'")
    key = f"KEY_ID '{os.environ['AWS_ACCESS_KEY_ID']}', SECRET '{os.environ['AWS_SECRET_ACCESS_KEY']}'"
    database.execute(f"CREATE SECRET (TYPE s3, {key}, ENDPOINT '{address}', URL_STYLE 'path', USE_SSL {scheme == 'https'})")
    database.execute(f"COPY (SELECT range AS n, n % 3 AS class FROM range(9000)) TO 's3://{bucket}/t' (PARTITION_BY class)")
    assert database.execute(f"SELECT count(*) FROM 's3://{bucket}/t/*/*.csv' WHERE class = 2").fetchone() == (3000,)


def test_polars(bucket, endpoint):
    import polars

    options = {"aws_endpoint_url": endpoint, "aws_allow_http": "true"}
    frame = polars.DataFrame({"n": range(50_000)})
    frame.write_parquet(f"s3://{bucket}/t/one.parquet", storage_options=options)
    assert polars.scan_parquet(f"s3://{bucket}/t/*.parquet", storage_options=options).collect().equals(frame)


def test_pyarrow(s3, bucket, endpoint):
    import pyarrow.dataset
    import pyarrow.fs

    files = pyarrow.fs.S3FileSystem(endpoint_override=endpoint, tls_ca_file_path=os.environ["SSL_CERT_FILE"])
    table = pyarrow.table({"n": range(9000), "class": [0, 1, 2] * 3000})
    pyarrow.dataset.write_dataset(table, f"{bucket}/t", filesystem=files, format="parquet", partitioning=["class"])
    assert pyarrow.dataset.dataset(f"{bucket}/t", filesystem=files).count_rows() == 9000
    files.delete_dir(f"{bucket}/t")
    assert keys(s3, bucket) == []


# It has no setting for the authority.
@pytest.mark.parametrize("endpoint", ["http"], indirect=True)
def test_s3torchconnector(bucket, endpoint):
    from s3torchconnector import S3Checkpoint, S3ClientConfig, S3MapDataset

    options = {"region": "us-east-1", "endpoint": endpoint, "s3client_config": S3ClientConfig(force_path_style=True)}
    weights = torch.rand(3_000_000)
    with S3Checkpoint(**options).writer(f"s3://{bucket}/run/last.pt") as file:
        torch.save(weights, file)
    assert torch.equal(torch.load(S3MapDataset.from_prefix(f"s3://{bucket}/run/", **options)[0]), weights)


def square(number):
    return number * number


# Its upload refuses plain HTTP.
@pytest.mark.parametrize("endpoint", ["https"], indirect=True)
def test_litdata(bucket, tmp_path):
    script = f"""
import litdata, test_clients
litdata.optimize(test_clients.square, list(range(200)), "s3://{bucket}/t", chunk_size=50, num_workers=1, start_method="fork")
assert list(litdata.StreamingDataset("s3://{bucket}/t", cache_dir="cache")) == [n * n for n in range(200)]
"""
    folders = [f"DATA_OPTIMIZER_CACHE_FOLDER={tmp_path}/chunks", f"DATA_OPTIMIZER_DATA_CACHE_FOLDER={tmp_path}/data"]
    output("env", *folders, f"PYTHONPATH={Path(__file__).parent}", sys.executable, "-c", script)


def test_mlflow(s3, bucket, tree, endpoint, monkeypatch, tmp_path):
    import mlflow

    monkeypatch.setenv("MLFLOW_S3_ENDPOINT_URL", endpoint)
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    mlflow.set_tracking_uri((tmp_path / "runs").as_uri())
    with mlflow.start_run(experiment_id=mlflow.create_experiment("test", f"s3://{bucket}/artifacts")) as run:
        mlflow.log_artifacts("tree", "model")
        mlflow.log_dict({"rate": 0.1}, "config.json")
    assert len(keys(s3, bucket)) == len(TREE) + 1
    assert mlflow.artifacts.load_dict(f"{run.info.artifact_uri}/config.json") == {"rate": 0.1}
    assert tree_in(mlflow.artifacts.download_artifacts(run_id=run.info.run_id, artifact_path="model", dst_path="copy")) == TREE
