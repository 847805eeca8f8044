"""What fsspec's own suite leaves out: ranges, versions, batches, errors, links, moves, fork and pickle."""

import configparser
import errno
import io
import multiprocessing
import os
import pickle
import random
import re
import zipfile
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import fsspec
import pytest
from agents import kill
from fsspec.callbacks import Callback
from urls import TESTS, counted, new_directory, run_python

LARGE = random.Random(1).randbytes(5 << 20)


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def top(fs):
    return new_directory(fs)


def tree(fs, top):
    return {name.removeprefix(f"{top}/"): content for name, content in fs.cat(top, recursive=True).items()}


def test_the_tests_have_the_entry_point_of_the_package():
    declared = configparser.ConfigParser()
    declared.read(TESTS / "metadata" / "torchfs_sources-0.dist-info" / "entry_points.txt")
    project = (TESTS.parent / "pyproject.toml").read_text()
    assert f'[project.entry-points."fsspec.specs"]\ntorchfs = "{declared["fsspec.specs"]["torchfs"]}"\n' in project


def test_a_url_needs_no_import_of_the_package(fs, top):
    fs.pipe(f"{top}/a", b"found")
    code = "import fsspec, sys; print(fsspec.open(sys.argv[1], 'r').open().read(), 'torch' in sys.modules)"
    done = run_python(code, f"torchfs://{top}/a")
    assert (done.stdout, done.stderr) == ("found False\n", "")


def test_all_forms_of_a_url_name_one_file(fs, top):
    name = f"{top}/größe 100%#?.txt"
    fs.pipe(name, b"x")
    for form in (f"torchfs://{name}", f"torchfs:/{name}", Path(f"torchfs://{name}"), name[1:], f"{top}/b/..//{name[len(top) :]}"):
        assert fs.info(form)["name"] == name and fs.cat(form) == b"x"
    assert fsspec.core.url_to_fs(fs.unstrip_protocol(name)) == (fs, name)


def test_ranges_are_slices_of_the_content(fs, top):
    content = bytes(range(10))
    fs.pipe(f"{top}/a", content)
    bounds = [None, -20, -10, -3, 0, 4, 10, 20, 1 << 70]
    starts, ends = zip(*product(bounds, bounds))
    expected = [content[start:end] for start, end in zip(starts, ends)]
    assert fs.cat_ranges([f"{top}/a"] * len(starts), starts, ends) == expected
    assert [fs.cat_file(f"{top}/a", start, end) for start, end in zip(starts, ends)] == expected
    assert (fs.head(f"{top}/a", 3), fs.tail(f"{top}/a", 3)) == (content[:3], content[-3:])


@pytest.mark.parametrize("options", [{}, {"block_size": 1000}, {"cache_type": "none"}, {"cache_type": "blockcache"}])
def test_an_open_file_reads_like_a_local_one(options, fs, top):
    fs.pipe(f"{top}/a", LARGE[:600_000])
    local, choose = io.BytesIO(LARGE[:600_000]), random.Random(2)
    with fs.open(f"{top}/a", **options) as remote:
        for _ in range(150):
            size = choose.choice([-1, 0, 1, 100, 5000, 200_000])
            method, *arguments = choose.choice([("read", size), ("readline", size), ("seek", choose.randrange(610_000))])
            assert getattr(remote, method)(*arguments) == getattr(local, method)(*arguments)
            assert remote.tell() == local.tell()
        assert remote.seek(-5000, 2) == local.seek(-5000, 2) and remote.readlines() == local.readlines()
    with pytest.raises(ValueError, match="closed"):
        remote.read()


def test_an_open_file_keeps_its_version(fs, top):
    fs.pipe(f"{top}/a", LARGE)
    with fs.open(f"{top}/a") as file:
        start = file.read(10)
        fs.pipe(f"{top}/a", LARGE[::-1])
        assert start + file.read() == LARGE


