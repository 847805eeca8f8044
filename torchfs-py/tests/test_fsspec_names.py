"""Names that look like patterns, and the ETag of a file."""

import fsspec
import pytest
from urls import new_directory

# Each name would match its neighbour as a pattern.
TREE = {"run[1]/model[a].pt": b"right", "run[1]/modela.pt": b"neighbour", "run1/modela.pt": b"other run"}


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.mark.parametrize("method", ["get", "put", "copy"])
@pytest.mark.parametrize("source, target, recursive, expected", [
    ("run[1]/model[a].pt", "new.pt", False, {"new.pt": b"right"}),
    ("run[1]/model[a].pt", "", False, {"model[a].pt": b"right"}),
    (["run[1]/model[a].pt"], "", False, {"model[a].pt": b"right"}),
    ("run[1]", "", True, {"run[1]/model[a].pt": b"right", "run[1]/modela.pt": b"neighbour"}),
    ("run[1]", "new[2]", True, {"new[2]/model[a].pt": b"right", "new[2]/modela.pt": b"neighbour"}),
    ("run*", "", True, TREE),
    ("run[12]/*.pt", "", False, {"modela.pt": b"other run"}),
])
def test_an_existing_name_is_no_pattern(method, source, target, recursive, expected, fs, tmp_path):
    local, remote = (fsspec.filesystem("file", auto_mkdir=True), str(tmp_path)), (fs, new_directory(fs))
    (source_fs, old), (target_fs, new) = local if method == "put" else remote, local if method == "get" else remote
    source_fs.pipe({f"{old}/old/{name}": content for name, content in TREE.items()})
    target_fs.mkdir(f"{new}/new")
    sources = f"{old}/old/{source}" if isinstance(source, str) else [f"{old}/old/{each}" for each in source]
    getattr(fs, method)(sources, f"{new}/new/{target}", recursive=recursive)
    assert {name.removeprefix(f"{new}/new/"): target_fs.cat_file(name) for name in target_fs.find(f"{new}/new")} == expected


def test_the_etag_changes_with_the_content_only(fs):
    path = f"{new_directory(fs)}/a"
    fs.pipe(path, b"old")
    first = fs.info(path)["ETag"]
    fs.touch(path, truncate=False)
    with fs.open(path) as file:
        assert file.details["ETag"] == fs.ls(path)[0]["ETag"] == first
    fs.pipe(path, b"new")
    second = fs.info(path)["ETag"]
    with fs.open(path, "ab") as file:
        file.write(b"er")
    assert len({first, second, fs.info(path)["ETag"]}) == 3
