"""Clusters that export to a bucket, and the programs of the servers for that."""

import copy
import json
import subprocess
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest
from agents import private_agent
from cluster import BINARY, Cluster
from gateway import SECRET

NUMBERS = count()


class Site(Cluster):
    def __init__(self, folder, s3):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TORCHFS_CREDENTIALS", str(folder / "credentials"))
            super().__init__(folder)
        self.meta = self.environment["TORCHFS_META"]
        self.environment = {name: value for name, value in self.environment.items() if not name.startswith("AWS_")}
        self.environment.update(AWS_ENDPOINT_URL=f"http://{s3.host}", AWS_REGION="us-east-1")
        self.environment.update(AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY=SECRET)

    def start(self, *arguments):
        command = [BINARY, *map(str, arguments)]
        return subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def exits_with(self, code, *arguments):
        process = self.start(*arguments)
        _, errors = process.communicate(timeout=120)
        assert process.returncode == code, errors
        return errors

    def sync(self, *arguments):
        return json.loads(self.run("sync", "--json", *arguments))

    def publish(self, local, snapshot, *options):
        self.sync("-p", "--checksum", "--delete", local, "/" + snapshot.partition("@")[0])
        self.run("snapshot", snapshot, *options)

    def digest(self, snapshot):
        return self.run("snapshot", "digest", "--verify", snapshot).strip()

    def assert_equals(self, path, local):
        copied = self.folder / f"copy-{next(NUMBERS)}"
        self.sync("-p", f"torchfs://{path}", copied)
        for one, other in [(local, copied), (copied, local)]:
            assert subprocess.check_output(["rsync", "-naHXci", "--modify-window=-1", f"{one}/", f"{other}/"]) == b""

    def token(self, *options):
        return self.run("token", "create", "client", *options, tries=60, reason="counting").strip()

    def machine(self, *tokens):
        """A user of this site who has only these tokens."""
        machine = copy.copy(self)
        machine.environment = {**self.environment, "TORCHFS_CREDENTIALS": str(self.folder / f"machine-{next(NUMBERS)}")}
        for token in tokens:
            machine.run("connect", token)
        return machine

    @contextmanager
    def agent(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TORCHFS_CREDENTIALS", self.environment["TORCHFS_CREDENTIALS"])
            with private_agent(self):
                yield


@contextmanager
def running_site(tmp_path_factory, s3):
    site = Site(tmp_path_factory.mktemp("site"), s3)
    try:
        site.run("put", __file__, "/ready", tries=60)
        yield site
    finally:
        site.stop()


def server_program(name):
    install = Path(__file__).parents[2] / "tests/servers/install"
    programs = subprocess.run([install], stdout=subprocess.PIPE, text=True, check=False)
    if programs.returncode:
        pytest.skip(f"no {name}: tests/servers/install failed")
    return Path(programs.stdout.strip(), name)
