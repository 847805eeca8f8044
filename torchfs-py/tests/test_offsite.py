"""Snapshots leave their cluster: through MinIO, and to a second cluster. TORCHFS_OFFSITE_SEEDS is the number of random trees."""

import json
import os
import select
import shutil
import signal
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from random import Random

import pytest
from cluster import BINARY
from gateway import minio
from random_trees import change_tree
from sites import NUMBERS, running_site, server_program
from torch.utils.data import ConcatDataset
from urls import sent_requests

import torchfs

pytestmark = pytest.mark.skipif(not BINARY or not shutil.which("rsync"), reason="it needs a binary in TORCHFS, and rsync")

MANIFEST = ".torchfs-manifest"
LOCK = ".torchfs-upload-receive-0000000000000000"


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with minio(server_program("minio"), tmp_path_factory.mktemp("minio")) as server:
        server("PUT", "/vault").close()
        yield server


@pytest.fixture(scope="module")
def near(tmp_path_factory, s3):
    with running_site(tmp_path_factory, s3) as site:
        yield site


@pytest.fixture(scope="module")
def far(tmp_path_factory, s3):
    with running_site(tmp_path_factory, s3) as site:
        yield site


def write_samples(local, files):
    (local / "train").mkdir(exist_ok=True)
    for number in range(files):
        (local / f"train/{number}").write_bytes(Random(number).randbytes(2000))


@pytest.fixture
def data(near, tmp_path):
    """A directory like `tmp_path`. Its snapshot v1 is exported to the same path in the bucket."""
    path = f"/data-{next(NUMBERS)}"
    write_samples(tmp_path, 20)
    (tmp_path / "large").write_bytes(Random(0).randbytes(9 << 20))
    near.publish(tmp_path, f"{path}@v1")
    near.sync(f"{path}@v1", f"s3://vault{path}")
    return path


@pytest.mark.parametrize("seed", range(int(os.environ.get("TORCHFS_OFFSITE_SEEDS", "1"))))
def test_random_trees_survive_the_loss_of_their_cluster(tmp_path_factory, tmp_path, s3, far, seed):
    random = Random(seed)
    digests = {}
    top = f"/random-{seed}"
    far.run("mkdir", "-p", f"{top}/direct")
    with running_site(tmp_path_factory, s3) as lost:
        lost.run("mkdir", "/data")
        both = lost.machine(lost.token("--read", "/data"), far.token("--write", f"{top}/direct"))
        for label in ("v1", "v2", "v3"):
            change_tree(tmp_path / "live", random, 60)
            # New entries inherit the group of a setgid directory. The second copy gives most of them their own.
            lost.sync("-p", "--delete", tmp_path / "live", "//data")
            lost.publish(tmp_path / "live", f"/data@{label}", "-m", f"labels of {label}")
            lost.sync("-p", f"torchfs:///data@{label}", tmp_path / label)
            both.sync(f"/data@{label}", f"{top}/direct@{label}", "--to-meta", far.meta)
            lost.sync(f"/data@{label}", f"s3://vault{top}/{label}")
            lost.sync("--delete", f"/data@{label}", f"s3://vault{top}/latest")
            far.sync(f"s3://vault{top}/latest", f"{top}/followed@{label}")
            digests[label] = lost.digest(f"/data@{label}")

    for label, digest in reversed(digests.items()):
        assert far.sync("--force", f"s3://vault{top}/{label}", f"{top}/restored@{label}")["digest"] == digest
        for way in ("direct", "followed", "restored"):
            assert far.digest(f"{top}/{way}@{label}") == digest
            far.assert_equals(f"{top}/{way}@{label}", tmp_path / label)
    far.assert_equals(f"{top}/direct", tmp_path / "v3")
    assert far.run("snapshot", "ls", top).count("labels of v2") == 3


