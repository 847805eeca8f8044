"""Each dataset on trees with links, snapshots, hidden, empty and lazy files: a local disk, a mount and a URL agree."""

import errno
import io
import os
import pickle
import shutil
import tarfile
import threading
import time
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import fsspec
import numpy
import pytest
import torchvision
import webdataset
from torch.utils.data import ConcatDataset, DataLoader
from urls import counted, new_directory, orders_named

import torchfs
from torchfs._client.agent import agent_for
from torchfs._client.indexes import FrozenDirectory

SUFFIXES = (".png", ".bin", ".npy", ".tar")


def contents_of(name):
    """For each suffix, a file with one sample: `name` in 16 bytes."""
    sample, array, archive = name.encode().ljust(16), io.BytesIO(), io.BytesIO()
    numpy.save(array, numpy.frombuffer(sample, "uint8")[None])
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("0.txt")
        member.size = len(sample)
        tar.addfile(member, io.BytesIO(sample))
    return dict(zip(SUFFIXES, (sample, sample, array.getvalue(), archive.getvalue())))


def write(top, *names):
    for name in names:
        Path(top, name).parent.mkdir(parents=True, exist_ok=True)
        for suffix, content in contents_of(name).items():
            Path(top, name + suffix).write_bytes(content)


def link(path, target):
    for suffix in SUFFIXES:
        os.symlink(target + suffix, f"{path}{suffix}")


def content(path):
    return Path(path).read_bytes()


class OwnSamples(torchfs.ImageFolder):
    def make_dataset(self, *arguments, **options):
        return super().make_dataset(*arguments, **options)


def images(kind, root):
    return [image + str(target).encode() for image, target in kind(root, loader=content)]


def records(index):
    return list(torchfs.record_dataset(index))


# Each returns the bytes of its samples. An image is followed by its target.
DATASETS = {
    "file_dataset": lambda root: list(torchfs.file_dataset(root, suffixes=".png")),
    "ImageFolder": partial(images, torchfs.ImageFolder),
    "subclass": partial(images, OwnSamples),
    "token_records": lambda root: [row.tobytes() for row in records(torchfs.token_records(root, 16, "uint8"))][::2],
    "pattern": lambda root: [row.tobytes() for row in records(torchfs.token_records(f"{root}/*/*.bin", 16, "uint8"))],
    "npy_records": lambda root: [row.tobytes() for row in records(torchfs.npy_records(root))],
    "tar_records": lambda root: records(torchfs.tar_records(root)),
    "webdataset_records": lambda root: [sample["txt"] for sample in records(torchfs.webdataset_records(root))],
}


class Tree(NamedTuple):
    """What is added to `d/a/0`, `d/b/0` and `pool/0`. The dataset is `d`, or its snapshot `d@v1`."""

    # The path of each further sample below `d`, and the name of the file that it is.
    samples: dict = {}
    make: object = lambda top: None
    snapshots: tuple = ()
    root: str = "d"
    error: str = ""


def make_links(top):
    link(top / "d/a/1", "../../pool/0")
    (top / "d/c").symlink_to("../pool")
    (top / "d/b/more").symlink_to("../a")


def make_broken_links(top):
    link(top / "d/a/dangles", "nowhere")
    link(top / "d/a/itself", "itself")


def make_harmless_links(top):
    (top / "d/README.md").symlink_to("nowhere")
    (top / "d/b/up").symlink_to("..")
    (top / "d/above").symlink_to("..")


def make_pipes(top):
    for suffix in SUFFIXES:
        os.mkfifo(top / f"d/a/pipe{suffix}")


def make_empty(top):
    (top / "d/a/nothing").mkdir()
    (top / "d/b/empty.png").touch()
    (top / "d/b/empty.bin").touch()


LINKED = {"a/1": "pool/0", "b/more/0": "d/a/0", "b/more/1": "pool/0", "c/0": "pool/0"}
TREES = {
    "links": Tree(LINKED, make_links),
    "broken links": Tree(make=make_broken_links, error="leads to no file"),
    "harmless links": Tree(make=make_harmless_links),
    "pipes": Tree(make=make_pipes),
    "snapshots": Tree({"a/x/0": "d/a/x/0"}, lambda top: write(top, "d/a/x/0"), ("d/a/x", "d/a")),
    "snapshots and links": Tree(LINKED, make_links, ("d/a",)),
    "@ in live names": Tree({"a@b/0": "d/a@b/0"}, lambda top: write(top, "d/a@b/0")),
    "in a snapshot": Tree({"a/1": "d/b/0"}, lambda top: link(top / "d/a/1", "../b/0"), ("d",), "d@v1"),
    "links out of a snapshot": Tree(LINKED, make_links, ("d",), "d@v1", "leads out of the snapshot"),
    "hidden": Tree({"a/.1": "d/a/.1", "b/.x/0": "d/b/.x/0"}, lambda top: write(top, "d/a/.1", "d/b/.x/0", "d/a/._0")),
    "unfinished uploads": Tree(make=lambda top: write(top, f"d/.torchfs-upload-{1:032}/0", f"d/a/.torchfs-upload-a-{2:016}/0")),
    "empty": Tree(make=make_empty),
    "lazy": Tree({"lazy/0": "d/lazy/0"}),
}


