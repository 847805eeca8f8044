"""The file systems that the sections `mounts` and `writes` compare."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness import Failed, expect, wait_until  # type: ignore[import-not-found,unused-ignore]
from work import seconds, start_cluster, torchfs_seconds

CACHE_MIB = 8192
FILER_HOST, FILER_PORT = "127.0.0.1", 8888
# The first write makes SeaweedFS create so many volumes. Until it has all, other writes can fail.
FIRST_VOLUMES = 7


class LocalDisk:
    """The baseline, and the interface of the others."""

    takes_orders = False

    def __init__(self) -> None:
        self.name = "local disk"
        self.directory = Path(tempfile.mkdtemp())

    @contextlib.contextmanager
    def mounted(self, *, is_read_only: bool) -> Iterator[Path]:
        """A new mount with an empty cache."""
        yield self.directory

    def import_seconds(self, source: Path, root: Path) -> float:
        """Copies a directory in the fastest usual way."""
        target = root / source.name
        target.mkdir()
        parts = "\n".join(str(part) for part in source.iterdir())
        return seconds("xargs", "-d", "\n", "-P8", "-n1", "cp", "-r", "-t", target, stdin=parts)

    def close(self) -> None:
        """Ends the servers, so that they take nothing from the next system."""


class Bindfs(LocalDisk):
    """FUSE over the local disk: what a mount costs without a network."""

    def __init__(self) -> None:
        expect(shutil.which("bindfs"), "bindfs is missing: install the package of that name")
        super().__init__()
        self.name = "bindfs"

    @contextlib.contextmanager
    def mounted(self, *, is_read_only: bool) -> Iterator[Path]:
        point = tempfile.mkdtemp()
        process = subprocess.Popen(["bindfs", "-f", *(["-r"] if is_read_only else []), self.directory, point])
        wait_until("bindfs is mounted", lambda: os.path.ismount(point))
        yield Path(point)
        seconds("umount", point)
        process.wait(60)


class TorchFS(LocalDisk):
    takes_orders = True

    def __init__(self, baseline: str | None = None, *, has_write_back: bool = False, is_encrypted: bool = False) -> None:
        self.name = "baseline" if baseline else "with TLS" if is_encrypted else "TorchFS"
        self.cluster = start_cluster(baseline, is_encrypted=is_encrypted)
        if has_write_back:
            wait_until("the cluster has write-back", self.cluster.try_write_back)

    @contextlib.contextmanager
    def mounted(self, *, is_read_only: bool) -> Iterator[Path]:
        options = ["--cache-size", f"{CACHE_MIB}MiB", *(["-o", "ro"] if is_read_only else [])]
        mount = self.cluster.mount(f"mount-{len(self.cluster.mounts)}", options)
        yield mount.point
        mount.stop()

    def import_seconds(self, source: Path, root: Path) -> float:
        return torchfs_seconds("put", "-r", source, f"/{source.name}")

    def close(self) -> None:
        self.cluster.end(keep_logs=False)


class SeaweedFS(LocalDisk):
    """Master, volume server and filer in one process."""

    def __init__(self, weed: str) -> None:
        expect(weed, "SeaweedFS is missing: install micromamba, or name the program `weed` in WEED")
        super().__init__()
        version = re.search(r"\d+\.\d+", subprocess.check_output([weed, "version"], text=True, stderr=subprocess.DEVNULL))
        self.name = f"SeaweedFS {version[0]}" if version else "SeaweedFS"
        # weed keeps sockets with fixed names in /tmp, where those of another SeaweedFS may be. So it gets its own /tmp.
        self.program = os.open(weed, os.O_RDONLY)
        seconds("mount", "--bind", self.directory, "/tmp")
        self.directory = Path("/tmp")
        self.processes: list[subprocess.Popen[bytes]] = []
        volumes = ["-volume.max=40", "-master.volumeSizeLimitMB=1024"]
        self.start("server", f"-ip={FILER_HOST}", f"-dir={self.directory}", "-filer", "-master.telemetry=false", *volumes)
        try:
            wait_until("SeaweedFS stores a file", self.stores_a_file)
            wait_until("SeaweedFS has its volumes", lambda: len(list(self.directory.glob("*.dat"))) >= FIRST_VOLUMES)
        except Failed:
            self.close()
            raise

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.directory / "log").open("ab") as log:
            # The path of the program may be in the hidden /tmp.
            program, environment = f"/proc/{os.getpid()}/fd/{self.program}", {**os.environ, "TMPDIR": "/tmp"}
            process = subprocess.Popen(
                ["weed", *arguments], executable=program, stdout=log, stderr=log, cwd=self.directory, env=environment
            )
        self.processes.append(process)
        return process

    def expect_running(self, process: subprocess.Popen[bytes]) -> None:
        expect(process.poll() is None, f"weed ended: {(self.directory / 'log').read_text(errors='replace')[-400:]}")

    def stores_a_file(self) -> bool:
        self.expect_running(self.processes[0])
        with contextlib.closing(http.client.HTTPConnection(FILER_HOST, FILER_PORT, timeout=30)) as filer:
            try:
                filer.request("PUT", "/probe", bytes(4096))
                return filer.getresponse().status == http.client.CREATED
            except OSError:
                return False

    @contextlib.contextmanager
    def mounted(self, *, is_read_only: bool) -> Iterator[Path]:
        point, cache = tempfile.mkdtemp(dir=self.directory), tempfile.mkdtemp(dir=self.directory)
        options = [f"-cacheDir={cache}", f"-cacheCapacityMB={CACHE_MIB}", *(["-readOnly"] if is_read_only else [])]
        client = self.start("mount", f"-filer={FILER_HOST}:{FILER_PORT}", f"-dir={point}", *options)
        wait_until("SeaweedFS is mounted", lambda: client.poll() is not None or os.path.ismount(point))
        self.expect_running(client)
        yield Path(point)
        seconds("umount", point)
        client.wait(60)

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        seconds("umount", "--lazy", "/tmp")