def test_a_later_version_moves_only_its_changes(near, far, s3, data, tmp_path):
    url = f"s3://vault{data}"
    far.sync(url, f"{data}@v1")
    assert far.sync(f"{data}@v1", url)["copied_files"] == 0
    (tmp_path / "train/3").write_bytes(b"new")
    (tmp_path / "train").rename(tmp_path / "moved")
    near.publish(tmp_path, f"{data}@v2")

    manifest = s3("GET", f"/vault{data}/{MANIFEST}").read()
    for flags in (["--dry-run"], []):
        assert s3("GET", f"/vault{data}/{MANIFEST}").read() == manifest
        report = near.sync(*flags, "--delete", f"{data}@v2", url)
        assert (report["copied_files"], report["unchanged"], report["deleted"]) == (20, 1, 20)
    assert s3("GET", f"/vault{data}/moved/3").read() == b"new"

    # A receiver that fetched these would fail.
    for key in ("large", "moved/4"):
        s3("DELETE", f"/vault{data}/{key}").close()
    for flags in (["--dry-run"], []):
        far.exits_with(3, "stat", f"{data}/moved")
        report = far.sync(*flags, url, f"{data}@v2")
        assert (report["copied_bytes"], report["shared_files"], report["deleted"]) == (3, 19, 21)
    far.assert_equals(f"{data}@v2", tmp_path)


def test_missing_and_altered_objects_are_named_and_leave_no_snapshot(near, far, s3, data, tmp_path):
    url = f"s3://vault{data}"
    s3("DELETE", f"/vault{data}/train/1").close()
    for key, size in [("train/2", 2000), ("train/3", 1999), ("large", 9 << 20)]:
        s3("PUT", f"/vault{data}/{key}", bytes(size)).close()
    errors = far.exits_with(7, "sync", url, f"{data}@v1")
    assert all(f"{url}/{key}:" in errors for key in ("train/1", "train/2", "train/3", "large")), errors
    far.exits_with(3, "stat", f"{data}@v1")

    assert near.sync(f"{data}@v1", url)["copied_files"] == 4
    far.run("put", __file__, f"{data}/own-work")
    assert "own-work" in far.exits_with(10, "sync", url, f"{data}@v1")
    far.run("rm", f"{data}/own-work")
    assert far.sync(url, f"{data}@v1")["copied_files"] == 4
    far.assert_equals(f"{data}@v1", tmp_path)


def test_a_receive_resumes_after_it_has_linked_a_file_whose_mode_changes(near, far, s3, data, tmp_path):
    url = f"s3://vault{data}"
    far.sync(url, f"{data}@v1")
    (tmp_path / "train/0").chmod(0o600)
    (tmp_path / "train/9").write_bytes(b"new")
    os.link(tmp_path / "train/0", tmp_path / "twin")
    near.publish(tmp_path, f"{data}@v2")
    near.sync(f"{data}@v2", url)
    s3("DELETE", f"/vault{data}/train/9").close()
    far.exits_with(7, "sync", url, f"{data}@v2")

    near.sync(f"{data}@v2", url)
    assert far.sync(url, f"{data}@v2")["copied_files"] == 1
    far.assert_equals(f"{data}@v2", tmp_path)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_a_restore_replaces_the_files_that_its_cluster_has_lost(tmp_path_factory, s3, data, tmp_path, has_snapshot):
    url = f"s3://vault{data}"
    with running_site(tmp_path_factory, s3) as site:
        site.sync(url, "/data@v1")
        for shard in site.folder.glob("data/store-*/data/*/*"):
            if shard.stat().st_size > 100_000:
                shard.unlink()
        assert "large" in site.exits_with(7, "snapshot", "digest", "--verify", "/data@v1")

        if has_snapshot:
            assert "large" in site.exits_with(7, "sync", "--checksum", url, "/data@v1")
        else:
            site.run("snapshot", "rm", "/data@v1")
        assert site.sync("--checksum" if has_snapshot else "--force", url, "/data@again")["copied_files"] == 1
        site.assert_equals("/data@again", tmp_path)