@pytest.fixture(scope="module")
def fs(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    nodes.run("quota", "set", new_directory(fs), "--files", "1", tries=60, reason="counting")
    return fs


@pytest.fixture(scope="module")
def point(fs, cluster):
    with cluster.mount() as point:
        yield point


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@pytest.fixture(scope="module", params=TREES)
def tree(request, fs, nodes, point, tmp_path_factory):
    """The tree, and its root on the local disk, on a mount and as a URL."""
    tree, top, local = TREES[request.param], new_directory(fs), tmp_path_factory.mktemp("tree")
    for place in (local, Path(point + top)):
        write(place, "d/a/0", "d/b/0", "pool/0")
        tree.make(place)
    for source in tree.snapshots:
        nodes.run("snapshot", f"{top}/{source}", "v1")
    roots = str(local / "d"), f"{point}{top}/{tree.root}", f"torchfs://{top}/{tree.root}"
    if request.param != "lazy":
        yield tree, roots
        return
    write(local, "d/lazy/0")
    for suffix in SUFFIXES:
        os.utime(local / f"d/lazy/0{suffix}", (1e9, 1e9))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=local / "d/lazy")) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            (local / "urls").write_text("".join(f"http://127.0.0.1:{server.server_port}/0{each}\n" for each in SUFFIXES))
            nodes.run("import", "--lazy", f"urls://{local}/urls", f"{top}/d/lazy")
            yield tree, roots
        finally:
            server.shutdown()


@pytest.mark.parametrize("dataset", DATASETS)
def test_the_samples_of_a_local_disk_a_mount_and_a_url_agree(tree, dataset):
    (tree, roots), found = tree, []
    for root in roots:
        # A local disk has no snapshots.
        error = "" if root == roots[0] and tree.root != "d" else tree.error
        if dataset == "pattern" and tree.make is make_pipes:
            error = "matches a special file"
        if error:
            with pytest.raises((FileNotFoundError, ValueError), match=error):
                DATASETS[dataset](root)
        else:
            found.append(DATASETS[dataset](root))
    if not found:
        return
    assert all(each == found[0] for each in found)
    expected = {"a/0": "d/a/0", "b/0": "d/b/0", **tree.samples}
    if dataset == "pattern":
        expected = {path: name for path, name in expected.items() if path.count("/") == 1 and "/." not in path}
    assert sorted(sample[:16].decode().strip() for sample in found[0] if len(sample) >= 16) == sorted(expected.values())


@pytest.mark.parametrize("tree", ["snapshots and links"], indirect=True)
def test_the_other_views_of_a_tree_with_snapshots(tree, point):
    local, mounted, url = tree[1]
    assert images(torchfs.ImageFolder, url) == images(torchvision.datasets.ImageFolder, local)
    names = torchfs.listing(local)
    assert torchfs.listing(mounted) == torchfs.listing(url) == names and len(names) == 8
    mount = torchfs.find_mount(point)
    mount.announce({"epoch": 0, "folder": mounted.removeprefix(point)}, map(str, range(len(names) + 1)))
    assert [(each["entries"], each["unknown"]) for each in mount.announced()["epochs"]] == [(len(names), 1)]
    for root in (mounted, url):
        assert torchfs.token_records(f"{root}/a@*/0.bin", 16, "uint8").files == [f"{root}/a@v1/0.bin"]


