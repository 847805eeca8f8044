"""Work with a scoped token, on mounts and by URL: ancestor directories, read-only lazy files, a change of the token."""

import copy
import functools
import http.server
import json
import os
import random
import shutil
import stat
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest
from agents import private_agent
from cluster import BINARY

# The large one has two parts.
LAZY_FILES = {"large": 17 << 20, "empty": 0, **{f"small-{number}": 1000 + number for number in range(5)}}


def connect(machine, admin, name, *options):
    machine.run("connect", admin.run("token", "create", "client", "--name", name, *options, tries=60, reason="counting").strip())


@contextmanager
def machine_of(admin, name, *options):
    """A machine with a new token. URLs use its agent."""
    machine = copy.copy(admin)
    machine.environment = {**admin.environment, "TORCHFS_CREDENTIALS": str(admin.folder / f"credentials-{name}")}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_CREDENTIALS", machine.environment["TORCHFS_CREDENTIALS"])
        connect(machine, admin, name, *options)
        with private_agent(machine):
            machine.environment["TORCHFS_AGENT_DIR"] = os.environ["TORCHFS_AGENT_DIR"]
            yield machine


def write(admin, path, content):
    (admin.folder / "content").write_bytes(content)
    admin.run("mkdir", "-p", os.path.dirname(path), tries=60)
    admin.run("put", admin.folder / "content", path, tries=60)


@pytest.fixture(scope="module")
def team(cluster):
    """A machine that may write /teams/vision and read /lazy, and its mount."""
    write(cluster, "/teams/secret/file", b"foreign")
    write(cluster, "/teams/pyproject.toml", b"no TOML")
    cluster.run("mkdir", "-p", "-m", "777", "/teams/vision", "/lazy")
    write(cluster, "/teams/vision/file", b"own")
    with machine_of(cluster, "vision", "--write", "/teams/vision", "--read", "/lazy") as machine, machine.mount() as point:
        yield machine, Path(point)


def test_trees_in_an_ancestor_directory_have_what_the_token_may_see(team, tmp_path):
    machine, point = team
    machine.run("get", "-r", "/teams", tmp_path / "got")
    machine.run("get", "-r", "-p", "/teams", tmp_path / "preserved")
    machine.run("sync", "torchfs:///teams", tmp_path / "synced")
    subprocess.run(["cp", "-a", point / "teams", tmp_path / "copied"], check=True)
    fs = fsspec.filesystem("torchfs")
    fs.get("/teams", str(tmp_path / "by-url"), recursive=True)
    for name in ("got", "preserved", "synced", "copied", "by-url"):
        assert os.listdir(tmp_path / name) == ["vision"]
        assert (tmp_path / name / "vision/file").read_bytes() == b"own"
    assert machine.run("cat", "/teams/*/fil*") == "own"
    assert fs.glob("/teams/*/fil*") == [path for path in fs.find("/teams") if path.endswith("/file")] == ["/teams/vision/file"]
    for command in (["ls", "-R"], ["du"], ["versions", "-r"], ["snapshot", "ls"], ["stat"], ["df"], ["policy", "get"]):
        assert "secret" not in machine.run(*command, "/teams")
    listed = subprocess.run(["ls", "-lR", point], capture_output=True, text=True, check=True)
    assert not listed.stderr
    assert "secret" not in listed.stdout


def test_tools_look_into_parent_directories(team):
    _, point = team
    for name in ("secret", "secret/file", "pyproject.toml", "missing"):
        assert not (point / "teams" / name).exists()
        assert not fsspec.filesystem("torchfs").exists(f"/teams/{name}")
    project = point / "teams/vision/project/tests"
    os.makedirs(project)
    (project / "test_model.py").write_text("def test_nothing():\n    pass\n")
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=project, env=environment, check=True)


def test_an_administrator_opens_a_directory_to_other_users(cluster, team):
    def notes(*options):
        command = [BINARY, "token", "create", "client", *options]
        return subprocess.run(command, env=cluster.environment, capture_output=True, text=True, check=True).stderr

    def shown(path):
        found = (team[1] / "teams/vision" / path).lstat()
        return stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid

    closed = "/teams/vision/closed"
    cluster.run("mkdir", "-m", "700", closed)
    cluster.run("mkdir", "-p", "-m", "u=rwx,go=rx,g+s", closed, f"{closed}/team")
    write(cluster, f"{closed}/team/file", b"")
    cluster.run("chmod", "4700", f"{closed}/team/file")
    cluster.run("ln", "-s", "/teams/vision/file", f"{closed}/link")
    assert "chmod" not in notes("--write", "/teams/vision")
    told = notes("--write", f"{closed}/team")
    assert f"chmod a+x {closed}\n" in told
    assert f"chmod a+rwx {closed}/team\n" in told
    cluster.run("chmod", "-R", "g+rwX", closed)
    cluster.run("chown", "-R", "7:8", closed)
    assert [shown(f"closed/{path}") for path in (".", "team", "team/file")] == [(0o770, 7, 8), (0o2775, 7, 8), (0o770, 7, 8)]
    assert shown(".")[0] == 0o777
    assert shown("file")[1:] == (os.geteuid(), os.getegid())