def test_an_export_without_an_intact_manifest_is_only_imported(near, far, s3, data):
    url = f"s3://vault{data}"
    key = f"/vault{data}/{MANIFEST}"
    assert far.sync(url, f"{data}-plain")["copied_files"] == 21
    s3("PUT", key, s3("GET", key).read().replace(b'"train/9"', b'"train/../../outside"')).close()
    assert "train/../../outside" in far.exits_with(7, "sync", url, f"{data}@v1")
    s3("DELETE", key).close()
    assert MANIFEST in far.exits_with(3, "sync", url, f"{data}@v1")
    far.exits_with(3, "stat", data)

    far.run("mkdir", f"{data}@live")
    assert far.sync(url, f"{data}@live")["copied_files"] == 21
    assert near.sync(f"{data}@v1", url)["copied_files"] == 0
    assert far.sync(url, f"{data}@v1")["digest"]


def test_a_receive_overwrites_no_work_without_force(far, data, tmp_path):
    url = f"s3://vault{data}"
    far.sync(url, data)
    assert "--force" in far.exits_with(10, "sync", url, f"{data}@v1")
    assert far.sync("--force", url, f"{data}@v1")["copied_bytes"] == 0
    far.assert_equals(f"{data}@v1", tmp_path)

    far.run("put", __file__, f"{data}/train/0")
    assert far.sync(url, f"{data}@v1")["unchanged"] == 21
    assert "train/0" in far.exits_with(10, "sync", url, f"{data}@v2")
    far.run("snapshot", data, "own")
    far.exits_with(4, "sync", "--force", url, f"{data}@own")
    far.exits_with(2, "sync", "--exclude", "large", url, f"{data}@v2")
    assert f"{data}@own" in far.exits_with(10, "sync", url, f"{data}@v2")
    far.sync("--force", url, f"{data}@v2")
    far.assert_equals(f"{data}@v2", tmp_path)


def test_a_receive_goes_back_only_with_force(near, far, data, tmp_path):
    (tmp_path / "train/0").write_bytes(b"new")
    near.publish(tmp_path, f"{data}@v2")
    near.sync(f"{data}@v2", f"s3://vault{data}-v2")
    for url, label in [(data, "v1"), (f"{data}-v2", "v2")]:
        far.sync(f"s3://vault{url}", f"{data}@{label}")
        far.run("snapshot", data, f"{label}-daily")
    for flags in [[], ["--dry-run"]]:
        errors = far.exits_with(10, "sync", *flags, f"s3://vault{data}", f"{data}@v1-again")
        assert f"{data}@v2" in errors and "--force" in errors
    far.assert_equals(data, tmp_path)
    assert far.sync("--force", f"s3://vault{data}", f"{data}@v1-again")["digest"] == near.digest(f"{data}@v1")

    far.sync(f"s3://vault{data}-v2", f"{data}@v2-again")
    far.run("rm", "-r", f"{data}/train", f"{data}/large")
    far.sync(f"s3://vault{data}", f"{data}@into-empty")


def test_a_snapshot_is_no_replica_of_itself(near, data):
    assert "source itself" in near.exits_with(2, "sync", f"{data}@v1", f"{data}@v1", "--to-meta", near.meta)
    assert "same cluster" in near.exits_with(0, "sync", f"{data}@v1", f"{data}-twin@v1", "--to-meta", near.meta)


def test_plain_objects_are_imported_into_a_new_directory_with_an_at_sign(near, far, data):
    near.sync(f"{data}/train", f"s3://vault{data}-plain")
    assert "not a snapshot" in far.exits_with(0, "sync", f"s3://vault{data}-plain", f"{data}@2x")
    far.run("rm", f"{data}@2x/0")


def test_a_plain_copy_of_an_export_into_a_live_directory_with_a_label_warns(far, data):
    far.run("mkdir", f"{data}@v1")
    assert "not a snapshot" in far.exits_with(0, "sync", "--json", f"s3://vault{data}", f"{data}@v1")


def test_a_local_copy_of_an_interrupted_export_is_refused(far, tmp_path):
    (tmp_path / f"{MANIFEST}.begun").touch()
    assert MANIFEST in far.exits_with(3, "sync", tmp_path, "//interrupted@v1")
    far.exits_with(3, "stat", "/interrupted@v1")


