"""Changes by URL that exceed a quota raise EDQUOT."""

import errno

import fsspec
import pytest
from urls import new_directory, sent_requests

import torchfs


def test_a_write_beyond_a_quota_raises_edquot_and_keeps_the_old_content(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    top = new_directory(fs)
    nodes.run("quota", "set", top, "--bytes", "10", "--files", "1", tries=60, reason="counting")
    fs.pipe(f"{top}/model", b"old")

    def write():
        with fs.open(f"{top}/model", "wb") as file:
            file.write(bytes(11))

    for change in (write, lambda: fs.pipe(f"{top}/other", b""), lambda: fs.mkdir(f"{top}/directory")):
        with pytest.raises(OSError, match="quota exceeded") as raised:
            change()
        assert raised.value.errno == errno.EDQUOT
    assert fs.cat(top, recursive=True) == {f"{top}/model": b"old"}


def test_what_does_not_fit_is_not_sent(agent, nodes, tmp_path, monkeypatch):
    fs = fsspec.filesystem("torchfs")
    top = new_directory(fs)
    nodes.run("quota", "set", top, "--bytes", "5MB", tries=60, reason="counting")
    (tmp_path / "weights").write_bytes(bytes(9 << 20))
    sent = sent_requests(monkeypatch)
    for change in (
        lambda: torchfs.upload(tmp_path, f"torchfs://{top}/model"),
        lambda: fs.put(str(tmp_path), f"{top}/model", recursive=True),
        lambda: fs.pipe(f"{top}/model/weights", bytes(33 << 20)),
    ):
        with pytest.raises(OSError, match=f"the upload needs.*{top}/model") as raised:
            change()
        assert raised.value.errno == errno.EDQUOT
    assert not [each for each in sent if each["op"] == "write" or each.get("files")]
