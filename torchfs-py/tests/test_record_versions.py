"""An index gets the bytes of the versions that it has indexed, or ESTALE: by URL, on a mount and on a local disk."""

import errno
import io
import os
import pickle
import random
import tarfile
import uuid
from pathlib import Path

import fsspec
import numpy
import pytest
from torch.utils.data import DataLoader
from urls import counted, run_python

import torchfs
from torchfs._datasets import record_files

SIZE = 1024


def shard(seed):
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        for number in range(8):
            member = tarfile.TarInfo(f"{number}.bin")
            member.size = SIZE
            archive.addfile(member, io.BytesIO(random.Random(seed + number).randbytes(SIZE)))
    return buffer.getvalue()


def rows(seed):
    numpy.save(buffer := io.BytesIO(), numpy.random.default_rng(seed).integers(0, 256, (8, SIZE), "uint8"))
    return buffer.getvalue()


# The content for a seed, which always has the same size, and the index.
KINDS = {
    "tar": (shard, torchfs.tar_records),
    "webdataset": (shard, torchfs.webdataset_records),
    "npy": (rows, torchfs.npy_records),
    "tokens": (rows, lambda file: torchfs.token_records(file, SIZE)),
    "ranges": (rows, lambda file: torchfs.RecordIndex((file, at, SIZE) for at in range(0, 8 * SIZE, SIZE))),
}


def write(file, content, mode="wb"):
    with fsspec.open(file, mode) as opened:
        opened.write(content)


def rename_over(file, content):
    write(f"{file}.new", content)
    fs, path = fsspec.url_to_fs(file)
    fs.mv(f"{path}.new", path)


CHANGES = {
    "rewrite": write,
    "rename": rename_over,
    "append": lambda file, content: write(file, content[:10], "ab"),
    "remove": lambda file, _: fsspec.url_to_fs(file)[0].rm(file),
}


@pytest.fixture(scope="module")
def mounts(cluster, agent):
    with cluster.mount() as first, cluster.mount() as second:
        yield first, second


@pytest.fixture
def url(agent):
    return f"torchfs:///versions-{uuid.uuid4().hex}"


@pytest.fixture
def on_mount(mounts):
    return f"{mounts[0]}/versions-{uuid.uuid4().hex}"


@pytest.fixture
def on_disk(tmp_path):
    return f"{tmp_path}/file"


@pytest.fixture(params=["url", "on_mount", "on_disk"])
def file(request):
    return request.getfixturevalue(request.param)


def samples(index):
    return pickle.dumps(torchfs.record_dataset(index).__getitems__(range(len(index))))


def assert_stale(file, read, *arguments):
    with pytest.raises(OSError) as raised:
        read(*arguments)
    assert (raised.value.errno, raised.value.filename) == (errno.ESTALE, file)


@pytest.mark.parametrize("kind", KINDS)
def test_each_change_of_a_file_makes_its_records_stale(kind, file):
    content, make = KINDS[kind]
    for change in CHANGES.values():
        write(file, content(0))
        index = make(file)
        saved = pickle.dumps(index)
        assert samples(index) == samples(pickle.loads(saved))
        change(file, content(100))
        assert_stale(file, samples, index)
        assert_stale(file, samples, pickle.loads(saved))


@pytest.mark.filterwarnings("ignore:.*none of its records lies in a file")
@pytest.mark.parametrize("is_announced", [False, True])
def test_the_error_of_a_worker_keeps_its_errno_and_file(is_announced, url):
    write(url, shard(0))
    loader = DataLoader(torchfs.record_dataset(torchfs.tar_records(url)), 2, collate_fn=list, num_workers=1)
    if is_announced:
        torchfs.announce(loader)
    assert len(list(loader)) == 4
    write(url, shard(100))
    assert_stale(url, list, loader)
    CHANGES["remove"](url, b"")
    assert_stale(url, list, loader)


