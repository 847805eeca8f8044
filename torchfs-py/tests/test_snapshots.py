"""Snapshots by URL and on a mount: their methods, trainings on them, and the id in the state of a sampler."""

import errno
import io
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import fsspec
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from PIL import Image
from programs import page_code, run_ranks
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import ConcatDataset, DataLoader, Subset
from urls import new_directory, sent_requests

import torchfs
from torchfs import ResumableSampler, resumable
from torchfs._client import mount_table
from torchfs._datasets.snapshot_ids import _directories_of

FILES = {f"{number % 2}/{number:02}.bin": bytes(range(number, number + 8)) for number in range(24)}


@pytest.fixture(scope="module")
def fs(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    # Like quotas, snapshots begin when a new cluster has counted its entries.
    nodes.run("quota", "set", new_directory(fs), "--files", "1", tries=60, reason="counting")
    return fs


@pytest.fixture
def source(fs):
    """The URL of a directory with FILES."""
    url = f"torchfs://{new_directory(fs)}/data"
    fs.pipe({f"{url}/{name}": content for name, content in FILES.items()})
    return url


def errno_of(call):
    with pytest.raises(OSError) as raised:
        call()
    return raised.value.errno


def test_a_snapshot_is_made_found_listed_and_removed(fs, source):
    first = torchfs.snapshot(source, "v1")
    assert (first.url, first.files, first.bytes) == (f"{source}@v1", 24, 24 * 8)
    assert abs(first.created - datetime.now(UTC)) < timedelta(hours=1)
    assert torchfs.snapshot(f"{source}@v1/0/00.bin") == pickle.loads(pickle.dumps(first)) == first
    inner = torchfs.snapshot(f"{source}/1", "v1")
    assert (torchfs.snapshots(source), torchfs.snapshots(f"{source}/1")) == ([inner, first], [inner])
    assert torchfs.snapshots(f"{source}/0") == [] and first in torchfs.snapshots()
    assert errno_of(lambda: torchfs.snapshot(source, "v1")) == errno.EEXIST
    assert errno_of(lambda: torchfs.snapshot(source, "a@b")) == errno.EINVAL
    assert errno_of(lambda: torchfs.snapshot(f"{source}@v2")) == errno.ENOENT
    with pytest.raises(ValueError, match="in no snapshot"):
        torchfs.snapshot(source)

    first.remove()
    assert not fs.exists(first.url) and errno_of(first.remove) == errno.ENOENT
    later = torchfs.snapshot(source, "v1")
    assert later.id != first.id
    for call in (first.remove, first.diff, first.restore, lambda: first.digest, lambda: later.diff(first)):
        assert errno_of(call) == errno.ESTALE


def test_a_snapshot_has_a_message_and_a_protection(source):
    text = 'new "labels"\n\x1b[2J\u00fc'
    made = torchfs.snapshot(source, "v1", message=text)
    assert (made.message, made.protected, made.token, made.token_name) == (text, False, None, None)
    joined = torchfs.snapshot(source, "v1", exist_ok=True, message="other", protect=True)
    assert [(each.message, each.protected) for each in (joined, *torchfs.snapshots(source))] == [(text, True)] * 2
    assert errno_of(made.remove) == errno.EPERM
    joined.unprotect()
    made.protect()
    assert (joined.protected, made.protected, errno_of(made.remove)) == (False, True, errno.EPERM)
    made.unprotect()
    made.remove()
    assert torchfs.snapshot(source, "v2", protect=True).protected
    assert errno_of(lambda: torchfs.snapshot(source, "v3", message="m" * 1025)) == errno.EINVAL
    with pytest.raises(ValueError, match="message= has no effect"):
        torchfs.snapshot(f"{source}@v2", message="late")


def test_all_ranks_get_the_same_snapshot(fs, source):
    with ThreadPoolExecutor(8) as pool:
        (made,) = set(pool.map(lambda _: torchfs.snapshot(source, "v1", exist_ok=True), range(8)))
    fs.rm(source, recursive=True)
    assert torchfs.snapshots(source) == [made] == [torchfs.snapshot(source, "v1", exist_ok=True)]


def test_diff_restore_and_digest(fs, source):
    first = torchfs.snapshot(source, "v1")
    fs.pipe({f"{source}/0/00.bin": b"other", f"{source}/new": b""})
    fs.rm(f"{source}/1/01.bin")
    second = torchfs.snapshot(source, "v2")
    assert first.diff() == first.diff(second) == [("added", "new"), ("content", "0/00.bin"), ("removed", "1/01.bin")]
    fs.pipe_file(f"{source}-clone/other", b"other")
    with pytest.raises(OSError, match="is not empty"):
        first.restore(to=f"{source}-clone")
    assert fs.cat_file(f"{source}-clone/other") == b"other"
    first.restore(to=f"{source}-clone", force=True)
    first.restore()
    assert first.diff() == first.diff(f"{source}-clone") == []
    assert torchfs.snapshot(f"{source}-clone", "v1").digest == first.digest != second.digest
    assert len(bytes.fromhex(first.digest)) == 32
    fs.pipe(f"{source}-clone/0/00.bin", b"writable")
    assert fs.cat(f"{source}/0/00.bin") == fs.cat(f"{first.url}/0/00.bin") == FILES["0/00.bin"]


def test_links_are_reported_and_not_followed_by_a_restore(fs, nodes, source):
    path = source.removeprefix("torchfs://")
    nodes.run("ln", "-s", "../../pool", f"{path}/0/outside")
    with pytest.warns(RuntimeWarning, match="link leads out of the snapshot.*data@v1/0/outside"):
        made = torchfs.snapshot(source, "v1")
    fs.pipe_file(f"{source}-shared/foreign", b"foreign")
    fs.mv(source, f"{source}-old", recursive=True)
    nodes.run("ln", "-s", "data-shared", path)
    fs.pipe_file(f"{source}-old/surplus", b"")
    assert errno_of(made.restore) == errno.ENOTEMPTY
    assert fs.cat_file(f"{source}-shared/foreign") == b"foreign"
    made.restore(to=f"{source}-old")
    assert made.diff(f"{source}-old") == []


def test_a_snapshot_refuses_changes_at_once(fs, source):
    url = torchfs.snapshot(source, "v1").url
    for name, mode in (("0/00.bin", "wb"), ("0/00.bin", "ab"), ("new", "xb"), ("new/file", "wb")):
        assert errno_of(partial(fs.open, f"{url}/{name}", mode)) == errno.EROFS
    for change in (lambda: fs.pipe(f"{url}/new", b""), lambda: fs.rm(url, recursive=True), lambda: fs.mv(url, f"{source}-moved")):
        assert errno_of(change) == errno.EROFS
    assert torchfs.listing(url) == sorted(FILES)


@pytest.mark.parametrize("prefix", ["torchfs:///", "torchfs://", "torchfs:/"])
def test_every_spelling_of_a_url_may_have_an_at_sign(prefix, fs):
    """With two slashes, `top@v1:2` looks like a user, a host and a port."""
    top, image = new_directory(fs)[1:], io.BytesIO()
    Image.new("RGB", (2, 2)).save(image, "png")
    fs.pipe({f"/{top}/cat/a.png": image.getvalue(), f"/{top}/tokens.bin": bytes(range(8))})
    made, url = torchfs.snapshot(prefix + top, "v1:2"), f"{prefix}{top}@v1:2"
    assert made.url == f"torchfs:///{top}@v1:2" and torchfs.snapshot(url) == made
    assert fs.cat(f"{url}/tokens.bin") == torchfs.read_many([f"{url}/tokens.bin"])[0] == bytes(range(8))
    # fsspec itself chooses a file system only after `://`.
    with fsspec.open(f"{url}/tokens.bin", protocol=None if "://" in url else "torchfs") as file:
        assert file.read() == bytes(range(8))
    assert fs.glob(f"{url}/*.bin") == [f"/{top}@v1:2/tokens.bin"]
    tokens = torchfs.record_dataset(torchfs.token_records(f"{url}/*.bin", 4, "uint8"))
    for dataset in (torchfs.file_dataset(url), torchfs.ImageFolder(url), tokens):
        assert dataset[0] is not None and ResumableSampler(dataset).state_dict()["snapshot"] == made.id


def as_tensor(content, path):
    return torch.tensor(list(content), dtype=torch.float32) / 32


def train(source, at_step):
    dist.init_process_group("gloo")
    dataset = torchfs.file_dataset(torchfs.snapshot(source, "v1", exist_ok=True).url, as_tensor)
    sampler = ResumableSampler(dataset, seed=1)
    loader = torchfs.announce(DataLoader(dataset, 4, sampler=sampler))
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
            if dist.get_rank() == 0 and len(losses) in at_step:
                at_step[len(losses)]()
            dist.barrier()
    return losses


def test_a_training_is_repeated_while_another_client_rewrites_and_deletes_the_source(fs, source, nodes, tmp_path):
    for name in FILES:
        (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "data" / name).write_bytes(bytes(8))
    path = source.removeprefix("torchfs://")

    def rewrite():
        nodes.run("put", "-r", tmp_path / "data", path.removesuffix("data"))
        assert nodes.run("cat", f"{path}/1/01.bin") == "\0" * 8

    first = run_ranks(partial(train, source, {}), 2)
    second = run_ranks(partial(train, source, {1: rewrite, 3: partial(nodes.run, "rm", "-r", "--now", path)}), 2)
    assert first == second and len(set(first[0] + first[1])) == 12
    assert not fs.exists(source)


def test_a_state_fits_only_its_snapshot(source):
    made = torchfs.snapshot(source, "v1")
    sampler, live = (ResumableSampler(torchfs.file_dataset(url)) for url in (made.url, source))
    _, *rest = list(sampler)
    next(iter(sampler))
    state = sampler.state_dict()
    assert state["snapshot"] == made.id and state.keys() - live.state_dict().keys() == {"snapshot"}
    sampler.load_state_dict(state)
    assert list(sampler) == rest
    made.remove()
    later = torchfs.snapshot(source, "v1")
    for other in (ResumableSampler(torchfs.file_dataset(later.url)), live):
        with pytest.raises(ValueError, match=f"of the snapshot {made.id}.*delete 'snapshot'"):
            other.load_state_dict(state)
        other.load_state_dict({key: value for key, value in state.items() if key != "snapshot"})
        assert list(other) == rest


@pytest.mark.parametrize("form", ["plain", "mix", "mix of 0.5"])
def test_unchanged_data_resumes_in_any_snapshot_on_request(form, source):
    first, second = (torchfs.file_dataset(torchfs.snapshot(source, label).url) for label in ("v1", "v2"))
    weights = None if form == "plain" else [1]
    sampler = ResumableSampler(first, weights=weights)
    order = iter(sampler)
    next(order)
    state = sampler.state_dict()
    if form == "mix of 0.5":
        del state["snapshot"]
        state["mix"] = state["mix"].partition(', "absent"')[0] + "}"
    with pytest.raises(ValueError, match="any_snapshot=True"):
        ResumableSampler(second, weights=weights).load_state_dict(state)
    resumed = ResumableSampler(second, weights=weights, any_snapshot=True)
    resumed.load_state_dict(state)
    assert list(resumed) == list(order)


def test_the_ids_are_found_through_wrappers_in_one_request(source, monkeypatch):
    first, second = (torchfs.snapshot(source, label) for label in ("v1", "v2"))
    live, both = torchfs.file_dataset(source), ",".join(sorted([first.id, second.id]))
    cases = [
        (ConcatDataset([live, torchfs.file_dataset(f"{source}/0")]), None),
        (Subset(ConcatDataset([live, range(3), torchfs.file_dataset(f"{first.url}/0")]), [1, 30]), first.id),
        (ConcatDataset([torchfs.file_dataset(each.url) for each in (second, first)]), both),
        ([f"{each}/0/00.bin" for each in (source, first.url, second.url)], both),
    ]
    sent = sent_requests(monkeypatch)
    # A dataset by URL in a snapshot knows its id.
    for (dataset, expected), requests in zip(cases, (1, 1, 0, 1)):
        sent.clear()
        assert ResumableSampler(dataset).state_dict().get("snapshot") == expected
        assert [header["op"] for header in sent if "snapshot" in header["op"]] == ["find_snapshots"] * requests


class Lookups:
    def __init__(self, snapshot):
        self.snapshot = snapshot

    def __len__(self):
        return 2

    def __getitem__(self, index):
        return torchfs.snapshot(f"{self.snapshot.url}/{index}").id, self.snapshot.digest


def test_workers_find_a_snapshot_and_its_digest(source):
    made = torchfs.snapshot(source, "v1")
    found = list(DataLoader(Lookups(made), None, num_workers=2, collate_fn=tuple))
    assert found == [(made.id, made.digest)] * 2


def test_a_path_on_a_mount_has_the_same_snapshot(source, cluster):
    with cluster.mount() as point:
        local = point + source.removeprefix("torchfs://")
        made = torchfs.snapshot(local, "v1")
        assert made.url == f"{source}@v1" and torchfs.snapshots(local) == [made] == [torchfs.snapshot(f"{local}@v1/0")]
        assert made.diff(local) == []
        assert errno_of(partial(open, f"{local}@v1/0/00.bin", "wb")) == errno.EROFS
        Path(f"{local}-current").symlink_to("data@v1")
        for root in (f"{local}@v1", f"{local}-current", f"{source}-current"):
            assert ResumableSampler(torchfs.file_dataset(root)).state_dict()["snapshot"] == made.id


def test_a_sampler_needs_the_id_of_its_snapshot_unless_any_will_do(source, monkeypatch):
    made = torchfs.snapshot(source, "v1")
    dataset = torchfs.file_dataset(made.url)

    def fail(*_):
        raise OSError(errno.EIO, "no metadata node responds")

    monkeypatch.setattr("torchfs._datasets.snapshot_ids._snapshots_of_leaves", fail)
    with pytest.raises(OSError, match="snapshot is unknown.*any_snapshot=True"):
        ResumableSampler(dataset)
    for weights in (None, [1]):
        assert len(ResumableSampler(dataset, weights=weights, any_snapshot=True)) == len(dataset)


def test_the_program_of_the_page_runs(source, capsys):
    exec(page_code("python/snapshot-api.md", "")[0].replace("torchfs:///photos", source), {})
    assert capsys.readouterr().out.startswith(torchfs.snapshot(f"{source}@v3").id)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("options", [{}, {"window": 1 << 20, "sample_bytes": 1000}], ids=["plain", "window"])
def test_a_distributed_checkpoint_of_live_data_loads_and_one_of_another_snapshot_does_not(options, tmp_path, monkeypatch):
    def sampler_on(snapshot):
        monkeypatch.setattr(resumable, "snapshot_ids", lambda dataset: snapshot)
        return ResumableSampler(range(9), **options)

    for name, snapshot in (("live", ""), ("first", "c-1")):
        saved = sampler_on(snapshot)
        _, *rest = list(saved)
        next(iter(saved))
        dcp.save({"data": saved}, checkpoint_id=tmp_path / name)
        resumed = sampler_on("c-1")
        dcp.load({"data": resumed}, checkpoint_id=tmp_path / name)
        assert list(resumed) == rest
    with pytest.raises(ValueError, match="of the snapshot c-1, and the dataset is in the snapshot c-2"):
        dcp.load({"data": sampler_on("c-2")}, checkpoint_id=tmp_path / "first")


def test_bad_arguments_are_explained(tmp_path):
    with pytest.raises(ValueError, match="not on a TorchFS mount"):
        torchfs.snapshot(tmp_path, "v1")
    with pytest.raises(ValueError, match="without a label"):
        torchfs.snapshot("torchfs:///data", exist_ok=True)
    with pytest.raises(TypeError, match="is a string"):
        torchfs.snapshot("torchfs:///data", 3)


def test_the_directories_of_a_list_of_paths():
    urls = ["torchfs:///d/a@1/x/f", "torchfs:///d/a@1/y@2/f", "torchfs:///d/live/f@3"]
    assert _directories_of([*urls, "/m/b@1/x/f", "/m/b@1/g", "a\0/text"]) == {"torchfs:///d/", "torchfs:///d/a@1/", "/m/b@1/"}


def test_a_path_on_a_mount_has_a_path_in_its_cluster(monkeypatch):
    table = (
        b"1 0 8:1 / / rw - ext4 /dev/vda rw\n"
        b"2 1 0:5 / /at rw - fuse.torchfs hidden:1 rw\n"
        b"3 1 0:6 / /at rw shared:1 - fuse.torchfs a:1,b:1 rw\n"
        b"4 3 0:7 / /at/scratch rw - tmpfs  rw\n"
        b"5 1 0:8 /bound /a\\040b rw - fuse.torchfs [::1]:1:/data@v3/ rw\n"
    )
    monkeypatch.setattr(mount_table, "open", lambda *_: io.BytesIO(table), raising=False)
    found = map(mount_table.MountTable().locate, ["/at", "/at/x/y", "/a b/x", "/at/scratch/x", "/atx"])
    assert list(found) == [("a:1,b:1", "/"), ("a:1,b:1", "/x/y"), ("[::1]:1", "/data@v3/bound/x"), None, None]
