"""An export that fails at any request leaves a version that can be restored. TORCHFS_EXPORT_SEEDS is the number of histories."""

import http.client
import http.server
import os
import re
import shutil
import threading
from contextlib import contextmanager, suppress
from random import Random

import pytest
from cluster import BINARY
from gateway import minio, seaweedfs
from random_trees import change_tree, entries, is_directory, is_file
from sites import NUMBERS, running_site, server_program

pytestmark = pytest.mark.skipif(not BINARY, reason="it needs a binary in TORCHFS")

ROUNDS = 10


@pytest.fixture(scope="module", params=[(minio, "minio"), (seaweedfs, "weed")], ids=["minio", "seaweedfs"])
def s3(request, tmp_path_factory):
    start, program = request.param
    with start(server_program(program), tmp_path_factory.mktemp("s3")) as server:
        server("PUT", "/vault").close()
        yield server


@pytest.fixture(scope="module")
def site(tmp_path_factory, s3):
    with running_site(tmp_path_factory, s3) as running:
        yield running


@contextmanager
def proxy(s3, decide, accepted):
    """Yields an endpoint, and adds the requests that succeed to `accepted`.

    `decide(request)` returns the status of an answer that the server does not give, or None.
    """

    class Relay(http.server.BaseHTTPRequestHandler):
        def relay(self):
            self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
            status, headers, body = decide(self), [("content-length", "0")], b""
            if status is None:
                connection = http.client.HTTPConnection(s3.host, timeout=60)
                connection.request(self.command, self.path, self.body, dict(self.headers))
                response = connection.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
                connection.close()
                if status == 200:
                    accepted.append(self)
            with suppress(ConnectionError):
                self.send_response_only(status)
                for name, value in headers:
                    if name.lower() not in ("transfer-encoding", "connection"):
                        self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server:
        # Closing the server then waits for the requests that have passed.
        server.daemon_threads = False
        server.socket.listen(512)
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def export(site, s3, arguments, *, fails_at=None, how=None):
    """Fails from the change with the number `fails_at` on. Returns the exit code, and the uploads that have passed."""
    changes, accepted, lock = [], [], threading.Lock()

    def decide(request):
        with lock:
            if request.command in ("PUT", "POST", "DELETE"):
                changes.append(request.path)
            if fails_at is not None and len(changes) > fails_at:
                if how == "kill":
                    process.kill()
                if how != "full" or request.command in ("PUT", "POST"):
                    return 507 if how == "full" else 403
            return None

    with proxy(s3, decide, accepted) as endpoint:
        process = site.start("sync", "--endpoint", endpoint, *arguments)
        _, errors = process.communicate(timeout=120)
    assert fails_at is not None or process.returncode == 0, errors
    uploads = [request.path for request in accepted if request.command == "PUT" and request.body]
    return process.returncode, [path for path in uploads if not path.endswith("/.torchfs-manifest")]


def keys(s3, prefix):
    listing = s3("GET", f"/vault?list-type=2&prefix={prefix.replace('/', '%2F')}").read().decode()
    return [key[len(prefix) :] for key in re.findall("<Key>(.*?)</Key>", listing, re.DOTALL)]


def is_seaweedfs(s3):
    return s3("GET", "/").getheader("server").startswith("SeaweedFS")


def restored(site, prefix):
    return site.sync(f"s3://vault/{prefix}", f"/restored-{next(NUMBERS)}@copy")["digest"]


def change(root, random):
    """Also rewrites some files, and swaps a file and a directory."""
    change_tree(root, random, 8)
    for path in filter(is_file, entries(root)):
        if random.random() < 0.3:
            with open(path, "r+b") as file:
                file.write(random.randbytes(100))
    swapped = root / "swapped"
    if is_directory(swapped):
        shutil.rmtree(swapped)
        swapped.write_bytes(random.randbytes(100))
    elif random.random() < 0.7:
        swapped.unlink(missing_ok=True)
        (swapped / "below").mkdir(parents=True)
        for name in ("one", "below/two"):
            (swapped / name).write_bytes(random.randbytes(100))
    (root / "large").write_bytes(Random(random.randrange(3)).randbytes((1 << 20) + 1))
    (root / "images\\1.jpg").write_bytes(bytes([random.randrange(2)]))


