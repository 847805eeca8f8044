"""Which files an index takes: patterns as in the library and in WebDataset, what it leaves out, and what files say of tokens."""

import io
import json
import random
import re
import struct
import tarfile
from pathlib import Path

import fsspec
import numpy
import pytest
from braceexpand import braceexpand
from urls import new_directory, sent_requests

import torchfs
from torchfs._client.tree_walk import TreeWalk

VECTORS = json.loads((Path(__file__).parents[2] / "torchfs-core/src/namespace/pattern_vectors.json").read_text())
TOKENS = numpy.array([70_000, 1, 128_000, 2], "<i4")


def archive(name):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as tar:
        tar.addfile(tarfile.TarInfo(name))
    return content.getvalue()


def llmc(magic, version, tokens):
    return struct.pack("<3i", magic, version, len(tokens)).ljust(1024, b"\0") + tokens.tobytes()


def token_records(files):
    return torchfs.token_records(files, 4, "int32")


# An index, a further file in its directory with its size, and the reason to refuse it.
LEFT_OUT = [
    (torchfs.jsonl_records, "info.json", 10, None),
    (torchfs.jsonl_records, "web/b.json", 200, "suffixes="),
    (torchfs.line_records, "b.json.zst", 1, "compressed"),
    (torchfs.jsonl_records, ".cache/b.json", 200, None),
    (torchfs.jsonl_records, "b.csv", 2**20 + 1, "most of its bytes"),
    (torchfs.jsonl_records, "a.csv", 2**20 + 1, None),
    (torchfs.jsonl_records, "audio/b.wav", 2**20 + 1, None),
    (lambda files: torchfs.jsonl_records(files, suffixes=".jsonl"), "b.json", 200, None),
    (torchfs.tar_records, "b.tar.gz", 1, "compressed"),
    (torchfs.webdataset_records, "more/b.TGZ", 1, "compressed"),
    (torchfs.webdataset_records, "a.tgz", 1, None),
    (torchfs.tar_records, "sizes.json.gz", 1, None),
    (torchfs.tar_records, "b.zip", 2**20 + 1, "most of its bytes"),
    (token_records, "b.bin.zst", 1, "compressed"),
]


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    files = {f"patterns/{name}": b"1" for name in VECTORS["files"]}
    files |= {f"shards/{number:02}.tar": archive(f"{number}.txt") for number in range(8, 12)}
    files |= {f"many/part{number % 3}/train-{number:03}.txt": b"1\n2\n" for number in range(200)}
    for at, (_, other, size, _) in enumerate(LEFT_OUT):
        own = {"a.jsonl": b"1" * 100, "a.tar": archive("0.txt"), "a.bin": TOKENS.tobytes(), other: b"2" * size}
        files |= {f"{at}/{name}": content for name, content in own.items()}
    files |= {
        "array.json": b' [{"text": "a"}, {"text": "b"}]\n',
        "megatron.bin": TOKENS.tobytes(),
        "megatron.idx": struct.pack("<9sQBQQi3q", b"MMIDIDX", 1, 4, 1, 2, 4, 0, 0, 1),
        "fairseq.bin": TOKENS.tobytes(),
        "fairseq.idx": struct.pack("<9sQBQiq", b"MMIDIDX", 1, 9, 1, 4, 0),
        "small/b.json": b'\xef\xbb\xbf\n{"text": "a"}\r\n{"text": "b"}',
        "small/settings/a.jsonl": b"1\n" * 100,
        "small/settings/dataset_info.json": json.dumps({"splits": {"train": 1}}, indent=2).encode(),
        "small/settings/state.json": b'{"shards": 1}\n\n',
        "small/settings/wrapped.json": b'{"a": {"b": 1}\n}',
        "gpt2.bin": llmc(20240520, 1, numpy.array([50256, 1, 2, 3], "<u2")),
        "llama.bin": llmc(20240801, 7, TOKENS),
        "cut.bin": llmc(20240801, 7, TOKENS)[:-4],
    }
    root = tmp_path_factory.mktemp("sources")
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    for name, target in VECTORS["links"]:
        (root / "patterns" / name).symlink_to(target)
    return root


