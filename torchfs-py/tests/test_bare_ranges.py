"""Small files come without proofs, whichever way they were stored and are listed."""

import random

import fsspec
import pytest
from urls import new_directory

import torchfs

FILES = {f"{number:04}": random.Random(number).randbytes(3000) for number in range(400)}


@pytest.mark.parametrize("way", ["put", "pipe", "copy", "index", "recode"])
def test_a_sample_costs_little_more_than_its_bytes(agent, nodes, tmp_path, way):
    fs = fsspec.filesystem("torchfs")
    path = f"{new_directory(fs)}/data"
    if way == "pipe":
        fs.pipe({f"{path}/{name}": content for name, content in FILES.items()})
    else:
        for name, content in FILES.items():
            (tmp_path / name).write_bytes(content)
        nodes.run("put", "-r", tmp_path, path)
    if way == "copy":
        nodes.run("cp", "-r", path, path := f"{path}-copy")
    elif way == "index":
        nodes.run("snapshot", "--index", path := f"{path}@v1")
    elif way == "recode":
        nodes.run("policy", "set", path, "--ec", "1+1")
        nodes.run("compact", "--recode", path)
    dataset, costs = torchfs.file_dataset(f"torchfs://{path}"), []
    # A hedged read may add to one of them.
    for first in range(4):
        before = agent.stats()["traffic"]["received_bytes"]
        assert dataset.__getitems__(range(first, 400, 4)) == list(FILES.values())[first::4]
        costs.append((agent.stats()["traffic"]["received_bytes"] - before) / 100)
    assert 3000 < min(costs) < 3300
