"""The test suite that fsspec offers to its implementations, on a real cluster."""

import uuid

import fsspec
import pytest
from fsspec.tests import abstract


class TorchFSFixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, agent):
        return fsspec.filesystem("torchfs")

    @pytest.fixture
    def fs_path(self, fs):
        path = f"/suite-{uuid.uuid4().hex}"
        fs.mkdir(path)
        return path


class TestCopy(abstract.AbstractCopyTests, TorchFSFixtures):
    pass


class TestGet(abstract.AbstractGetTests, TorchFSFixtures):
    pass


class TestPut(abstract.AbstractPutTests, TorchFSFixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, TorchFSFixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, TorchFSFixtures):
    pass
