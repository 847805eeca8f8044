"""Datasets on the index of a snapshot have the samples of a local copy, and leave the metadata leader alone."""

import errno
import io
import json
import pickle
import tarfile
from functools import partial
from pathlib import Path

import fsspec
import pytest
import torch
import torch.distributed as dist
from agents import kill, private_agent
from programs import run_ranks
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import ConcatDataset, DataLoader, Subset
from urls import new_directory, sent_requests

import torchfs
from torchfs import ResumableSampler
from torchfs._client.indexes import FrozenDirectory
from torchfs._datasets.inspection import inspect_dataset

DIRECTORIES = ("", "a/", "a/x/", "a/x-y/", "a-b/", "a.b/", "b/", "b/__MACOSX/", "\u00e4/")
NAMES = [f"{top}{start}{number}{end}" for top in DIRECTORIES for start in ("", "._", "z") for number in range(5) for end in
         (".png", ".JPG", ".json")]


def content(path):
    return Path(path).read_bytes()


def bytes_of(name):
    return name.encode().ljust(40, b"-") * (1 + len(name) % 3)


def write_tar(path, members, kind=tarfile.PAX_FORMAT):
    with tarfile.open(path, "w", format=kind) as archive:
        for name in members:
            member = tarfile.TarInfo(name.partition("=")[0])
            if "=" in name:
                member.type, member.linkname = tarfile.LNKTYPE, name.partition("=")[2]
            else:
                member.size = len(bytes_of(name))
            archive.addfile(member, io.BytesIO(bytes_of(name)))


@pytest.fixture(scope="module")
def data(agent, nodes, tmp_path_factory):
    """A local directory, and the URL of its snapshot with an index."""
    local = tmp_path_factory.mktemp("indexes") / "data"
    for name in NAMES:
        (local / "files" / name).parent.mkdir(parents=True, exist_ok=True)
        (local / "files" / name).write_bytes(bytes_of(name))
    for directory in ("tars/more", "odd"):
        (local / directory).mkdir(parents=True)
    for number, name in enumerate(("0.tar", "1.TAR", "more/2.tar")):
        members = [f"./{'long/' * 30 * number}{key:03}.{field}" for key in range(150) for field in ("jpg", "cls")]
        kind = (tarfile.PAX_FORMAT, tarfile.GNU_FORMAT)[number % 2]
        write_tar(local / "tars" / name, [*members, "._000.jpg", "README", f"link.jpg={members[0]}"], kind)
    write_tar(local / "tars/00.tar", ["LICENSE"])
    write_tar(local / "odd/twice.tar", ["a.jpg", "b.jpg", "a.jpg"])
    (local / "odd/model.pth.tar").write_bytes(b"PK\x03\x04" + bytes(1000))
    top = new_directory(fsspec.filesystem("torchfs"))
    nodes.run("put", "-r", local, top)
    made = json.loads(nodes.run("snapshot", "--json", "--index", f"{top}/data", "v1", tries=60, reason="counting"))
    assert made["index_bytes"] > 0
    return local, f"torchfs://{top}/data@v1"


@pytest.fixture(params=["rows stay in the index", "listed from the index"])
def stays(request, monkeypatch):
    if is_small := request.param == "rows stay in the index":
        monkeypatch.setattr(FrozenDirectory, "select_large", FrozenDirectory.select)
    return is_small


def with_name(data, path):
    return data, path.rpartition("/files/")[2]


FILE_DATASETS = {
    "all": lambda root: torchfs.file_dataset(f"{root}/files", with_name),
    "suffixes": lambda root: torchfs.file_dataset(f"{root}/files/a", suffixes=(".jpg", ".PNG")),
    "classes": lambda root: torchfs.ImageFolder(f"{root}/files", loader=content),
}


def is_indexed(dataset):
    return inspect_dataset(dataset).is_indexed()


def samples(dataset):
    return [sample for batch in DataLoader(dataset, 50, collate_fn=list) for sample in batch]


def assert_each_resumes_the_other(*datasets, window):
    for saving, loading in (datasets, datasets[::-1]):
        for options in ({}, {"window": window}):
            first, second = (ResumableSampler(each, **options) for each in (saving, loading))
            second.load_state_dict({key: value for key, value in first.state_dict().items() if key != "snapshot"})
            assert list(first) == list(second)


@pytest.mark.parametrize("make", FILE_DATASETS.values(), ids=FILE_DATASETS)
def test_files_are_those_of_a_local_copy(make, data, stays):
    local, remote = map(make, data)
    assert is_indexed(remote) == stays and samples(remote) == samples(local) and len(local) > 20
    assert (remote[-1], pickle.loads(pickle.dumps(remote))[3]) == (local[-1], local[3])
    with pytest.raises(IndexError):
        remote[len(local)]
    for wrap in (partial(Subset, indices=range(3, 19, 2)), lambda dataset: ConcatDataset([dataset, dataset])):
        loaders = (torchfs.announce(DataLoader(wrap(remote), 4, collate_fn=list)), DataLoader(wrap(local), 4, collate_fn=list))
        assert list(loaders[0]) == list(loaders[1])
    assert_each_resumes_the_other(local, remote, window="8KB")
    lists = [getattr(each, "paths", None) or [path for path, _ in each.samples] for each in (local, remote)]
    assert [path.removeprefix(str(root)) for root, paths in zip(data, lists) for path in paths] == 2 * [
        path.removeprefix(str(data[0])) for path in lists[0]
    ]
    assert samples(remote) == samples(local)


def test_a_suffix_that_is_no_extension_is_compared_with_the_names(data, stays):
    local, remote = (torchfs.file_dataset(f"{root}/files", suffixes="1.png") for root in data)
    assert not is_indexed(remote) and samples(remote) == samples(local) and len(local) > 10


