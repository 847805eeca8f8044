"""Training on `torchfs mount URL`, with no cluster and no agent."""

import os
import subprocess
import sys
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from random import Random

import pytest
from cluster import BINARY, MOUNTS
from gateway import SECRET, minio
from sites import server_program
from torch.utils.data import DataLoader

import torchfs

pytestmark = [
    pytest.mark.skipif(not BINARY or not MOUNTS, reason="it needs a binary in TORCHFS, and /dev/fuse"),
    pytest.mark.filterwarnings("error:torchfs"),
]

SAMPLES = [Random(number).randbytes(20_000) for number in range(48)]
LINES = [f'{{"text": "{number}"}}' for number in range(48)]
# In a cluster, this could be the name of a snapshot.
TOP = "data@v1"


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    objects = {f"files/{number:02}": sample for number, sample in enumerate(SAMPLES)}
    objects.update({"joined": b"".join(SAMPLES), "text.jsonl": "\n".join(LINES).encode()})
    with minio(server_program("minio"), tmp_path_factory.mktemp("minio")) as server:
        server("PUT", "/bucket").close()
        for key, content in objects.items():
            server("PUT", f"/bucket/{TOP.replace('@', '%40')}/{key}", content).close()
        yield server


@pytest.fixture
def mounted(s3, tmp_path, monkeypatch):
    """Mounts the bucket on a directory of this name, and gives the path of the data."""
    monkeypatch.delenv("TORCHFS_META", raising=False)
    monkeypatch.setenv("TORCHFS_BIN", BINARY)
    monkeypatch.setenv("TORCHFS_CREDENTIALS", str(tmp_path / "no-clusters"))

    @contextmanager
    def mount(name):
        point = tmp_path / name
        point.mkdir()
        keys = {"PATH": os.environ["PATH"], "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": SECRET}
        flags = ["--background", f"--endpoint=http://{s3.host}", "--region=us-east-1", f"--cache-dir={tmp_path}/cache"]
        subprocess.run([BINARY, "mount", *flags, "s3://bucket", point], env=keys, check=True)
        try:
            yield point / TOP
        finally:
            subprocess.run([BINARY, "umount", "--lazy", point], check=True)

    return mount


class Slices:
    def __init__(self, root):
        self.root = str(root)

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        with open(f"{self.root}/joined", "rb", buffering=0) as file:
            return os.pread(file.fileno(), len(SAMPLES[0]), index * len(SAMPLES[0]))


def files(root):
    return torchfs.file_dataset(root / "files")


def lines(root):
    return torchfs.record_dataset(torchfs.line_records(root / "text.jsonl"))


@pytest.mark.parametrize(("dataset_at", "expected"), [(files, SAMPLES), (lines, LINES), (Slices, SAMPLES)])
def test_an_announced_job_resumes_on_another_mount_of_the_same_objects(mounted, tmp_path, dataset_at, expected):
    table = tmp_path / "reads" if dataset_at is Slices else None

    def job(root, state, batches):
        dataset = dataset_at(root)
        sampler = torchfs.ResumableSampler(dataset, num_replicas=1, rank=0, seed=1)
        if state:
            sampler.load_state_dict(state)
        loader = torchfs.announce(DataLoader(dataset, 4, sampler=sampler, collate_fn=list), record=table)
        # The mount sees no reads of what a scan or a recording has left in the page cache.
        for name in ("joined", "text.jsonl"):
            with open(root / name, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        samples, saved = [], None
        for batch in islice(sampler.track(loader), batches):
            samples += batch
            saved = sampler.state_dict()
        assert any(row.get("epoch") is not None for row in torchfs.stats(root)["epochs"]), "the mount has no order"
        return samples, saved

    with mounted("first") as root:
        before, state = job(root, None, 5)
    recorded = table and table.read_bytes()
    with mounted("second") as root:
        after, _ = job(root, state, None)
    assert len(before) == 20 and sorted(before + after) == sorted(expected)
    assert not table or (table.read_bytes() == recorded and not Path(f"{table}.variants").exists())


def test_the_quick_start_of_the_readme_runs(mounted, tmp_path):
    code = (Path(__file__).parents[2] / "README.md").read_text().split("```python\n")[2].split("```")[0]
    with mounted("mount") as root:
        (tmp_path / "train").symlink_to(root / "files")
        environment = {**os.environ, "PYTHONPATH": str(Path(torchfs.__file__).parents[1])}
        command = [sys.executable, "-W", "error:torchfs", "-c", code]
        assert subprocess.check_output(command, cwd=tmp_path, env=environment, text=True) == "32 files\n16 files\n"


def test_snapshots_say_that_they_need_a_cluster(mounted):
    with mounted("mount") as root, pytest.raises(ValueError, match="s3://bucket, and snapshots need a cluster"):
        torchfs.snapshot(root, "v2")