def test_many_links_take_few_requests_and_are_announced(agent, fs, nodes, tmp_path, no_collection):
    top = new_directory(fs)
    (tmp_path / "split").mkdir()
    for number in range(40):
        write(tmp_path, f"pool/{number}/0")
        link(tmp_path / f"split/{number}", f"../pool/{number}/0")
        (tmp_path / f"split/class-{number}").symlink_to(f"../pool/{number}")
    nodes.run("put", "-r", tmp_path / "pool", tmp_path / "split", top)
    url = f"torchfs://{top}/split"
    for make, count in ((torchfs.file_dataset, 320), (torchfs.ImageFolder, 40), (torchfs.npy_records, 80)):
        with counted(agent) as counts:
            assert len(make(url)) == count
        assert counts["requests"] < 15
    loader = torchfs.announce(DataLoader(torchfs.file_dataset(url, suffixes="9.png"), 2), name="linked")
    assert len(list(loader)) == 2 and [(each["read"], each["unknown"]) for each in orders_named("linked")[:1]] == [(4, 0)]


@pytest.mark.parametrize("tree", ["links out of a snapshot"], indirect=True)
def test_named_files_and_roots_that_lead_out_of_a_snapshot_are_refused(tree):
    for root in tree[1][1:]:
        torchfs.npy_records([f"{root}/a/0.npy"])
        for make in (
            partial(torchfs.npy_records, [f"{root}/a/0.npy", f"{root}/a/1.npy"]),
            partial(torchfs.npy_records, f"{root}/c/*.npy"),
            partial(torchfs.record_dataset, [(f"{root}/c/0.bin", 0, 1)]),
            partial(torchfs.file_dataset, f"{root}/c"),
        ):
            with pytest.raises(ValueError, match="leads out of the snapshot"):
                make()


def test_a_dataset_without_samples_says_why(fs, tmp_path):
    write(tmp_path, "a/0")
    for name in ("void", "broken"):
        (tmp_path / name).mkdir()
    (tmp_path / "broken/link.txt").symlink_to("nowhere")
    numpy.save(tmp_path / "rows.npy", numpy.zeros((0, 3)))
    with tarfile.open(tmp_path / "plain.tar", "w") as tar:
        tar.add(tmp_path / "a/0.bin", "README")
    top = f"torchfs://{new_directory(fs)}"
    fs.pipe(f"{top}/a/0.png", b"")
    torchfs.snapshot(f"{top}/a", "v1")
    fs.rm(f"{top}/a", recursive=True)
    for make, reason in [
        (partial(torchfs.file_dataset, tmp_path / "a", suffixes="*.png"), "no pattern: write '.png'"),
        (partial(torchfs.file_dataset, tmp_path / "a", suffixes=".jpg"), "ends with .jpg, but some have .bin, .npy, .png"),
        (partial(torchfs.file_dataset, tmp_path / "void"), "it has no files"),
        (partial(torchfs.file_dataset, tmp_path / "broken", suffixes=".png"), "only special files, and links"),
        (partial(torchfs.file_dataset, top), f"only snapshots.*{top}/a@v1"),
        (partial(torchfs.token_records, tmp_path / "a/0.bin", 17, "uint8"), "17 tokens.*longest file has 16"),
        (partial(torchfs.npy_records, tmp_path / "rows.npy"), "no rows"),
        (partial(torchfs.npy_records, []), "list of files is empty"),
        (partial(torchfs.tar_records, tmp_path / "a", suffixes=".jpg"), "some have .txt"),
        (partial(torchfs.webdataset_records, tmp_path / "plain.tar"), "unlike 'README'"),
        (partial(torchfs.record_dataset, iter([])), "none were given"),
    ]:
        with pytest.raises((FileNotFoundError, ValueError), match=reason):
            make()
    assert len(torchfs.ImageFolder(tmp_path, is_valid_file=str.isdigit, allow_empty=True)) == 0
    for make in (torchfs.ImageFolder, torchfs.npy_records, lambda root: torchfs.npy_records(f"{root}/*/*.npy")):
        with pytest.raises(FileNotFoundError, match="snapshot"):
            make(top)


class Foreign:
    def __init__(self, root):
        self.paths = [f"{root}/a/{number}.png" for number in range(6)]

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return torchfs.read_many([self.paths[index]])[0]


class OwnReads(torchfs.FileDataset):
    def __getitem__(self, index):
        return torchfs.read_many([self.paths[index]])[0]


def resumable(dataset):
    return DataLoader(dataset, sampler=torchfs.ResumableSampler(dataset), collate_fn=list)


def read_shards(shards):
    return (torchfs.read_many([shard["url"]])[0] for shard in shards)


def shards(root):
    urls = webdataset.SimpleShardList([f"{root}/a/{number}.tar" for number in range(6)])
    return torchfs.announce(DataLoader(webdataset.DataPipeline(urls, read_shards), collate_fn=list))