@pytest.mark.parametrize("names", [["tars"], ["tars/*.tar"], ["tars/more/2.tar", "tars/0.tar", "tars/more"], ["tars/1.TAR"]])
@pytest.mark.parametrize("make", [torchfs.tar_records, partial(torchfs.tar_records, suffixes=".CLS"), torchfs.webdataset_records])
def test_members_are_those_of_a_scan(make, names, data):
    local, remote = (make([f"{root}/{name}" for name in names]) for root in data)
    assert is_indexed(torchfs.record_dataset(remote)) and remote.names == local.names and len(local) >= 150
    assert [record[1:] for record in remote] == [record[1:] for record in local] and remote[-1].file.startswith(data[1])
    assert samples(torchfs.record_dataset(pickle.loads(pickle.dumps(remote)))) == samples(torchfs.record_dataset(local))
    assert_each_resumes_the_other(*map(torchfs.record_dataset, (local, remote)), window="400KB")


@pytest.mark.parametrize("make", [torchfs.tar_records, torchfs.webdataset_records])
def test_a_state_resumes_when_its_snapshot_has_got_an_index(make, data):
    made = torchfs.snapshot(data[1].replace("@v1", "/tars"), make.__name__)
    scanned = torchfs.record_dataset(make(made.url))
    state = json.dumps(ResumableSampler(scanned).state_dict())
    made.build_index()
    indexed = torchfs.record_dataset(make(made.url))
    assert is_indexed(indexed) and not is_indexed(scanned)
    ResumableSampler(indexed).load_state_dict(json.loads(state))
    assert_each_resumes_the_other(scanned, indexed, window="400KB")


def test_an_odd_archive_is_left_to_the_scan_which_explains_it(data, nodes):
    with pytest.raises(ValueError, match="replace 1 with the same names"):
        torchfs.tar_records(f"{data[1]}/odd/twice.tar")
    assert torchfs.tar_records(f"{data[1]}/odd/twice.tar", keep_last=True).names == ["b.jpg", "a.jpg"]
    with pytest.raises(ValueError, match="is a zip archive"):
        torchfs.tar_records(f"{data[1]}/odd")
    made = torchfs.snapshot(data[1].replace("@v1", "/odd"), "v1")
    with pytest.warns(RuntimeWarning, match="is missing the members of 2 of the archives"):
        made.build_index()
    path = made.url.removeprefix("torchfs://")
    assert json.loads(nodes.run("snapshot", "index", "--json", path))["index_bytes"] is None
    nodes.run("snapshot", "index", "--remove", path)
    assert json.loads(nodes.run("snapshot", "index", "--json", path))["skipped_archives"] == 2


def as_tensor(data, _):
    return torch.tensor(list(data[:8]), dtype=torch.float32) / 256


def train(make, root):
    dist.init_process_group("gloo")
    dataset = make(root)
    sampler = ResumableSampler(dataset, seed=1)
    loader = DataLoader(dataset, 32, sampler=sampler, num_workers=1)
    loader = torchfs.announce(loader) if str(root).startswith("torchfs:") else loader
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(7, 1))
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=0.1), []
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for batch in loader:
            loss = torch.nn.functional.mse_loss(model(batch[:, 1:]), batch[:, :1])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    return losses


TRAININGS = {
    "files": lambda root: torchfs.file_dataset(f"{root}/files", as_tensor),
    "members": lambda root: torchfs.record_dataset(torchfs.tar_records(f"{root}/tars", suffixes=".jpg"), as_tensor),
}


@pytest.mark.parametrize("make", TRAININGS.values(), ids=TRAININGS)
def test_two_ranks_get_the_losses_of_the_local_disk_without_a_listing(make, data, nodes, monkeypatch):
    monkeypatch.setattr(FrozenDirectory, "select_large", FrozenDirectory.select)
    sent = sent_requests(monkeypatch)
    with private_agent(nodes) as agent:
        remote, requests = zip(*run_ranks(lambda: (train(make, data[1]), {header["op"] for header in sent}), 2))
        stats = agent.stats()
    assert list(remote) == run_ranks(partial(train, make, data[0]), 2) and len(set(remote[0] + remote[1])) >= 16
    assert all(ops & {"open_frozen", "open_dataset"} for ops in requests)
    assert not set.union(*requests) & {"stat", "list_files", "list_directories", "find_snapshots"}
    assert sum(epoch["opens"] for epoch in stats["epochs"]) >= stats["agent"]["entries_read"] - 64 > 0, "orders were followed"


def test_a_dataset_outlasts_its_agent_and_not_its_snapshot(data, nodes, stays, monkeypatch):
    with private_agent(nodes) as agent:
        made = torchfs.snapshot(data[1].replace("@v1", "/files/b"), f"v{int(stays)}", index=True)
        dataset, expected = torchfs.file_dataset(made.url), samples(torchfs.file_dataset(data[0] / "files/b"))
        kill(agent)
        sent = sent_requests(monkeypatch)
        assert samples(dataset) == expected and {header["op"] for header in sent} <= {"hello", "read"}
        made.remove()
        with pytest.raises(OSError, match="snapshot was removed") as raised:
            dataset[0]
        assert raised.value.errno == errno.ESTALE


def test_a_large_job_without_an_index_is_told_of_it(data, monkeypatch):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "10000000")
    with pytest.warns(RuntimeWarning, match="each of 10,000,000 machines lists the 405 files.*a snapshot with an index"):
        torchfs.file_dataset(data[1].replace("@v1", "/files"))
    assert len(torchfs.file_dataset(f"{data[1]}/files")) > 100