def test_lazy_files_that_the_token_may_only_read_are_copied(cluster, team, tmp_path):
    machine, point = team
    contents = {name: random.Random(size).randbytes(size) for name, size in LAZY_FILES.items()}
    (origin := tmp_path / "origin").mkdir()
    for name, content in contents.items():
        (origin / name).write_bytes(content)
        os.utime(origin / name, (1e9, 1e9))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(RangeHandler, directory=origin)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (tmp_path / "list").write_text("".join(f"{name}\thttp://127.0.0.1:{server.server_port}/{name}\n" for name in contents))
        cluster.run("import", "--lazy", f"urls://{tmp_path}/list", "/lazy")
        machine.run("cp", "-r", "/lazy", "/teams/vision/cp")
        machine.run("sync", "torchfs:///lazy", "torchfs:///teams/vision/sync")
        fsspec.filesystem("torchfs").copy("/lazy", "/teams/vision/url", recursive=True)
        subprocess.run(["cp", "-r", point / "lazy", point / "teams/vision/mount"], check=True)
        server.shutdown()
    # The origin is gone, so the copies have their own bytes.
    for way in ("cp", "sync", "url", "mount"):
        cluster.run("get", "-r", f"/teams/vision/{way}", tmp_path / way)
        assert all((tmp_path / way / name).read_bytes() == content for name, content in contents.items()), way
        shutil.rmtree(tmp_path / way)
        cluster.run("rm", "-r", f"/teams/vision/{way}")
    cluster.run("rm", "-r", "--now", "/lazy/*")


class RangeHandler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if "Range" not in self.headers:
            return super().do_GET()
        content = Path(self.translate_path(self.path)).read_bytes()
        first, last = self.headers["Range"].removeprefix("bytes=").split("-")
        part = content[int(first):int(last or len(content)) + 1]
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {first}-{int(first) + len(part) - 1}/{len(content)}")
        self.send_header("Content-Length", str(len(part)))
        self.send_header("Last-Modified", self.date_time_string(1e9))
        self.end_headers()
        return self.wfile.write(part)


@pytest.mark.parametrize("options", [(), ("-o", "ro")], ids=["revoked", "read-only"])
def test_a_new_token_is_a_new_view(cluster, options, tmp_path):
    name = f"view-{len(options)}"
    content = bytes(range(256)) * 4096
    for directory in ("old", "both", "new"):
        write(cluster, f"/{name}/{directory}/file", content)

    def scope(*directories):
        return [word for directory in directories for word in ("--write", f"/{name}/{directory}")]

    with machine_of(cluster, name, *scope("old", "both")) as machine, machine.mount(*options) as point:
        fs, top = fsspec.filesystem("torchfs"), Path(point, name)
        machine.run("pin", top)
        with (
            open(top / "old/file", "rb", buffering=0) as old, open(top / "both/file", "rb", buffering=0) as both,
            fs.open(f"/{name}/old/file", cache_type="none") as old_url,
            fs.open(f"/{name}/both/file", cache_type="none") as both_url,
        ):
            for file in (old, both):
                assert file.read() == content
            for file in (old_url, both_url):
                assert file.read(10) == content[:10]
            assert sorted(os.listdir(top)) == ["both", "old"]
            assert fs.cat_file(f"/{name}/old/file") == content
            assert not (top / "new").exists()
            assert not fs.exists(f"/{name}/new")
            if not options:
                cluster.run("token", "revoke", name)

            connect(machine, cluster, f"{name}-next", *scope("both", "new"))

            assert not (top / "old").exists()
            assert sorted(os.listdir(top)) == ["both", "new"]
            assert fs.ls(f"/{name}", detail=False) == [f"/{name}/both", f"/{name}/new"]
            assert (top / "new/file").read_bytes() == fs.cat_file(f"/{name}/new/file") == content
            with pytest.raises(FileNotFoundError):
                fs.cat_file(f"/{name}/old/file")
            for file in (old, both, old_url, both_url):
                file.seek(len(content) - 10)
            for file in (old, old_url):
                with pytest.raises(PermissionError):
                    file.read(10)
            assert both.read(10) == both_url.read(10) == content[-10:]
        assert json.loads(machine.run("warm", "--json", top))["files"] == 2
        # A mount that nobody tells finds the token in the keyring, as after a `connect` on another machine.
        with pytest.MonkeyPatch.context() as patch:
            keyring = Path(machine.environment["TORCHFS_CREDENTIALS"])
            if options:
                patch.setitem(machine.environment, "TORCHFS_CREDENTIALS", str(tmp_path))
            connect(machine, cluster, f"{name}-all", *scope("old", "both", "new"))
        for credentials in tmp_path.glob("*.pem"):
            credentials.replace(keyring / credentials.name)
        deadline = time.monotonic() + 60
        while "old" not in os.listdir(top):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        # The directories have not changed, so only the token tells that the listing for `warm` is outdated.
        assert json.loads(machine.run("warm", "--json", top))["files"] == 3