LOADERS = {
    "file_dataset": lambda root: DataLoader(pickle.loads(pickle.dumps(torchfs.file_dataset(root))), collate_fn=list),
    "workers": lambda root: DataLoader(torchfs.file_dataset(root), collate_fn=list, num_workers=1),
    "ImageFolder": lambda root: DataLoader(torchfs.ImageFolder(root, loader=content), collate_fn=list),
    "subclass": lambda root: DataLoader(OwnReads(root, None, ".png"), collate_fn=list),
    "concatenated subclass": lambda root: resumable(ConcatDataset([OwnReads(root, None, ".png")])),
    "announce": lambda root: torchfs.announce(DataLoader(Foreign(root), collate_fn=list)),
    "ResumableSampler": lambda root: resumable(Foreign(root)),
    "shards": shards,
}


def wait_until(condition):
    """A mount learns of the changes of the agent a moment later."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize("change", ["made again", "link is repointed", "removed"])
def test_a_loader_delivers_no_sample_of_a_later_snapshot(change, fs, point):
    top = new_directory(fs)
    url, mounted = f"torchfs://{top}", point + top

    def publish(day, label):
        fs.pipe({f"{top}/d/a/{number}{suffix}": data for number in range(6) for suffix, data in contents_of(day).items()})
        return torchfs.snapshot(f"{url}/d", label)

    first, name = publish("monday", "v1"), "latest" if change == "link is repointed" else "d@v1"
    os.symlink("d@v1", f"{mounted}/latest")
    passes = {(kind, root): iter(make(f"{root}/{name}")) for kind, make in LOADERS.items() for root in (url, mounted)}
    assert all(b"monday" in pickle.dumps(next(batches)) for batches in passes.values())
    if change == "link is repointed":
        publish("friday", "v2")
        os.symlink("d@v2", f"{mounted}/next")
        os.rename(f"{mounted}/next", f"{mounted}/latest")
        wait_until(lambda: b"friday" in fs.cat(f"{top}/latest/a/0.png"))
    else:
        first.remove()
        wait_until(lambda: not os.path.exists(f"{mounted}/{name}"))
    if change == "made again":
        publish("friday", "v1")
        wait_until(lambda: os.path.exists(f"{mounted}/{name}"))
    # Without this, the agent would take up to ten seconds to notice, and these few samples would have ended.
    FrozenDirectory.open(agent_for(), f"{top}/{name}")
    for (kind, root), batches in passes.items():
        with pytest.raises(OSError, match="snapshot") as raised:
            for batch in batches:
                assert b"friday" not in pickle.dumps(batch), (kind, root)
        assert (raised.value.errno, raised.value.filename.rstrip("/").removesuffix("/a")) == (errno.ESTALE, f"{root}/{name}")
        if kind == "workers":
            batches._shutdown_workers()


@pytest.mark.parametrize("linked", ["directory", "file"])
def test_a_snapshot_behind_links_in_a_live_directory_is_not_replaced_unnoticed(linked, fs, point):
    top = new_directory(fs)
    mounted = Path(point + top)

    def publish(day):
        fs.pipe(f"{top}/pool/a/0.png", day)
        return torchfs.snapshot(f"torchfs://{top}/pool", "v1")

    first = publish(b"monday")
    wait_until((mounted / "pool@v1").exists)
    path, target = ("split/a", "../pool@v1/a") if linked == "directory" else ("split/a/0.png", "../../pool@v1/a/0.png")
    (mounted / path).parent.mkdir(parents=True)
    (mounted / path).symlink_to(target)
    kinds = (torchfs.file_dataset, partial(torchfs.ImageFolder, loader=content), partial(OwnSamples, loader=content))
    datasets = [make(f"{root}/split") for make in kinds for root in (mounted, f"torchfs://{top}")]
    assert all(b"monday" in pickle.dumps(dataset[0]) for dataset in datasets)
    first.remove()
    publish(b"friday")
    wait_until(lambda: (mounted / "split/a/0.png").exists() and content(mounted / "split/a/0.png") == b"friday")
    for dataset in datasets:
        with pytest.raises(OSError, match="snapshot.*pool@v1"):
            dataset[0]


def test_a_live_dataset_reads_what_replaces_its_directory(fs, point):
    root = f"{point}{new_directory(fs)}/d"
    write(root, "a/0")
    dataset = torchfs.file_dataset(root, suffixes=".png")
    shutil.rmtree(root)
    Path(root, "a").mkdir(parents=True)
    Path(root, "a/0.png").write_text("new")
    assert list(dataset) == [b"new"]