def test_a_receive_leaves_a_hard_link_outside_its_directory_alone(near, far, data):
    def replicate(mode):
        near.run("chmod", mode, f"{data}/twin")
        near.run("snapshot", data, mode)
        near.sync(f"{data}@{mode}", f"s3://vault{data}")
        return far.sync(f"s3://vault{data}", f"{data}@{mode}")

    near.run("ln", f"{data}/train/0", f"{data}/twin")
    replicate("600")
    far.run("ln", f"{data}/twin", f"{data}-outside")
    assert replicate("666")["copied_bytes"] == 0
    assert "-rw-rw-rw- 2" in far.run("ls", "-l", f"{data}/twin")
    assert "-rw------- 1" in far.run("ls", "-l", f"{data}-outside")


def test_a_link_with_the_name_of_the_lock_is_not_followed(far, data):
    far.run("mkdir", data)
    far.run("ln", "-s", f"..{data}-outside", f"{data}/{LOCK}")
    assert LOCK in far.exits_with(4, "sync", f"s3://vault{data}", f"{data}@v1")
    far.exits_with(3, "stat", f"{data}-outside")


def test_two_receivers_take_turns(far, data, tmp_path):
    receivers = [far.start("sync", "--json", f"s3://vault{data}", f"{data}@{label}") for label in ("a", "a", "b")]
    outputs = [receiver.communicate(timeout=120) for receiver in receivers]
    assert [receiver.returncode for receiver in receivers] == [0, 0, 0], outputs
    assert sorted(json.loads(report)["copied_files"] for report, _ in outputs) == [0, 0, 21]
    for label in "ab":
        far.assert_equals(f"{data}@{label}", tmp_path)


def test_a_plain_export_deletes_the_object_of_a_file_that_became_a_link(near, s3, data):
    near.sync(data, f"s3://vault{data}-plain")
    near.run("rm", f"{data}/large")
    near.run("ln", "-s", "train/0", f"{data}/large")
    near.sync("--delete", data, f"s3://vault{data}-plain")
    with pytest.raises(OSError, match="NoSuchKey"):
        s3("GET", f"/vault{data}-plain/large")


@contextmanager
def stalling_proxy(s3, key):
    """Yields an endpoint for MinIO that never passes a request for `key`, and an event for the first of those."""
    stalled = threading.Event()
    host, port = s3.host.split(":")

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((host, int(port))) as server, suppress(ConnectionError):
                peers = {self.request: server, server: self.request}
                is_stalled = False
                while (ready := select.select(peers, [], [], 120)[0]) and (chunk := ready[0].recv(1 << 16)):
                    is_stalled |= f"/{key} HTTP/1.1".encode() in chunk
                    if is_stalled:
                        stalled.set()
                    else:
                        peers[ready[0]].sendall(chunk)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as proxy:
        proxy.socket.listen(128)
        threading.Thread(target=proxy.serve_forever, args=[0.05]).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}", stalled
        finally:
            proxy.shutdown()


def interrupt(site, s3, how, source, target):
    with stalling_proxy(s3, "train/9") as (endpoint, stalled):
        process = site.start("sync", "--endpoint", endpoint, source, target)
        has_stalled = stalled.wait(60)
        process.send_signal(how)
        _, errors = process.communicate(timeout=60)
        assert has_stalled and process.returncode in (130, -how), errors


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_transfer_leaves_no_snapshot_and_resumes(near, far, s3, data, tmp_path, how):
    url = f"s3://vault{data}"
    far.sync(url, f"{data}@v1")
    (tmp_path / "train/9").write_bytes(b"new")
    near.publish(tmp_path, f"{data}@v2")
    interrupt(near, s3, how, f"{data}@v2", url)
    assert far.sync(url, f"{data}@v1")["digest"] == near.digest(f"{data}@v1")
    assert near.sync(f"{data}@v2", url)["copied_files"] == 1

    interrupt(far, s3, how, url, f"{data}@v2")
    far.exits_with(3, "stat", f"{data}@v2")
    if how == signal.SIGKILL:
        # This saves the 30 seconds until the lock expires.
        far.run("rm", f"{data}/{LOCK}")
    assert "waiting" not in far.exits_with(0, "sync", url, f"{data}@v2")
    far.assert_equals(f"{data}@v2", tmp_path)


