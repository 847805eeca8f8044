"""`upload` replaces a directory as a whole or not at all, and `download` gives one version of it."""

import errno
import os
import random
from functools import partial
from pathlib import Path

import fsspec
import pytest
import torch
from programs import run_ranks
from transformers import AutoModel, BertConfig, BertModel
from urls import counted, new_directory

import torchfs
from torchfs._url_files import downloads, uploads

OLD, NEW = {"weights": b"old", "gone/shard": b"1"}, {"weights": b"new" * 40, "more/shard": b"2", "empty": b""}


@pytest.fixture(scope="module")
def fs(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    nodes.run("quota", "set", new_directory(fs), "--files", "1", tries=60, reason="counting")
    return fs


@pytest.fixture
def url(fs, monkeypatch):
    """A directory with OLD, alone in its parent. The new weights count as a large file."""
    for module in (downloads, uploads):
        monkeypatch.setattr(module, "_BATCH_BYTES", 50)
    url = f"torchfs://{new_directory(fs)}/model"
    fs.pipe({f"{url}/{name}": content for name, content in OLD.items()})
    return url


@pytest.fixture
def new(tmp_path):
    for name, content in NEW.items():
        (tmp_path / "new" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "new" / name).write_bytes(content)
    return tmp_path / "new"


def files_in(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def names_beside(fs, url):
    return [os.path.basename(path) for path in fs.ls(os.path.dirname(url), detail=False)]


def test_a_model_is_saved_and_loaded_twice(fs, tmp_path):
    url = f"torchfs://{new_directory(fs)}/runs/model"
    config = BertConfig(vocab_size=8, hidden_size=4, num_hidden_layers=1, num_attention_heads=1, intermediate_size=4)
    for shard_bytes in (1000, 10**9):
        model = BertModel(config)
        model.save_pretrained(tmp_path / str(shard_bytes), max_shard_size=shard_bytes)
        torchfs.upload(tmp_path / str(shard_bytes), url)
        torch.testing.assert_close(AutoModel.from_pretrained(torchfs.download(url)).state_dict(), model.state_dict())
    assert files_in(torchfs.download(url)) == files_in(tmp_path / str(shard_bytes)) and names_beside(fs, url) == ["model"]


def test_an_upload_follows_links_and_removes_what_a_killed_one_has_left(agent, fs, url, new):
    (new / "link").symlink_to("weights")
    (new / "linked").symlink_to("more")
    parent = os.path.dirname(url).removeprefix("torchfs://")
    for name in ("killed", "running"):
        fs.pipe(f"{parent}/.torchfs-upload-{name}-{0:016}/part", b"")
    for below in ("/part", ""):
        agent.touch(f"{parent}/.torchfs-upload-killed-{0:016}{below}", 1)
    torchfs.upload(new, url)
    assert files_in(torchfs.download(url)) == {**NEW, "link": NEW["weights"], "linked/shard": b"2"}
    assert names_beside(fs, url) == [f".torchfs-upload-running-{0:016}", "model"]


def test_ranks_upload_and_download_at_once(agent, fs, url, new):
    with counted(agent) as counts:
        assert len(set(run_ranks(partial(torchfs.download, url), 3))) == 1
    assert counts["bytes_read"] == 4
    run_ranks(partial(torchfs.upload, new, url), 3)
    assert files_in(torchfs.download(url)) == NEW and names_beside(fs, url) == ["model"]


REFUSALS = {
    "quota above": (errno.EDQUOT, "quota", ["quota", "set", "{parent}", "--bytes", "100"]),
    "own quota": (errno.EDQUOT, "quota", ["quota", "set", "{path}", "--bytes", "100"]),
    "own code": (errno.EBUSY, "`ec` of .*/gone would be lost", ["policy", "set", "{path}/gone", "--ec", "1+1"]),
    "snapshot inside": (errno.EBUSY, "snapshot .*/gone@v1", ["snapshot", "{path}/gone", "v1"]),
}


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_refused_upload_leaves_the_old_directory_and_nothing_else(refusal, agent, fs, nodes, url, new):
    (number, message, command), path = REFUSALS[refusal], url.removeprefix("torchfs://")
    nodes.run(*(word.format(path=path, parent=os.path.dirname(path)) for word in command))
    with pytest.raises(OSError, match=message) as raised:
        torchfs.upload(new, url)
    assert raised.value.errno == number
    assert files_in(torchfs.download(url)) == OLD and names_beside(fs, url) == ["model"]


def test_an_interrupted_upload_makes_no_parents(fs, url, new, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(uploads.StagedDirectory, "publish", interrupt)
    with pytest.raises(KeyboardInterrupt):
        torchfs.upload(new, f"{url}-2/a/b")
    assert names_beside(fs, url) == ["model"]


def test_bad_arguments_are_explained(url, new, tmp_path):
    for name in ("void", "broken"):
        (tmp_path / name).mkdir()
    (tmp_path / "broken/weights").symlink_to("nowhere")
    for call, message in [
        (partial(torchfs.upload, url, new), "a local directory and then a URL"),
        (partial(torchfs.upload, tmp_path / "void", url), "nothing to upload"),
        (partial(torchfs.upload, tmp_path / "absent", url), "No such file"),
        (partial(torchfs.upload, tmp_path / "broken", url), "dangles.*broken/weights"),
        (partial(torchfs.upload, new, "torchfs:///"), "root cannot be replaced"),
        (partial(torchfs.upload, new, f"{url}/weights"), "no directory"),
        (partial(torchfs.download, new), "takes a URL"),
        (partial(torchfs.download, f"{url}/weights"), "takes a directory"),
        (partial(torchfs.download, f"{url}/absent"), "absent"),
    ]:
        with pytest.raises((OSError, ValueError), match=message):
            call()
    assert files_in(torchfs.download(url)) == OLD


def test_a_download_that_would_lack_a_file_is_refused(nodes, url, new):
    (new / "gone").symlink_to("nowhere")
    nodes.run("put", "-r", new, url.removeprefix("torchfs://") + "-2")
    with pytest.raises(OSError, match="dangles.*gone"):
        torchfs.download(f"{url}-2")


def test_a_copy_is_fetched_again_only_after_a_change(agent, fs, url):
    first = torchfs.download(url)
    with counted(agent) as counts:
        assert torchfs.download(url) == first
    assert counts["bytes_read"] == 0
    for damage in (lambda path: path.write_bytes(b"odd"), Path.unlink, lambda path: path.with_name("more").touch()):
        damage(Path(first, "weights"))
        assert files_in(torchfs.download(url)) == OLD
    fs.pipe(f"{url}/weights", b"new")
    assert files_in(torchfs.download(url)) == {**OLD, "weights": b"new"} and files_in(first) == OLD


@pytest.mark.filterwarnings("ignore:.*is damaged, and is fetched again")
def test_a_copy_that_its_disk_has_damaged_is_fetched_again(url, new):
    torchfs.upload(new, url)
    chance, copy = random.Random(1), Path(torchfs.download(url))
    for path in [copy / "weights", copy / "more/shard", copy.with_suffix(".json"), copy.with_suffix(".crc")]:
        for kind in range(4):
            content, status = path.read_bytes(), path.stat()
            at = chance.randrange(len(content))
            flipped = bytes([content[at] ^ 1 << chance.randrange(8)]) + content[at + 1 :]
            path.write_bytes(content[:at] + [bytes(len(flipped)), flipped, b"", (b"old" * 999)[: len(flipped)]][kind])
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
            assert files_in(torchfs.download(url)) == NEW


def test_a_download_fails_if_its_disk_cannot_read_it(url, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, os.strerror(errno.EIO), path)

    monkeypatch.setattr(downloads, "_checksum", fail)
    with pytest.warns(Warning, match="fetched again"), pytest.raises(OSError, match="this disk damages downloads"):
        torchfs.download(url)


def test_a_directory_that_changes_during_a_download_is_fetched_again(fs, url, monkeypatch):
    fetch, changes = downloads._fetch, [b"new"]

    def fetch_and_change(*arguments):
        checksums = fetch(*arguments)
        if changes:
            fs.pipe(f"{url}/weights", changes.pop())
        return checksums

    monkeypatch.setattr(downloads, "_fetch", fetch_and_change)
    assert files_in(torchfs.download(url))["weights"] == b"new"
    changes += [b"again"] * 9
    fs.pipe(f"{url}/weights", b"")
    with pytest.raises(OSError, match="changed during each"):
        torchfs.download(url)


def test_copies_are_removed_when_they_are_old_and_no_process_holds_them(fs, url):
    outdated, held, unused = torchfs.download(url), torchfs.download(f"{url}/gone"), torchfs.download(os.path.dirname(url))
    downloads._held_manifests.pop(Path(unused).parent).close()
    for copy in (outdated, held, unused):
        os.utime(f"{copy}.json", (1, 1))
    fs.pipe(f"{url}/weights", b"new")
    current = torchfs.download(url)
    assert list(map(os.path.exists, (outdated, held, unused, current))) == [False, True, False, True]


def test_an_upload_works_with_write_back(fs, nodes, url, new):
    parent = os.path.dirname(url).removeprefix("torchfs://")
    nodes.run("policy", "set", parent, "--write-back", "on")
    for _ in range(2):
        torchfs.upload(new, url)
    assert nodes.run("cat", f"{parent}/model/more/shard") == "2" and names_beside(fs, url) == ["model"]