def test_after_the_agent_was_killed_an_open_file_continues_or_says_that_it_is_stale(agent, fs, top):
    fs.pipe({f"{top}/same": LARGE, f"{top}/replaced": LARGE})
    with fs.open(f"{top}/same") as same, fs.open(f"{top}/replaced") as replaced:
        start = same.read(10)
        kill(agent)
        fs.pipe(f"{top}/replaced", LARGE[::-1])
        assert start + same.read() == LARGE
        with pytest.raises(OSError) as raised:
            replaced.read()
        assert raised.value.errno == errno.ESTALE


def test_text_append_and_compression(fs, top):
    for line in ("größe\n", "zwei\n"):
        with fsspec.open(f"torchfs://{top}/new/log.txt", "a") as file:
            file.write(line)
        with fs.open(f"{top}/log.gz", "at", compression="infer", encoding="utf-8") as file:
            file.write(line)
    assert fs.read_text(f"{top}/new/log.txt", encoding="utf-8") == "größe\nzwei\n"
    with fsspec.open(f"torchfs://{top}/log.gz", "rt", compression="gzip") as file:
        assert list(file) == ["größe\n", "zwei\n"]
    with fs.open(f"{top}/new/log.txt", "ab") as file:
        assert file.tell() == 13


def test_writes_of_any_size_arrive_in_order(fs, top):
    with fs.open(f"{top}/a", "wb") as file:
        for start, end in [(0, 5), (5, 2 << 20), (2 << 20, (3 << 20) - 1), ((3 << 20) - 1, (3 << 20) + 9), ((3 << 20) + 9, None)]:
            assert file.write(memoryview(LARGE)[start:end]) == len(LARGE[start:end])
        file.flush()
        assert file.tell() == len(LARGE) and fs.ls(top) == []
    assert fs.cat(f"{top}/a") == LARGE


def test_of_two_exclusive_writers_the_later_close_fails(fs, top):
    with pytest.raises(FileExistsError), fs.open(f"{top}/a", "xb") as late:
        late.write(b"late")
        with fs.open(f"{top}/a", "x") as early:
            early.write("early")
    assert fs.cat(f"{top}/a") == b"early"


def test_errors_are_those_of_local_files(fs, top):
    file, directory, missing = f"{top}/d/f", f"{top}/d", f"{top}/missing"
    fs.pipe(file, b"x")
    for expected, calls in {
        FileNotFoundError: [(each, missing) for each in (fs.open, fs.cat, fs.ls, fs.info, fs.rm, fs.rmdir, fs.modified)]
        + [(fs.mv, missing, file), (fs.copy, missing, file), (fs.mkdir, f"{missing}/a", False), (fs.rm, f"{top}/*.x")],
        IsADirectoryError: [(fs.open, directory), (fs.open, directory, "wb"), (fs.cat, directory), (fs.rm, directory)]
        + [(fs.pipe, directory, b"")],
        NotADirectoryError: [(fs.open, f"{file}/a", "wb"), (fs.pipe, f"{file}/a", b""), (fs.rmdir, file), (fs.ls, f"{file}/a")],
        FileExistsError: [(fs.mkdir, directory), (fs.makedirs, directory), (fs.makedirs, file, True), (fs.open, file, "x")],
        PermissionError: [(fs.rm, "", True)],
        io.UnsupportedOperation: [(fs.open, file, "r+b")],
    }.items():
        for call, *arguments in calls:
            with pytest.raises(expected, match=re.escape("torchfs:///")):
                call(*arguments)
    assert tree(fs, top) == {"d/f": b"x"}
    results = fs.cat([file, missing], on_error="return")
    assert results[file] == b"x" and isinstance(results[missing], FileNotFoundError)
    assert fs.cat([file, missing], on_error="omit") == {file: b"x"}