@pytest.mark.parametrize("seed", range(int(os.environ.get("TORCHFS_EXPORT_SEEDS", "1"))))
def test_some_version_can_always_be_restored(site, s3, tmp_path, seed):
    random = Random(seed)
    prefix = f"history-{seed}"
    change_tree(tmp_path, random, 30)
    last = None
    for number in range(ROUNDS):
        change(tmp_path, random)
        snapshot = f"/{prefix}@v{number}"
        site.publish(tmp_path, snapshot)
        digest = site.digest(snapshot)
        arguments = [*["--delete"] * (random.random() < 0.8), snapshot, f"s3://vault/{prefix}"]
        uploads = []
        if last:
            how = random.choice(["kill", "refuse", "full"])
            code, uploads = export(site, s3, arguments, fails_at=random.randrange(30), how=how)
            found = restored(site, prefix)
            assert found == digest or (code != 0 and found == last), (number, how)
            last = found
        if not last or random.random() < 0.5:
            uploads += export(site, s3, arguments)[1]
            assert [path for path in uploads if uploads.count(path) > 1] == []
            assert (last := restored(site, prefix)) == digest
            assert not [key for key in keys(s3, f"{prefix}/") if key.startswith(".torchfs-manifest.previous")]
            # SeaweedFS would delete a file that has the name of a former directory.
            if "--delete" in arguments and not is_seaweedfs(s3):
                name = "swapped/one" if is_directory(tmp_path / "swapped") else "swapped"
                assert not is_file(tmp_path / name) or name in keys(s3, f"{prefix}/")


def test_an_object_that_the_server_drops_keeps_the_old_manifest(site, s3, tmp_path):
    (tmp_path / "kept").write_text("kept")
    site.publish(tmp_path, "/dropped@v1")
    site.sync("/dropped@v1", "s3://vault/dropped")
    (tmp_path / "new").write_text("new")
    site.publish(tmp_path, "/dropped@v2")

    def drop(request):
        if "list-type" in request.path:
            s3("DELETE", "/vault/dropped/new").close()

    with proxy(s3, drop, []) as endpoint:
        errors = site.exits_with(7, "sync", "--endpoint", endpoint, "/dropped@v2", "s3://vault/dropped")
    assert "/dropped@v2/new: " in errors and "is complete" not in errors
    assert restored(site, "dropped") == site.digest("/dropped@v1")


@pytest.mark.parametrize("status", [None, 200, 413], ids=["copied", "without-result", "too-slow"])
def test_each_old_content_is_rescued_once(site, s3, tmp_path, status):
    prefix = f"rescued-{next(NUMBERS)}"
    for label in ("v1", "v2"):
        for number in range(20):
            (tmp_path / str(number)).write_text(f"{label} {number % 2}")
        site.publish(tmp_path, f"/{prefix}@{label}")
    site.sync(f"/{prefix}@v1", f"s3://vault/{prefix}")

    def decide(request):
        if request.command == "PUT" and request.path.endswith("/.torchfs-manifest"):
            return 403
        return status if "x-amz-copy-source" in request.headers else None

    with proxy(s3, decide, accepted := []) as endpoint:
        site.exits_with(5, "sync", "--endpoint", endpoint, f"/{prefix}@v2", f"s3://vault/{prefix}")
    written = [request.path for request in accepted if request.command == "PUT"]
    assert (len(written), len([path for path in written if ".previous/" in path])) == (22, 2)
    assert restored(site, prefix) == site.digest(f"/{prefix}@v1")


def test_a_file_replaces_a_directory_only_where_it_stays(site, s3, tmp_path):
    (tmp_path / "labels/deep").mkdir(parents=True)
    (tmp_path / "labels/deep/0").write_text("cat")
    site.publish(tmp_path, "/swap@v1")
    shutil.rmtree(tmp_path / "labels")
    (tmp_path / "labels").write_text("cat")
    site.publish(tmp_path, "/swap@v2")
    for label, copied in [("v1", 1), ("v2", 1), ("v2", 0)]:
        assert site.sync("--delete", f"/swap@{label}", "s3://vault/swap")["copied_files"] == copied
    assert ("labels" in keys(s3, "swap/")) != is_seaweedfs(s3)
    assert restored(site, "swap") == site.digest("/swap@v2")


def test_the_leftovers_of_a_failed_export_make_room_for_the_next(site, s3, tmp_path):
    for label, name in [("v1", "old"), ("v2", "new")]:
        (tmp_path / name).write_text(name)
        site.publish(tmp_path, f"/full@{label}")
    site.sync("/full@v1", "s3://vault/full")
    s3("PUT", "/vault/full/leftover", b"large").close()

    def refuse(request):
        return 507 if request.command == "PUT" and "leftover" in keys(s3, "full/") else None

    with proxy(s3, refuse, []) as endpoint:
        assert "bucket is full" in site.exits_with(8, "sync", "--endpoint", endpoint, "/full@v2", "s3://vault/full")
        site.exits_with(0, "sync", "--delete", "--endpoint", endpoint, "/full@v2", "s3://vault/full")
    assert restored(site, "full") == site.digest("/full@v2")


def test_a_plain_copy_never_deletes_what_it_has_written(site, s3, tmp_path):
    (tmp_path / "images\\1.jpg").write_text("content")
    site.sync(tmp_path, "//plain")
    for _ in range(2):
        process = site.start("sync", "--delete", "/plain", "s3://vault/plain")
        _, errors = process.communicate(timeout=60)
        (key,) = keys(s3, "plain/")
        assert (process.returncode == 0) == (key == "images\\1.jpg"), errors
        assert process.returncode == 0 or "1.jpg" in errors
