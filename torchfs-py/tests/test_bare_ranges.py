"""Small files and indexed records come without proofs, whichever way they were stored and are listed."""

import io
import random
import tarfile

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


@pytest.mark.parametrize("form", ["tar", "jsonl"])
def test_an_indexed_record_costs_little_more_than_its_bytes(agent, nodes, form):
    texts = [content.hex()[:2998] for content in FILES.values()]
    records = [f'"{text}"'.encode() for text in texts]
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as writer:
        for name, record in zip(FILES, records):
            member = tarfile.TarInfo(name)
            member.size = len(record)
            writer.addfile(member, io.BytesIO(record))
    fs = fsspec.filesystem("torchfs")
    path = new_directory(fs)
    fs.pipe(f"{path}/a.{form}", archive.getvalue() if form == "tar" else b"\n".join(records))
    nodes.run("snapshot", "--index", f"{path}@v1")

    dataset = torchfs.record_dataset(getattr(torchfs, f"{form}_records")(f"torchfs://{path}@v1"))
    costs = []
    # The first batch also fetches the index.
    for _ in range(4):
        before = agent.stats()["traffic"]["received_bytes"]
        assert dataset.__getitems__(range(0, 400, 4)) == (records if form == "tar" else texts)[::4]
        costs.append((agent.stats()["traffic"]["received_bytes"] - before) / 100)
    assert 3000 < min(costs) < 3300
