"""The agent opens records once for its machine, and Python reads and announces them by their indices."""

import errno
import io
import json
import pickle
import random
import tarfile
from pathlib import Path

import fsspec
import pytest
from agents import kill, private_agent
from programs import run_ranks
from torch.utils.data import ConcatDataset, DataLoader, Subset
from urls import new_directory, orders_named, sent_requests

import torchfs
from torchfs._client.indexes import FrozenDirectory
from torchfs._datasets import line_records, tar_index
from torchfs._datasets.agent_dataset import AgentDataset

# The library runs the same table.
ODD = json.loads((Path(__file__).parents[2] / "torchfs-core/src/data/directory_vectors.json").read_text())
KINDS = {"lines": torchfs.jsonl_records, "members": torchfs.tar_records, "samples": torchfs.webdataset_records}


def archive(members):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as tar:
        for name, data in members:
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return content.getvalue()


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    draw = random.Random(0)
    files = {f"odd/{at}/{name}": content for at, case in enumerate(ODD) for name, content in case["files"].items()}
    for part in "ab":
        members = [(f"\udcff{key}.{field}", draw.randbytes(draw.randint(1, 9000))) for key in range(9) for field in ("X", "y")]
        # Two joined archives, with a sample across the joint.
        files[f"records/{part}.tar"] = archive(members[:5]) + archive(members[5:])
        files[f"records/{part}.jsonl"] = "\n".join(f'"{draw.randbytes(3000).hex()}"' for _ in range(20))
        files |= {f"{part}/[{number}]": draw.randbytes(100 + number) for number in range(12)}
    files["large.tar"] = archive((f"{size}.{field}", draw.randbytes(size)) for size in (1_500_000, 2_200_000) for field in "xy")

    root = tmp_path_factory.mktemp("opened")
    for name, content in files.items():
        (path := root / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, dict):
            path.symlink_to(content["link"])
        elif isinstance(content, list):
            path.write_bytes(archive((each, each.encode()) for each in content))
        else:
            path.write_bytes(content.encode() if isinstance(content, str) else content)
    return root


@pytest.fixture(scope="module")
def url(agent, nodes, local):
    path = f"{new_directory(fsspec.filesystem('torchfs'))}/data"
    nodes.run("put", "-r", local, path)
    nodes.run("snapshot", path, "plain", tries=60, reason="counting")
    nodes.run("snapshot", path, "indexed", "--index")
    return f"torchfs://{path}"


@pytest.fixture(params=["", "@indexed"])
def root(request, url):
    return url + request.param


def samples(records):
    return torchfs.record_dataset(records).__getitems__(range(len(records)))


def text_of(sample):
    if isinstance(sample, dict):
        sample = b"+".join(value for key, value in sample.items() if key != "__key__")
    return sample.decode() if isinstance(sample, bytes) else str(sample)


@pytest.mark.parametrize("at", range(len(ODD)))
def test_odd_directories_have_the_same_samples_everywhere(at, local, url):
    case = ODD[at]

    def read(path):
        options = {name: case[key] for key, name in (("suffix", "suffixes"), ("keep_last", "keep_last")) if key in case}
        if case["of"] == "files":
            return " ".join(map(text_of, torchfs.file_dataset(path, **options)))
        make = KINDS.get(case["of"], lambda path: torchfs.token_records(path, 2, "uint16"))
        return " ".join(map(text_of, samples(make(path, **options))))

    # The second time, the agent has its scan.
    for top in local, url, url, f"{url}@plain", f"{url}@indexed":
        path = f"{top}/odd/{at}/{case.get('path', '')}"
        if "error" in case:
            with pytest.raises((FileNotFoundError, ValueError), match=case["error"]) as raised:
                read(path)
            assert "list" not in case or str(raised.value).endswith("with a list")
            if "pattern" not in case:
                continue
            path = f"{path.rstrip('/')}/{case['pattern']}"
            assert str(raised.value).endswith(f"such as {path}")
        assert read(path) == case["samples"], top


@pytest.mark.parametrize("make", KINDS.values())
def test_a_batch_takes_one_request_and_python_parses_no_file(make, local, root, monkeypatch):
    expected = samples(make(local / "records"))
    monkeypatch.setattr(tar_index, "tar_members", None)
    monkeypatch.setattr(line_records, "scan_lines", None)
    records = make(f"{root}/records")
    sent = sent_requests(monkeypatch)
    assert samples(records) == expected and [each["op"] for each in sent] == ["read"]


def test_files_on_an_index_come_with_their_names(url, monkeypatch):
    monkeypatch.setattr(FrozenDirectory, "select_large", FrozenDirectory.select)
    dataset = torchfs.file_dataset(f"{url}@indexed/a", lambda _, path: path[-3:])
    sent = sent_requests(monkeypatch)
    assert dataset.__getitems__([11, 0]) == ["[9]", "[0]"] and len(sent) == 1


def test_samples_of_several_parts_have_their_fields(local, url):
    assert samples(torchfs.webdataset_records(f"{url}/large.tar")) == samples(torchfs.webdataset_records(local / "large.tar"))


def test_ranks_share_one_scan_which_outlasts_the_agent(local, url, nodes):
    def opened():
        return [make(f"{url}/records") for make in (torchfs.jsonl_records, torchfs.tar_records)]

    size = sum(path.stat().st_size for path in (local / "records").iterdir())
    with private_agent(nodes) as agent:
        saved = run_ranks(lambda: pickle.dumps(opened()), 3)[0]
        traffic = agent.stats()["traffic"]
        assert 0 < traffic["used_bytes"] <= size and traffic["received_bytes"] < 2 * size
        kill(agent)
        assert all(torchfs.record_dataset(records)[3] for records in pickle.loads(saved))
        assert agent.stats()["traffic"]["received_bytes"] < size / 8