@pytest.fixture(scope="module")
def url(agent, nodes, local):
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/data"
    nodes.run("put", "-r", local, path)
    nodes.run("snapshot", path, "v1", "--index")
    return f"torchfs://{path}"


@pytest.fixture(params=["local", "url", "url@v1"])
def root(request):
    name, *label = request.param.partition("@")
    return "".join([str(request.getfixturevalue(name)), *label])


@pytest.mark.parametrize(("pattern", "expected"), VECTORS["matches"])
def test_a_pattern_names_the_files_that_it_names_in_the_library(root, pattern, expected):
    top = f"{root}/patterns/"
    if expected:
        assert torchfs.line_records(top + pattern).files == [top + name for name in expected.split()]
    else:
        with pytest.raises(FileNotFoundError):
            torchfs.line_records(top + pattern)


def test_random_braces_expand_as_in_webdataset():
    from torchfs._client.patterns import expand_braces

    draw = random.Random(0)

    def text(depth):
        ends = [str(draw.randrange(12)).zfill(draw.randrange(4)) for _ in range(2)]
        bounds = draw.choice([ends, draw.choices("bcdef", k=2)]) + draw.choice([[], [str(draw.randrange(4))]])
        parts = ["", "x/", "-", "{" + "..".join(bounds) + "}"]
        if depth:
            parts += 2 * ["{" + ",".join(text(depth - 1) for _ in range(draw.randint(1, 3))) + "}"]
        return "_".join(draw.sample(parts, 2))

    for pattern in (text(2) for _ in range(100)):
        assert expand_braces(pattern) == list(braceexpand(pattern)), pattern
    with pytest.raises(ValueError, match="more than 100,000"):
        expand_braces("{0..999999999999}")


def test_a_long_pattern_with_braces_is_refused_before_it_fills_memory():
    from torchfs._client.patterns import expand_braces

    with pytest.raises(ValueError, match="16 MiB"):
        expand_braces("{1..99999}" + 10_000 * "x")


def test_braces_beside_a_wildcard_list_each_directory_once(root, monkeypatch):
    names = [f"{root}/many/part{number % 3}/train-{number:03}.txt" for number in range(200)]
    scanned = []
    scan = TreeWalk.children
    monkeypatch.setattr(TreeWalk, "children", lambda *given, **options: scanned.append(1) or scan(*given, **options))
    sent = sent_requests(monkeypatch)

    for pattern in ("**/train-{000..199}.txt", "*/*{000..199}*"):
        assert torchfs.line_records(f"{root}/many/{pattern}").files == names
        if root.startswith("torchfs:"):
            found = fsspec.filesystem("torchfs").glob(f"{root}/many/{pattern}")
            assert [f"torchfs://{path}" for path in found] == names
            assert len(fsspec.filesystem("torchfs").cat(f"{root}/many/{pattern}")) == 200
    searches = [header for header in sent if header["op"] not in ("dataset_rows", "read")]
    assert len(scanned) < 20 and sum(header.get("count", 1) for header in searches) < 100


def test_each_alternative_of_a_megatron_pattern_counts(root):
    assert len(torchfs.megatron_records(root + "/{mega,mega}*.bin")) == 2
    with pytest.raises(ValueError, match="names no file"):
        torchfs.megatron_records(root + "/{mega,arr}*")


def test_shards_in_braces_keep_their_order_and_none_may_be_missing(root):
    records = torchfs.webdataset_records(root + "/shards/{11,{08..09}}.tar")
    assert records.names == ["11", "8", "9"]
    assert getattr(records, "_is_indexed", False) == ("@" in root)
    with pytest.raises(FileNotFoundError, match="12.tar"):
        torchfs.tar_records(root + "/shards/{08..12}.tar")


