"""`tar_records`, `torchfs unpack` and GNU tar find the same files in generated archives. The first two refuse the same ones."""

import json
import os
import random
import subprocess
import tarfile
from collections import Counter

import pytest
from cluster import BINARY

import torchfs

# TORCHFS_TAR_SEED=2 tries other archives.
SEED = int(os.environ.get("TORCHFS_TAR_SEED", "1"))
ARCHIVES = 120
NAMES = ["a.jpg", "./a.jpg", "/b.cls", "d//c.txt", "d/c.txt", "größe", "\udcff.bin", "a b", "n" * 100, f"{'p' * 90}/{'q' * 90}"]
LONG_NAMES = ["l" * 200, f"{'m' * 200}/{'n' * 200}.png"]
OF_MACOS = ["._a.jpg", "d/._c.txt", "d/.DS_Store", "__MACOSX/d/x.jpg"]
END = bytes(1024)


def entry(name, form, kind=tarfile.REGTYPE, content=b"", *, size=None, link="", pax=None):
    member = tarfile.TarInfo(name)
    member.type, member.size, member.linkname = kind, len(content) if size is None else size, link
    member.mode, member.pax_headers = 0o755, pax or {}
    return member.tobuf(form, "utf-8", "surrogateescape") + content + bytes(-len(content) % 512)


def patched(header, at, field, *, signed=False):
    """A header with another field, and its checksum."""
    block = bytearray(header[:512])
    block[at : at + len(field)], block[148:156] = field, b" " * 8
    block[148:156] = b"%06o\0 " % sum(byte - 256 * (signed and byte > 127) for byte in block)
    return bytes(block) + header[512:]


