"""A cluster of processes of any release, with the directory layout of `Cluster` in tests/src."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

DEADLINE_SECONDS = 120

S3_KEY_ID = "fixture"
S3_SECRET = "0" * 40


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited in vain until {what}")
        time.sleep(0.1)


class Cluster:
    """Metadata nodes, storage nodes with 2+1, and a mount. All end with the `with` block."""

    def __init__(self, program: str, directory: Path, metas: int, stores: int, meta_port: int = 7100) -> None:
        self.program, self.directory, self.metas, self.stores = program, directory, metas, stores
        self.meta_port = meta_port
        self.mountpoint, self.cache = directory / "mount", directory / "mount-cache"
        # No cluster of tests/src has such an address.
        self.host = f"127.251.{os.getpid() // 250 % 250}.{1 + os.getpid() % 250}"
        addrs = ",".join(f"{self.host}:{meta_port + number}" for number in range(metas))
        self.env = {**os.environ, "TORCHFS_META": addrs, "TORCHFS_CREDENTIALS": str(directory / "credentials")}
        self.env |= {"TORCHFS_AGENT_DIR": str(directory / "agent"), "TORCHFS_AGENT_IDLE": "1m"}
        self.mountpoint.mkdir()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)
        self.run("umount", "--lazy", self.mountpoint, check=False)

    def start(self, *meta_options: object) -> None:
        peers = ",".join(f"{number + 1}={self.host}:{self.meta_port + number}" for number in range(self.metas))
        for number in range(self.metas):
            name, addr = f"meta-{number + 1}", f"{self.host}:{self.meta_port + number}"
            options = ["--id", number + 1, "--peers", peers, "--ec", "2+1", *meta_options]
            self.spawn(name, "meta", "--listen", addr, "--data", self.directory / name, *options)
        # A storage node without a certificate joins with the credentials that a metadata node writes at its start.
        wait_until("the metadata nodes answer", lambda: any("stores" in status for status in self.json("status")))
        for number in range(self.stores):
            name = f"store-{number}"
            self.spawn(name, "store", "--listen", f"{self.host}:{7200 + number}", "--data", self.directory / name)
        wait_until("all storage nodes are up", lambda: self.stores_in("up") == self.stores)

    def start_origin(self, addr: str) -> str:
        """Starts origin.py, and returns the URL of its object."""
        command = [sys.executable, str(Path(__file__).with_name("origin.py")), addr]
        self.processes["origin"] = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self.processes["origin"].stdout is not None
        return self.processes["origin"].stdout.readline().decode().strip()

    @contextmanager
    def gateway(self, directory: str) -> Iterator[list[str]]:
        """Serves `directory` at port 9000. Yields the wrapper with which a command reaches it as `s3://`."""
        keys = self.directory / "keys"
        keys.write_text(f"{S3_KEY_ID} {S3_SECRET}\n")
        keys.chmod(0o600)
        self.spawn("s3", "s3", directory, "--keys", keys, "--listen", f"{self.host}:9000")

        def is_listening() -> bool:
            with socket.socket() as connection:
                return connection.connect_ex((self.host, 9000)) == 0

        wait_until("the gateway listens", is_listening)
        # No proxy, profile or endpoint of the user applies.
        variables = {name: self.env[name] for name in ("TORCHFS_META", "TORCHFS_CREDENTIALS")}
        variables |= {"HOME": str(self.directory), "AWS_ENDPOINT_URL": f"http://{self.host}:9000", "AWS_REGION": "us-east-1"}
        variables |= {"AWS_ACCESS_KEY_ID": S3_KEY_ID, "AWS_SECRET_ACCESS_KEY": S3_SECRET}
        yield ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
        self.kill("s3")
        keys.unlink()

    def stores_in(self, state: str) -> int:
        return sum(store["state"] == state for status in self.json("status") for store in status["stores"])

    def mount(self, *options: str) -> None:
        self.spawn("mount", "mount", self.mountpoint, "--cache-dir", self.cache, *options)
        wait_until("the mount is there", lambda: os.path.exists(self.mountpoint / ".torchfs/stats"))

    def unmount(self) -> None:
        # The command fails if writes were not stored.
        self.run("umount", self.mountpoint, check=False)
        self.processes["mount"].wait(DEADLINE_SECONDS)

    def spawn(self, name: str, *args: object, program: str = "") -> None:
        words = [program or self.program, *map(str, args)]
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(words, env=self.env, stdout=log, stderr=log)

    def kill(self, *names: str) -> None:
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.processes.pop(name).wait()

    def run(self, *args: object, check: bool = True, wrapper: Sequence[str] = (), stdin: str | None = None) -> str:
        words = [*wrapper, self.program, *map(str, args)]
        done = subprocess.run(
            words, input=stdin, env=self.env, capture_output=True, text=True, errors="replace", timeout=DEADLINE_SECONDS
        )
        if check and done.returncode != 0:
            raise SystemExit(f"{words} failed: {done.stderr}")
        return done.stdout

    def json(self, *args: object, wrapper: Sequence[str] = ()) -> list[Any]:
        """The values that a command prints with `--json`, whatever its exit code."""
        return json_values(self.run(*args, "--json", check=False, wrapper=wrapper))


def json_values(text: str) -> list[Any]:
    values = []
    while text := text.lstrip():
        value, end = json.JSONDecoder().raw_decode(text)
        values.append(value)
        text = text[end:]
    return values