def test_a_saved_index_is_checked_in_another_process(url, tmp_path):
    write(url, shard(0))
    (tmp_path / "index").write_bytes(pickle.dumps(torchfs.tar_records(url)))
    code = "import pickle, sys, torchfs; print(len(torchfs.record_dataset(pickle.load(open(sys.argv[1], 'rb')))[3]))"
    assert run_python(code, tmp_path / "index").stdout == f"{SIZE}\n"
    write(url, shard(100))
    assert f"[Errno {errno.ESTALE}]" in run_python(code, tmp_path / "index").stderr


# The agent's scan of a URL holds one version open.
@pytest.mark.parametrize("file", ["on_mount", "on_disk"], indirect=True)
def test_a_file_that_changes_between_its_headers_gives_no_index(file, monkeypatch):
    write(file, shard(0))
    read = record_files.read_indexed

    def read_and_replace(*arguments):
        found = read(*arguments)
        rename_over(file, shard(100))
        return found

    monkeypatch.setattr(record_files, "read_indexed", read_and_replace)
    assert_stale(file, torchfs.tar_records, file)


def test_a_batch_of_many_files_takes_one_request(agent, url, no_collection):
    files = {f"{url}/{number}": bytes([number % 256]) * 4 for number in range(300)}
    fsspec.filesystem("torchfs").pipe(files)
    with counted(agent) as idle:
        pass
    with counted(agent) as counts:
        dataset = torchfs.record_dataset((file, 0, 4) for file in files)
        assert dataset.__getitems__(range(300)) == list(files.values())
    # The other one lists the directory.
    # One request finds out that the directory is in no snapshot.
    assert counts["requests"] - idle["requests"] == 3
    write(f"{url}/7", b"else")
    assert_stale(f"{url}/7", dataset.__getitems__, range(300))
    assert dataset[8] == files[f"{url}/8"]


def test_attributes_and_links_change_no_version_but_equal_times_hide_no_rewrite(file, request):
    path = Path(file.replace("torchfs://", request.getfixturevalue("mounts")[0]) if "://" in file else file)
    write(file, rows(0))
    index, before = torchfs.npy_records(file), path.stat()
    expected = samples(index)
    path.chmod(0o600)
    os.link(path, f"{path}.link")
    os.unlink(f"{path}.link")
    assert samples(index) == expected
    with open(path, "r+b") as opened:
        opened.seek(5000)
        opened.write(b"other")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert_stale(file, samples, index)


@pytest.mark.parametrize("write_back", ["on", "off"])
def test_an_index_of_a_new_file_fits_after_its_commit_and_on_another_mount(write_back, cluster, mounts, url):
    directory = url.removeprefix("torchfs://")
    cluster.run("mkdir", directory)
    cluster.run("policy", "set", directory, f"--write-back={write_back}")
    for name, root in enumerate(["torchfs://", mounts[0]]):
        write(f"{root}{directory}/{name}", shard(0))
        index = torchfs.tar_records(f"{root}{directory}/{name}")
        expected = samples(index)
        torchfs.sync(f"{root}{directory}")
        for other in (root, mounts[1], "torchfs://"):
            moved = pickle.loads(pickle.dumps(index))
            moved.files = [f"{other}{directory}/{name}"]
            assert samples(moved) == expected


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_on_another_mount_is_noticed(change, mounts, on_mount):
    write(on_mount, shard(0))
    by_path, by_url = (torchfs.tar_records(on_mount.replace(mounts[0], root)) for root in (mounts[0], "torchfs://"))
    assert samples(by_path) == samples(by_url)
    CHANGES[change](on_mount.replace(*mounts), shard(100))
    for index in (by_path, by_url):
        assert_stale(index.files[0], samples, index)


def test_an_index_of_a_missing_file_takes_its_version_at_the_first_read(file):
    early = torchfs.RecordIndex([(file, 0, 9)])
    with pytest.raises(FileNotFoundError):
        samples(early)
    write(file, rows(0))
    assert samples(early)
    rename_over(file, rows(1))
    assert_stale(file, samples, early)

    del early._versions
    with pytest.raises(ValueError, match="saved without the versions"):
        pickle.loads(pickle.dumps(early))