def test_only_a_plain_copy_refuses_to_preserve_permissions(near, far, data):
    url = f"s3://vault/preserved{data}"
    near.sync("-p", f"{data}@v1", url)
    far.sync("-p", url, f"{data}@v1")
    assert "DIR@LABEL" in far.exits_with(2, "sync", "-p", url, f"{data}-plain")
    assert "whole snapshot" in near.exits_with(2, "sync", "-p", data, url)


def samplers(root):
    files = torchfs.file_dataset(f"torchfs://{root}/train")
    lines = torchfs.record_dataset(torchfs.line_records(f"torchfs://{root}/text.jsonl"))
    both = ConcatDataset([files, lines])
    return [*map(torchfs.ResumableSampler, (files, lines, both)), torchfs.ResumableSampler(both, weights=[1, 3])]


def test_a_job_resumes_on_a_restored_snapshot(near, far, tmp_path):
    write_samples(tmp_path, 20)
    (tmp_path / "text.jsonl").write_text("".join(f"{number}\n" for number in range(30)))
    near.publish(tmp_path, "/job@v1", "--index")
    with near.agent():
        saved = [({**sampler.state_dict(), "consumed": 7}, list(sampler)[7:]) for sampler in samplers("/job@v1")]
    near.sync("/job@v1", "s3://vault/job")
    far.sync("s3://vault/job", "/restored@first")
    far.run("snapshot", "/restored", "later")

    with far.agent():
        for (state, rest), restored, later in zip(saved, samplers("/restored@first"), samplers("/restored@later")):
            restored.load_state_dict(state)
            assert list(restored) == rest
            with pytest.raises(ValueError, match="any_snapshot"):
                later.load_state_dict(state)

    # The job is lost again, with the copy on which it has saved its next states.
    with far.agent():
        saved = [({**sampler.state_dict(), "consumed": 9}, list(sampler)[9:]) for sampler in samplers("/restored@first")]
    near.sync("s3://vault/job", "/sibling@again")
    with near.agent():
        for root in ("/sibling@again", "/job@v1"):
            for (state, rest), sampler in zip(saved, samplers(root)):
                sampler.load_state_dict(state)
                assert list(sampler) == rest


def test_a_job_resumes_on_a_mix_of_a_copy_and_its_original(near, tmp_path, monkeypatch):
    (tmp_path / "text.jsonl").write_text("".join(f"{number}\n" for number in range(30)))
    near.publish(tmp_path, "/twins@v1", "--index")
    near.sync("/twins@v1", "s3://vault/twins")
    near.sync("s3://vault/twins", "/twin@v1")

    with near.agent():
        parts = [torchfs.record_dataset(torchfs.line_records(f"torchfs:///{name}@v1/text.jsonl")) for name in ("twins", "twin")]
        both = ConcatDataset(parts)
        assert [int(sample) for sample in both] == 2 * list(range(30))
        original_id, copy_id = (torchfs.snapshot(f"torchfs:///{name}@v1").id for name in ("twins", "twin"))
        sent = sent_requests(monkeypatch)
        for weights, from_copy in [(None, 30), ([1, 3], 45)]:
            saved = torchfs.ResumableSampler(both, weights=weights)
            state = {**saved.state_dict(), "consumed": 7}
            order = list(saved)
            assert sum(index >= 30 for index in order) == from_copy
            assert state["snapshot"] == original_id
            # A job that cannot see the lineage saves the id of the copy.
            for loaded in (state, json.loads(json.dumps(state).replace(original_id, copy_id))):
                resumed = torchfs.ResumableSampler(both, weights=weights)
                resumed.load_state_dict(loaded)
                assert list(resumed) == order[7:]
        assert "find_snapshots" not in [header["op"] for header in sent]

        # With other weights, each source continues its own pass.
        reweighted = torchfs.ResumableSampler(both, weights=[3, 1])
        reweighted.load_state_dict(state)
        samples = order[:7] + list(reweighted)
        assert sorted([index for index in samples if index < 30][:30]) == list(range(30))
        copied = [index for index in samples if index >= 30]
        assert copied == [index for index in order if index >= 30][: len(copied)]
