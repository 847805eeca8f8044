"""Operations of fsspec on whole trees: they leave out snapshots, and destroy nothing behind a link that nobody has named."""

import os

import fsspec
import pytest
from urls import new_directory

import torchfs


@pytest.fixture(scope="module")
def fs(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    nodes.run("quota", "set", new_directory(fs), "--files", "1", tries=60, reason="counting")
    return fs


def below(top, paths):
    return sorted(os.path.relpath(path, top) for path in paths)


def test_recursive_operations_leave_out_snapshots(fs, tmp_path):
    top, other = new_directory(fs), new_directory(fs)
    live = ["a/x/1@2", "m@il/2"]
    fs.pipe({f"{top}/{name}": b"abc" for name in live})
    torchfs.snapshot(f"torchfs://{top}/a", "v1")
    walked = [f"{directory}/{name}" for directory, _, names in fs.walk(top) for name in names]
    for found in (fs.find(top), walked, fs.cat(top, recursive=True), fs.cat(f"{top}/*", recursive=True)):
        assert below(top, found) == live
    assert fs.du(top) == 6 and below(top, fs.glob(f"{top}/*/x")) == ["a/x"] and below(top, fs.glob(f"{top}/**/*@2")) == live[:1]
    for number, source in enumerate((f"{top}/", f"{top}/*")):
        fs.copy(source, f"{other}/{number}", recursive=True)
        fs.get(source, tmp_path / str(number), recursive=True)
        assert below(f"{other}/{number}", fs.ls(f"{other}/{number}", detail=False)) == ["a", "m@il"]
        assert sorted(os.listdir(tmp_path / str(number))) == ["a", "m@il"]
    for found in (fs.ls(top, detail=False), fs.glob(f"{top}/*"), fs.find(top, maxdepth=1, withdirs=True)):
        assert f"{top}/a@v1" in found
    for found in (fs.find(f"{top}/a@v1"), fs.glob(f"{top}/a@*/*/*"), fs.cat(f"{top}/a@*", recursive=True)):
        assert below(top, found) == ["a@v1/x/1@2"]


PRECIOUS = [f"pool/{number}" for number in range(6)]


@pytest.fixture
def linked(fs, nodes, tmp_path):
    """A local tree and its copy in the cluster. `d` has links into `pool`, and `new` has files with their names."""
    local, top = tmp_path / "tree", new_directory(fs)
    for name in (*PRECIOUS, "d/own/0", "new/file", *(f"new/directory/{number}" for number in range(6))):
        (local / name).parent.mkdir(parents=True, exist_ok=True)
        (local / name).write_text(name)
    (local / "d/directory").symlink_to("../pool")
    (local / "d/file").symlink_to("../pool/0")
    nodes.run("put", "-r", local, top)
    yield local, f"{top}/tree"
    for name in PRECIOUS:
        assert (local / name).read_text() == name == fs.cat(f"{top}/tree/{name}").decode()


@pytest.mark.parametrize("pattern", ["**", "*", "*/*", "**/0"])
def test_no_wildcard_removes_or_moves_through_a_link(pattern, fs, linked):
    _, top = linked
    fs.mv(f"{top}/d/{pattern}", f"{top}/moved")
    assert below(top, fs.find(f"{top}/pool")) == PRECIOUS
    fs.mv(f"{top}/moved/{pattern}", f"{top}/d")
    fs.rm(f"{top}/d/{pattern}", recursive=True)
    assert not fs.exists(f"{top}/d/own/0")


def test_a_named_link_is_followed(fs, linked):
    _, top = linked
    for pattern in ("d/directory/m*", "*/directory/more"):
        fs.pipe(f"{top}/pool/more", b"old")
        fs.copy(f"{top}/d/own/0", f"{top}/new/more")
        fs.copy(f"{top}/new/m*", f"{top}/d/directory/")
        assert fs.cat(f"{top}/pool/more") == b"d/own/0"
        fs.rm(f"{top}/{pattern}")
        assert not fs.exists(f"{top}/pool/more")


def test_a_copy_replaces_nothing_through_a_link_in_its_target(fs, linked):
    local, top = linked
    for pattern in ("", "*", "f*"):
        for transfer, source, target in ((fs.put, local, top), (fs.copy, top, top), (fs.get, top, local)):
            with pytest.raises(FileExistsError, match="through the symbolic link"):
                transfer(f"{source}/new/{pattern}", f"{target}/d", recursive=True)
    with pytest.raises(FileExistsError, match="through the symbolic link"):
        fs.mv(f"{top}/new/*/*", f"{top}/d")
    fs.rm(f"{top}/d/file")
    with pytest.raises(FileExistsError, match="d/directory"):
        fs.put(f"{local}/new/", f"{top}/d", recursive=True)
    assert not fs.exists(f"{top}/d/file")