def test_scans_beyond_their_share_of_memory_leave_unless_a_program_has_them(nodes, monkeypatch):
    def is_kept(dataset_id):
        try:
            agent.request_payload({"op": "dataset_rows", "dataset": dataset_id, "count": 1, "names": False}, [bytes(4)], "/")
        except OSError as error:
            assert error.errno == errno.EBADF
            return False
        return True

    def opened(name, content=b"1\n" * 1_000_000):
        fs.pipe(f"{top}/{name}", content)
        return AgentDataset.open(agent, [f"{top}/{name}"], {"of": "lines"})

    monkeypatch.setenv("TORCHFS_MEMORY", "256M")
    with private_agent(nodes) as agent:
        fs = fsspec.filesystem("torchfs", skip_instance_cache=True)
        top = f"torchfs://{new_directory(fs)}"
        small = opened("small", b"1\n").id
        outdated = opened("changed", b"1\n")
        opened("changed", b"2\n")
        assert is_kept(small) and not is_kept(outdated.id)

        held = opened("held")
        dropped = [opened(f"dropped{number}").id for number in range(4)]
        assert is_kept(held.id)
        assert not any(map(is_kept, [small, *dropped[:2]]))


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_new_agent_reopens_no_other_snapshot(is_changed, agent, url):
    fs = fsspec.filesystem("torchfs")
    top = f"torchfs://{new_directory(fs)}"
    fs.pipe(f"{top}/a.tar", archive([("0", b"old")]))
    made = torchfs.snapshot(top, "v1", index=True)
    records = torchfs.tar_records(made.url)
    made.remove()
    if is_changed:
        fs.pipe(f"{top}/a.tar", archive([("0", b"new")]))
    torchfs.snapshot(top, "v1", index=not is_changed)
    kill(agent)
    with pytest.raises(OSError) as raised:
        samples(records)
    assert raised.value.errno == errno.ESTALE


def test_more_lines_than_the_agent_numbers_are_divided(local, root, monkeypatch):
    def limited(*arguments, plain=AgentDataset.open):
        if (dataset := plain(*arguments)).ends[-1] > 20:
            raise OSError(errno.E2BIG, "too many")
        return dataset

    monkeypatch.setattr(AgentDataset, "open", limited)
    found, expected = (torchfs.jsonl_records([f"{top}/records", f"{top}/records/a.jsonl"]) for top in (root, local))
    assert samples(found) == samples(expected) and found._ranges(range(60)) == expected._ranges(range(60))


def two_directories(top):
    return ConcatDataset([torchfs.file_dataset(f"{top}/a"), Subset(torchfs.file_dataset(f"{top}/b"), [7, 2, -1])])


def mix(top):
    ranges = torchfs.RecordIndex((f"{top}/large.tar", 500_000 * at, 700) for at in range(9))
    opened = [make(f"{top}/records") for make in (torchfs.jsonl_records, torchfs.webdataset_records)]
    return torchfs.concat_dataset([ranges, two_directories(top), *opened])


def mix_with_a_list(top):
    files = torchfs.file_dataset(f"{top}/a")
    files.paths.reverse()
    return torchfs.concat_dataset([torchfs.tar_records(f"{top}/records"), files])


def loader_of(dataset):
    return DataLoader(dataset, 4, sampler=torchfs.ResumableSampler(dataset), collate_fn=list)


@pytest.mark.parametrize("make", [two_directories, mix, mix_with_a_list])
def test_all_sources_are_one_order(make, local, root, monkeypatch, request):
    dataset = make(root)
    sent = sent_requests(monkeypatch)
    loader = torchfs.announce(loader_of(dataset), name=request.node.name)
    assert list(loader) == list(loader_of(make(local)))
    (order,) = [each for each in orders_named(request.node.name) if each["epoch"] == 0]
    assert order["entries"] == order["opens"] == len(dataset)
    expected = "announce_records" if make is mix_with_a_list else "announce_indices"
    assert {each["op"] for each in sent if "epoch" in each} == {expected}


def test_a_mix_is_announced_to_a_new_agent(agent, local, root):
    dataset = mix(root)
    batches = iter(torchfs.announce(loader_of(dataset), name=root))
    first = next(batches)
    kill(agent)
    second = next(batches)
    assert orders_named(root)[0]["entries"] == len(dataset) - len(first)
    assert [first, second, *batches] == list(loader_of(mix(local)))


def test_a_mount_gets_the_ranges_of_records_and_of_paths(cluster, local, url):
    def order_of(name):
        return next(each for each in torchfs.find_mount(point).announced()["epochs"] if each["name"].startswith(name))

    with cluster.mount() as point:
        top = url.replace("torchfs://", str(point))
        loader = torchfs.announce(loader_of(mix(top)), name="mix")
        assert list(loader) == list(loader_of(mix(local)))
        assert (order_of("mix")["entries"], order_of("mix")["unknown"]) == (len(loader.dataset), 0)

        def reads(at):
            return [f"{top}/a/[0]", (f"{top}/large.tar", at << 20, 4096), (local / "large.tar", 0, 1)]

        loader = torchfs.announce(DataLoader(range(4), 2), paths=reads, name="paths")
        next(batches := iter(loader))
        assert (order_of("paths")["entries"], order_of("paths")["bytes"]) == (8, 4 * 4196)
        del batches