def entries(choose, files):
    """The members of one archive. `files` collects the names that a hard link may have as its target."""
    form = choose.choice([tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
    if form == tarfile.PAX_FORMAT and choose.random() < 0.3:
        yield tarfile.TarInfo.create_pax_global_header({"comment": "shared"})
    for _ in range(choose.randrange(8)):
        name = choose.choice(NAMES + (LONG_NAMES if form != tarfile.USTAR_FORMAT else []))
        content = choose.choice([choose.randbytes(choose.choice([0, 1, 511, 512, 513, 3000])), END, entry("inner", form) + END])
        targets = [each for each in files if len(each) <= 100 or form != tarfile.USTAR_FORMAT]
        kind = choose.choice(["file"] * 5 + ["macos", "link", "symlink", "directory", "old directory", "odd"])
        if kind == "file":
            files.append(name)
            yield entry(name, form, choose.choice([tarfile.REGTYPE, tarfile.AREGTYPE, tarfile.CONTTYPE]), content)
        elif kind == "macos":
            yield entry(choose.choice(OF_MACOS), form, content=content)
        elif kind == "link" and targets:
            yield entry(f"link-{len(files)}", form, tarfile.LNKTYPE, link=choose.choice(targets))
        elif kind == "symlink":
            yield entry(name, form, tarfile.SYMTYPE, link="elsewhere")
        elif kind == "directory":
            yield entry("e", form, tarfile.DIRTYPE, size=choose.choice([0, 4096]))
        elif kind == "old directory":
            yield entry("old/", form, choose.choice([tarfile.REGTYPE, tarfile.AREGTYPE]), size=choose.choice([0, 1, 1024]))
        elif kind == "odd":
            plain = entry("ödd", tarfile.GNU_FORMAT, content=content)
            yield choose.choice([
                patched(plain, 124, b"\x80" + len(content).to_bytes(11, "big")),
                patched(plain, 124, b"%10o \0" % len(content)),
                patched(plain, 257, bytes(8)),
                patched(plain, 345, b"14000000000\0"),
                patched(plain, 0, b"", signed=True),
                entry("pax", tarfile.PAX_FORMAT, content=content, size=0, pax={"size": str(len(content))}),
            ])


def generated(choose):
    """An archive, and how it was damaged."""
    files, pieces = [], []
    for _ in range(choose.choice([1, 1, 2, 3])):
        pieces += [*entries(choose, files), END + bytes(512 * choose.choice([0, 0, 1, 18]))]
    whole, place = b"".join(pieces), len(b"".join(pieces[: choose.randrange(len(pieces))]))
    damage = choose.choice([None] * 6 + ["padded", "one block", "cut", "cut between", "bit", "zeroed", "trailer"])
    return damage, {
        None: whole,
        "padded": whole + bytes(choose.randrange(700)),
        "one block": b"".join(pieces[:-1]) + bytes(512),
        "cut": whole[: choose.randrange(len(whole))],
        "cut between": whole[:place],
        "bit": whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :],
        "zeroed": whole[:place] + bytes(512) + whole[place + 512 :],
        "trailer": whole + b"signature" * choose.choice([1, 100]),
    }[damage]


def indexed(archive):
    try:
        index = torchfs.tar_records(archive, keep_last=True)
    except ValueError as error:
        if "has no records" in str(error):
            return {}
        assert str(archive) in str(error)
        return None
    found = dict(zip((os.path.normpath(name).lstrip("/") for name in index.names), torchfs.record_dataset(index)))
    assert len(found) == len(index)
    return found


def extracted(archive, directory):
    directory.mkdir()
    excluded = [f"--exclude={pattern}" for pattern in ("._*", ".DS_Store", "__MACOSX")]
    subprocess.run(["tar", "-x", "--ignore-zeros", *excluded, "-f", archive, "-C", directory], check=True, capture_output=True)
    files = (path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def unpacked(nodes, archives, target):
    """The files of each archive, or None if it has failed. One command takes all, and names the failed ones."""
    command = [BINARY, "unpack", "--local", "--separate", "--json", *archives, target]
    done = subprocess.run(command, env=nodes.environment, capture_output=True, text=True, timeout=300, check=False)
    failed = str(json.loads(done.stdout)["failed"])
    found = {archive.stem: {} for archive in archives}
    paths = torchfs.listing(f"torchfs://{target}")
    for path, content in zip(paths, torchfs.read_many(f"torchfs://{target}/{path}" for path in paths)):
        stem, name = path.split("/", 1)
        found[stem][name] = content
    return [None if archive.stem in failed else found[archive.stem] for archive in archives]


def test_generated_archives_have_one_reading(nodes, agent, tmp_path):
    choose, archives, damages = random.Random(SEED), [], []
    for number in range(ARCHIVES):
        damage, content = generated(choose)
        archives.append(tmp_path / f"case-{number:04}.tar")
        archives[-1].write_bytes(content)
        damages.append(damage)
    refused, differing = Counter(), []
    for archive, damage, by_unpack in zip(archives, damages, unpacked(nodes, archives, "/readings")):
        by_index = indexed(archive)
        refused[by_index is None] += 1
        if by_index != by_unpack:
            differing.append((archive.name, damage, by_index and list(by_index), by_unpack and list(by_unpack)))
        if damage in (None, "padded", "one block"):
            assert by_index == extracted(archive, archive.with_suffix("")), archive
    assert not differing
    assert min(refused[True], refused[False]) > ARCHIVES // 10


@pytest.mark.parametrize("options", ["--format=gnu", "--format=posix", "--format=posix --sparse-version=0.0"])
def test_a_sparse_member_is_refused_only_as_a_record(options, tmp_path):
    with open(tmp_path / "holes.bin", "wb") as file:
        for part in range(40):
            file.seek(part << 16)
            file.write(b"data")
    (tmp_path / "after.txt").write_text("after")
    subprocess.run(["tar", "-cSf", "a.tar", *options.split(), "holes.bin", "after.txt"], cwd=tmp_path, check=True)
    with pytest.raises(ValueError, match="holes.bin in .* is sparse"):
        torchfs.tar_records(tmp_path / "a.tar")
    assert list(torchfs.record_dataset(torchfs.tar_records(tmp_path / "a.tar", suffixes=".txt"))) == [b"after"]


def test_an_empty_pax_value_ends_an_earlier_one(tmp_path):
    form, path, shared = tarfile.PAX_FORMAT, tmp_path / "a.tar", tarfile.TarInfo.create_pax_global_header
    members = [shared({"path": "shared"}), entry("a", form, content=b"a"), entry("b", form, content=b"b", pax={"path": ""})]
    members += [shared({"path": "", "size": ""}), entry("c", form, content=b"c")]
    path.write_bytes(b"".join(members) + END)
    assert indexed(path) == {"shared": b"a", "b": b"b", "c": b"c"}


def test_equal_names_and_links_without_a_target_are_reported(tmp_path):
    form, path = tarfile.GNU_FORMAT, tmp_path / "a.tar"
    path.write_bytes(b"".join(entry("0.cls", form, content=label) + entry("1.cls", form) + END for label in (b"1", b"2")))
    with pytest.raises(ValueError, match="replace 2 with the same names, first '0.cls'.*keep_last=True"):
        torchfs.tar_records(path)
    assert list(torchfs.record_dataset(torchfs.tar_records(path, keep_last=True))) == [b"2", b""]
    assert [sample["cls"] for sample in torchfs.record_dataset(torchfs.webdataset_records(path))] == [b"1", b"", b"2", b""]
    path.write_bytes(entry("link", form, tarfile.LNKTYPE, link="absent") + END)
    with pytest.raises(ValueError, match="hard link to absent"):
        torchfs.tar_records(path)