def test_a_failure_is_not_taken_for_a_missing_file(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHFS_BIN", str(tmp_path / "missing"))
    monkeypatch.setenv("TORCHFS_AGENT_DIR", str(tmp_path))
    fs = fsspec.filesystem("torchfs")
    for call in (fs.exists, fs.isdir, fs.isfile, fs.find, fs.glob):
        with pytest.raises(OSError, match="TORCHFS_BIN"):
            call("/a")


def test_listings_and_attributes(fs, top):
    fs.pipe({f"{top}/{name}": b"12" for name in ("a.txt", ".hidden", "d/b.txt", "d/e/c.bin")})
    assert fs.ls(top, detail=False) == [f"{top}/.hidden", f"{top}/a.txt", f"{top}/d"]
    assert fs.ls(f"{top}/a.txt") == [fs.info(f"{top}/a.txt")] == fs.ls(top)[1:2]
    assert fs.glob(f"torchfs://{top}/**/*.txt") == [f"{top}/a.txt", f"{top}/d/b.txt"]
    assert fs.find(f"{top}/d", maxdepth=1, withdirs=True) == [f"{top}/d", f"{top}/d/b.txt", f"{top}/d/e"]
    assert [files for _, _, files in fs.walk(f"{top}/d")] == [["b.txt"], ["c.bin"]]
    assert fs.du(top) == 8 and fs.find(f"{top}/missing") == [] and top in fs.ls("torchfs://", detail=False)
    assert abs(fs.modified(f"{top}/a.txt") - datetime.now(UTC)) < timedelta(minutes=10)
    key = fs.ukey(f"{top}/a.txt")
    fs.pipe(f"{top}/a.txt", b"34")
    assert fs.ukey(f"{top}/a.txt") != key
    fs.touch(f"{top}/a.txt", truncate=False)
    fs.touch(f"{top}/new", truncate=False)
    assert (fs.cat(f"{top}/a.txt"), fs.cat(f"{top}/new")) == (b"34", b"")


def test_links_are_followed_for_reading_but_not_for_removing(nodes, fs, top, tmp_path):
    links = tmp_path / "links"
    links.mkdir()
    for name, target in {"file": "../data/a", "directory": "../data", "nowhere": "missing", "up": ".."}.items():
        (links / name).symlink_to(target)
    fs.pipe(f"{top}/data/a", b"abc")
    nodes.run("put", "-r", links, top)
    found = {name.removeprefix(f"{top}/links/"): each["type"] for name, each in fs.find(f"{top}/links", detail=True).items()}
    assert found == {"file": "file", "directory/a": "file", "nowhere": "link", "up": "link"}
    assert fs.size(f"{top}/links/file") == 3 and fs.lexists(f"{top}/links/nowhere") and not fs.exists(f"{top}/links/nowhere")
    fs.rm(f"{top}/links/directory", recursive=True)
    fs.rm(f"{top}/links", recursive=True)
    assert tree(fs, top) == {"data/a": b"abc"}


@pytest.mark.parametrize("source, target, expected", [
    ("d/a", "new/x", "d/s/b e/s/c new/x"),
    ("d/a", "e", "e/a d/s/b e/s/c"),
    ("d/a", "new/", "new/a d/s/b e/s/c"),
    ("d", "new", "new/a new/s/b e/s/c"),
    ("d", "e", "e/d/a e/d/s/b e/s/c"),
    ("d", "d", "d/a d/s/b e/s/c"),
    ("d/", "e", "e/a e/s/b e/s/c"),
    ("d/**", "new", "new/a new/s/b e/s/c"),
    ("*/s/?", "new", "d/a new/d/s/b new/e/s/c"),
])
def test_moves_rename(source, target, expected, agent, fs, top):
    fs.pipe({f"{top}/{name}": name.encode() for name in ("d/a", "d/s/b", "e/s/c")})
    with counted(agent) as counts:
        fs.mv(f"{top}/{source}", f"{top}/{target}", recursive=True)
    assert set(tree(fs, top)) == set(expected.split()) and counts["bytes_written"] == 0


def test_remove_takes_patterns_depths_and_names_with_brackets(fs, top):
    fs.pipe({f"{top}/{name}": b"" for name in ("m[1].pt", "m1.pt", "a.tmp", "d/a", "d/e/b", "f/g/c")})
    fs.rm([f"{top}/m[1].pt", f"{top}/*.tmp"])
    fs.rm(f"{top}/d", recursive=True, maxdepth=1)
    fs.rm(f"{top}/f/**", recursive=True)
    assert set(tree(fs, top)) == {"m1.pt", "d/e/b"}


def test_many_files_take_few_requests(agent, fs, top, tmp_path):
    files = {f"{number % 3}/{number}": bytes([number % 256]) * number for number in range(300)}
    with counted(agent) as counts:
        fs.pipe({f"{top}/piped/{name}": content for name, content in files.items()})
        assert tree(fs, f"{top}/piped") == files
        assert fs.cat_ranges([f"{top}/piped/{name}" for name in files], 1, 9) == [content[1:9] for content in files.values()]
        fs.get(f"{top}/piped", tmp_path / "tree", recursive=True)
        fs.put(tmp_path / "tree", f"{top}/put", recursive=True)
        fs.copy(f"{top}/put/0/*", f"{top}/copied/")
    assert counts["requests"] < 50
    assert tree(fs, f"{top}/put") == files and len(tree(fs, f"{top}/copied")) == 100


def test_transfers_mix_large_files_small_files_and_empty_directories(fs, top, tmp_path):
    files = {"large": LARGE, "medium": LARGE[:300_000], "small": b"s"}
    (tmp_path / "tree" / "empty").mkdir(parents=True)
    for name, content in files.items():
        (tmp_path / "tree" / name).write_bytes(content)
    progress = Callback()
    fs.put(str(tmp_path / "tree"), top, recursive=True, callback=progress)
    assert progress.value == progress.size == 5
    fs.copy(f"{top}/tree", f"{top}/copy", recursive=True)
    assert tree(fs, f"{top}/copy") == files and fs.isdir(f"{top}/copy/empty")
    fs.get([f"{top}/copy/{name}" for name in files], str(tmp_path / "back"))
    assert {path.name: path.read_bytes() for path in (tmp_path / "back").iterdir()} == files
    for name in ("large", "small"):
        with pytest.raises(FileExistsError):
            fs.put(str(tmp_path / "tree" / name), f"{top}/tree/medium", mode="create")


def read_and_write(fs, file, path):
    fs.pipe(path, file.read(300_000))


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_file_systems_and_open_files_work_in_other_processes(method, fs, top):
    fs.pipe(f"{top}/a", LARGE)
    with fs.open(f"{top}/a") as file, fs.transaction:
        file.seek(7)
        child = multiprocessing.get_context(method).Process(target=read_and_write, args=(fs, file, f"{top}/b"))
        child.start()
        assert file.read() == LARGE[7:]
        child.join(600)
    assert child.exitcode == 0 and fs.cat(f"{top}/b") == LARGE[7:300_007]


def test_an_instance_keeps_its_cluster_and_serves_threads(agent, top, monkeypatch):
    named = fsspec.filesystem("torchfs", meta=[os.environ["TORCHFS_META"]] * 2)
    monkeypatch.delenv("TORCHFS_META")
    fs = pickle.loads(pickle.dumps(named))

    def round_trip(number):
        fs.write_text(f"{top}/{number}", str(number))
        return int(fs.read_text(f"{top}/{number}"))

    with ThreadPoolExecutor(8) as pool:
        assert fs.meta == named.meta and list(pool.map(round_trip, range(32))) == list(range(32))


# The block cache of fsspec never closes its local file.
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_chained_urls_and_mappers(fs, top, tmp_path):
    with fs.open(f"{top}/a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("inner.txt", b"zipped")
    with fsspec.open(f"zip://inner.txt::torchfs://{top}/a.zip") as file:
        assert file.read() == b"zipped"
    mapper = fsspec.get_mapper(f"torchfs://{top}/map")
    mapper.setitems({"a": b"1", "b/c": b"2"})
    del mapper["a"]
    assert dict(mapper) == {"b/c": b"2"} and "a" not in mapper
    for cache in ("simplecache", "filecache", "blockcache"):
        with fsspec.open(f"{cache}::torchfs://{top}/map/b/c", **{cache: {"cache_storage": str(tmp_path / cache)}}) as file:
            assert file.read() == b"2"