def test_fsspec_reads_by_braces_and_removes_nothing_by_them(url, tmp_path):
    fs = fsspec.filesystem("torchfs")
    pattern = url + "/shards/{08..09}.tar"
    with pytest.raises(FileNotFoundError):
        fs.rm(pattern + "*")
    fs.get(pattern, f"{tmp_path}/")
    for found in fs.glob(pattern), fs.cat(pattern), sorted(tmp_path.iterdir()):
        assert [Path(each).name for each in found] == ["08.tar", "09.tar"]
    with pytest.raises(FileNotFoundError, match="07.tar"):
        fs.cat(url + "/shards/{07..09}.tar")
    assert list(fs.get_mapper(url).getitems(["gpt2.bin", "key{1,2}"], on_error="omit")) == ["gpt2.bin"]
    for call in fs.glob, fs.rm:
        with pytest.raises(ValueError, match="to exclude"):
            call(url + "/shards/[^0]*")
    assert fs.glob(url + "/shards/[0^]8.tar") and not fs.glob(url + "/shards/[[^]*[^]")


def test_commands_read_at_any_depth_and_remove_at_one(agent, nodes):
    fs = fsspec.filesystem("torchfs")
    top = new_directory(fs)
    fs.pipe({f"{top}/{path}.tar": archive(path[-1]) for path in ("a", "x/b", "x/y/c")})
    nodes.run("unpack", top + "/**/{a..c}.tar", f"{top}/members")
    assert len(fs.ls(f"{top}/members")) == 3
    nodes.run("rm", f"{top}/**/*.tar", tolerated="exactly one directory")
    nodes.run("rm", top + "/{a,x/b}.tar", tolerated="braces are a part of the name")
    assert len(fs.glob(f"{top}/**/*.tar")) == 3
    nodes.run("rm", f"{top}/**/b.tar")
    assert fs.glob(f"{top}/**/*.tar") == [f"{top}/a.tar", f"{top}/x/y/c.tar"]


@pytest.mark.parametrize("at", range(len(LEFT_OUT)))
def test_files_that_look_like_a_part_of_the_data_are_refused(root, at):
    make, other, _, reason = LEFT_OUT[at]
    if reason is None:
        assert len(make(f"{root}/{at}")) == 1
        return
    with pytest.raises(ValueError, match=f"{re.escape(f'{root}/{at}/{other}')}.*{reason}") as raised:
        make(f"{root}/{at}")
    assert len(make(str(raised.value).split()[-1])) == 1


def test_a_few_json_lines_are_refused_and_settings_are_not(root):
    assert len(torchfs.jsonl_records(f"{root}/small/settings")) == 100
    with pytest.raises(ValueError, match="small/b.json.*suffixes="):
        torchfs.jsonl_records(f"{root}/small")


def test_an_array_on_one_line_is_refused(root):
    with pytest.raises(ValueError, match="array.json is one JSON array"):
        torchfs.jsonl_records(f"{root}/array.json")
    assert len(torchfs.line_records(f"{root}/array.json")) == 1


def test_a_further_array_in_a_file_is_refused(tmp_path):
    with open(tmp_path / "a.npy", "wb") as file:
        numpy.save(file, TOKENS)
        numpy.save(file, TOKENS)
    for make in torchfs.npy_records, token_records:
        with pytest.raises(ValueError, match="a further .npy header"):
            make(tmp_path)


def test_tokens_have_the_layout_that_their_files_state(root):
    def read(name, *dtype, **options):
        return [row.tolist() for row in torchfs.record_dataset(torchfs.token_records(f"{root}/{name}.bin", 4, *dtype, **options))]

    assert read("megatron") == read("megatron", "uint32") == read("llama") == read("llama", "int32") == [TOKENS.tolist()]
    assert read("gpt2") == read("gpt2", "uint16") == read("gpt2", "uint16", header_bytes=1024) == [[50256, 1, 2, 3]]
    wrong = ("megatron", "uint16"), ("megatron", ">i4"), ("fairseq", "uint16"), ("llama", "float32"), ("gpt2", "int16")
    for name, dtype in wrong:
        with pytest.raises(ValueError, match="holds .* omit dtype"):
            read(name, dtype)
    with pytest.raises(ValueError, match="1024 bytes, not 256"):
        read("gpt2", header_bytes=256)
    with pytest.raises(ValueError, match="describes 1040"):
        read("cut")
    assert read("fairseq") == read("fairseq", "uint32") == [TOKENS.tolist()]
