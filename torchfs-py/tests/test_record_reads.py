"""`record_reads` on real mounts and by URL. The expected ranges come from the generated inputs, or from HDF5's own index."""

import errno
import mmap
import multiprocessing
import os
import pickle
import random
import shutil
import signal
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import fsspec
import h5py
import numpy
import pytest
import torch
from agents import has_ended, pid_of, private_agent
from spans import CONTENT, PAGE, SIZE, LoadLog, Samples, expected, read, rows, span, spans_of, wait_until

import torchfs
from torchfs import Record, record_reads
from torchfs._reads import claims, mapped_reads, page_tables, probe, seccomp, variants
from torchfs._reads.ranges import joined, without

FORK = multiprocessing.get_context("fork")


def bytes_in(ranges):
    return {(file, at) for file, offset, length in ranges for at in range(offset, offset + length)}


@pytest.fixture(scope="module")
def name(cluster, tmp_path_factory):
    """That of a directory in the root of the cluster."""
    directory = tmp_path_factory.mktemp(uuid.uuid4().hex)
    (directory / "data").write_bytes(CONTENT)
    (directory / "lines").write_text("first\nsecond\n")
    for number in range(2):
        with h5py.File(directory / f"{number}.h5", "w") as volume:
            volume.create_dataset("slices", data=numpy.ones((32, 9000), "u1"), chunks=(1, 9000))
    cluster.put(directory)
    return directory.name


@pytest.fixture(scope="module")
def root(cluster, name):
    with cluster.mount("-o", "ro") as point, pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHFS_BIN", os.environ["TORCHFS"])
        yield f"{point}/{name}"


@pytest.fixture
def file(root):
    return f"{root}/data"


@pytest.fixture
def table(tmp_path):
    return tmp_path / "train.reads"


def test_ranges_behave_like_sets_of_bytes():
    generator = random.Random(2)

    def some():
        return [Record(generator.choice("ab"), generator.randrange(60), generator.randrange(1, 15)) for _ in range(6)]

    for _ in range(300):
        one = some()
        other = some()
        assert bytes_in(joined(one)) == bytes_in(one)
        assert len(joined(one)) == sum((file, at - 1) not in bytes_in(one) for file, at in bytes_in(one))
        assert bytes_in(one[:1]) <= bytes_in(joined(one)[:1])
        assert bytes_in(without(one, other)) == bytes_in(one) - bytes_in(other)


def test_each_kind_of_read_is_recorded_exactly(file, table, capfd):
    def load(index):
        offset, length = span(index)
        Path(__file__).read_bytes()
        with open(file, "rb", buffering=0) as source, open(os.devnull, "wb") as sink, ThreadPoolExecutor(1) as pool:
            descriptor = source.fileno()
            buffers = [bytearray(1), bytearray(length - 1)]
            ways = [
                lambda: (source.seek(offset), source.read(1), source.read(length - 1)),
                lambda: (source.seek(offset), os.readv(descriptor, buffers)),
                lambda: (source.seek(offset), subprocess.run(["head", "-c", str(length)], stdin=source, stdout=sink, check=True)),
                lambda: os.preadv(descriptor, buffers, offset),
                lambda: os.sendfile(sink.fileno(), descriptor, offset, length),
                lambda: os.pread(descriptor, length, offset),
                lambda: pool.submit(os.pread, descriptor, length, offset).result(),
            ]
            os.pread(descriptor, 5000, SIZE - 1)
            ways[index % len(ways)]()

    reads = record_reads(Samples(70, load), table, workers=2)
    assert rows(reads) == [[(file, SIZE - 1, 1), *row] for row in expected(file, 70)]
    assert "0 of 70 samples" in capfd.readouterr().err
    assert os.listdir(table.parent) == [table.name]


@pytest.mark.parametrize("keeps", ["nothing", "file", "chunks"])
def test_hdf5_slices_have_their_chunk_and_header(root, table, keeps):
    kept = {}

    def load(index):
        path = f"{root}/{index // 32}.h5"
        if keeps == "nothing":
            kept.clear()
        if path not in kept:
            kept[path] = h5py.File(path, rdcc_nbytes=1 << 20 if keeps == "chunks" else 0)["slices"]
        return kept[path][index % 32]

    reads = record_reads(Samples(64, load), table, workers=1)
    for index, row in enumerate(rows(reads)):
        path = f"{root}/{index // 32}.h5"
        with h5py.File(path) as volume:
            chunk = (path, volume["slices"].id.get_chunk_info(index % 32).byte_offset, 9000)
        assert bytes_in([chunk]) <= bytes_in(row)
        assert keeps != "file" or row == [chunk]
        if index % 20 == 0:
            announced = bytes_in(pickle.loads(pickle.dumps(reads)).rows([index])[0])
            assert (path, 0) in announced and len(announced) < 2 * 9000


def test_a_cache_of_the_library_does_not_hide_a_sample(file, table):
    blocks = {}

    def load(index):
        if index // 2 not in blocks:
            blocks[index // 2] = read(file, *span(index // 2))

    assert rows(record_reads(Samples(64, load), table, workers=1)) == [[(file, *span(index // 2))] for index in range(64)]


@pytest.mark.parametrize("kind", ["inherited", "private", "for each sample", "without PAGEMAP_SCAN", "in stripes"])
def test_mapped_files_are_recorded_in_whole_pages(file, table, kind, monkeypatch):
    if kind == "in stripes":
        monkeypatch.setattr(mapped_reads, "_SEARCHED_BYTES_MAX", 0)
        for module in (mapped_reads, page_tables):
            monkeypatch.setattr(module, "STRIPE_BYTES", 4 * PAGE)
    if kind in ("without PAGEMAP_SCAN", "in stripes"):
        monkeypatch.setattr(page_tables, "_PAGEMAP_SCAN", 0xC06066FF)
    is_private = kind in ("private", "without PAGEMAP_SCAN")
    mapped = [numpy.memmap(file, mode="c" if is_private else "r")]
    assert mapped[0].tobytes() == CONTENT
    if is_private:
        mapped[0][:4] = 7

    def load(index):
        assert not is_private or mapped[0][:4].tolist() == [7] * 4
        offset, length = span(index)
        return {"view": (numpy.memmap(file, mode="r") if kind == "for each sample" else mapped[0])[offset : offset + length]}

    try:
        found = rows(record_reads(Samples(30, load), table))
    finally:
        mapped.clear()
    for index, row in enumerate(found):
        offset, length = span(index)
        start = offset // PAGE * PAGE
        assert row == [(file, start, min(-(-(offset + length) // PAGE) * PAGE, SIZE) - start)]


def test_a_new_mapping_has_no_readahead_at_its_first_slice(file, table):
    def load(index):
        with open(file, "rb") as opened, mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ) as mapping:
            return mapping[5 * index * PAGE]

    assert rows(record_reads(Samples(8, load), table)) == [[(file, 5 * index * PAGE, PAGE)] for index in range(8)]


def test_reads_by_url_are_recorded_and_their_agent_survives(cluster, root, name):
    url = f"torchfs:///{name}/data"

    def load(index):
        offset, length = span(index)
        if index % 3:
            return read(url, offset - SIZE * (index % 2), length)
        with fsspec.filesystem("torchfs", skip_instance_cache=True).open(url, cache_type="none") as source:
            source.seek(offset)
            return source.read(length)

    with private_agent(cluster) as agent:
        assert rows(record_reads(Samples(20, load), f"{url}.reads")) == expected(url, 20)
        statuses = [Path(f"/proc/{pid}/status").read_text().splitlines() for pid in (pid_of(agent), "self")]
        assert {line for line in statuses[0] if line.startswith("Seccomp")} <= set(statuses[1])

        # The mount is read-only, so this cannot be a second pass.
        wait_until(lambda: os.path.exists(f"{root}/data.reads"))
        assert rows(record_reads(spans_of(f"{root}/data", 20), f"{root}/data.reads")) == expected(f"{root}/data", 20)

        lines = f"torchfs:///{name}/lines"
        dataset = torchfs.record_dataset(torchfs.line_records(lines))
        assert rows(record_reads(dataset, f"{lines}.reads")) == [[(lines, 0, 5)], [(lines, 6, 6)]]


def test_the_caller_keeps_its_dataset_and_random_states(file, table):
    def states():
        return random.getstate(), pickle.dumps(numpy.random.get_state()), torch.get_rng_state().tolist()

    def load(index):
        drawn.append((random.random(), numpy.random.rand(), torch.rand(1 << 17).sum()))
        offset, length = span(index)
        source.seek(offset)
        assert source.read(length) == CONTENT[offset : offset + length]

    drawn = []
    before = states()
    with open(file, "rb", buffering=0) as source:
        source.seek(77)
        assert rows(record_reads(Samples(64, load), table, workers=2)) == expected(file, 64)
        assert (source.tell(), drawn, states()) == (77, [], before)


def test_a_saved_table_serves_another_mount_point(cluster, name, file, table, tmp_path):
    record_reads(spans_of(file, 60), table)
    log = LoadLog(tmp_path / "log")
    with cluster.mount("--subdir", f"/{name}") as point:
        assert rows(record_reads(spans_of(f"{point}/data", 60, log), table)) == expected(f"{point}/data", 60)
    assert len(log.indices()) <= 8


def test_a_damaged_table_is_recorded_again(file, table):
    record_reads(spans_of(file, 20), table)
    table.write_bytes(table.read_bytes()[:-9])
    with pytest.warns(RuntimeWarning, match="cannot be used"):
        assert rows(record_reads(spans_of(file, 20), table)) == expected(file, 20)
    assert os.listdir(table.parent) == [table.name]


def test_the_tables_of_variants_coexist(file, table, capfd):
    datasets = [spans_of(file, 20), spans_of(file, 19), Samples(20, lambda index: read(file, *span(index + 1)))]
    first = [rows(record_reads(dataset, table)) for dataset in datasets[:2]]
    with pytest.warns(RuntimeWarning, match="now reads other bytes"):
        first.append(rows(record_reads(datasets[2], table)))
    assert first == [expected(file, 20), expected(file, 19), expected(file, 21)[1:]]

    capfd.readouterr()
    assert [rows(record_reads(dataset, table)) for dataset in datasets] == first
    assert "recording" not in capfd.readouterr().err


def test_trials_take_bounded_space_and_leave_the_largest_table(file, table, monkeypatch):
    monkeypatch.setattr(variants, "_VARIANTS_MAX", 3)
    locations = {count: record_reads(spans_of(file, count), table).location for count in (1, 9, 4, 3, 2)}
    assert [count for count, location in locations.items() if os.path.exists(location)] == [1, 9, 3, 2]


@pytest.mark.filterwarnings("ignore:torchfs. the table")
def test_a_split_without_a_seed_takes_bounded_space_with_many_ranks(file, table, monkeypatch):
    monkeypatch.setattr(variants, "_VARIANTS_MAX", 1)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1000")
    for run in range(3):
        record_reads(Samples(4, lambda index, run=run: read(file, *span(4 * run + index))), table)
    assert os.listdir(f"{table}.variants") == ["4.2"]


def test_a_changed_file_makes_the_table_stale(cluster, name, root):
    with cluster.mount() as point:
        file = f"{point}/{name}/growing"
        Path(file).write_bytes(CONTENT)
        record_reads(spans_of(file, 10), f"{file}.reads")
        Path(file).write_bytes(CONTENT + b"more")
        with pytest.warns(RuntimeWarning, match="growing has changed"):
            assert rows(record_reads(spans_of(file, 10), f"{file}.reads")) == expected(file, 10)


def test_a_file_that_is_no_table_stays(file, table):
    table.write_text("labels")
    with pytest.warns(RuntimeWarning, match="is unchanged"):
        assert record_reads(spans_of(file, 10), table).first_path() is None
    assert table.read_text() == "labels"


def test_an_unwritable_target_gives_a_warning_before_the_pass(file, tmp_path):
    log = LoadLog(tmp_path / "log")
    with pytest.warns(RuntimeWarning, match="Read-only"):
        record_reads(spans_of(file, 1000, log), f"{file}.new")
    assert len(log.indices()) <= 8


@pytest.mark.parametrize("draw", [random.random, numpy.random.rand, lambda: torch.rand(1).item(), random.Random(3).random])
def test_random_crops_give_a_warning(file, table, draw):
    with pytest.warns(RuntimeWarning, match="are nondeterministic"):
        record_reads(Samples(20, lambda index: read(file, int((index + draw()) * 90_000), 500)), table)


def test_local_data_needs_no_pass_and_training_goes_on(file, table, tmp_path):
    local = shutil.copy(file, tmp_path)
    dataset = Samples(10**6, lambda index: read(local, index, 1))
    with pytest.warns(RuntimeWarning) as caught:
        loader = torchfs.announce(torch.utils.data.DataLoader(dataset), paths=record_reads(dataset, table))
        assert next(iter(loader)) == [CONTENT[:1]]
    (warning,) = (each.message for each in caught if each.category is RuntimeWarning)
    assert "read nothing from a TorchFS mount" in str(warning)
    assert not table.exists()


def test_a_sandbox_without_seccomp_uses_a_saved_table(file, table, monkeypatch):
    def refuse():
        raise OSError(errno.EPERM, "the sandbox refuses")

    record_reads(spans_of(file, 10), table)
    monkeypatch.setattr(seccomp, "install_filter", refuse)
    assert rows(record_reads(spans_of(file, 10), table)) == expected(file, 10)
    table.unlink()
    with pytest.warns(RuntimeWarning, match="cannot be observed here: the sandbox refuses"):
        record_reads(spans_of(file, 10), table)


@pytest.mark.parametrize(
    ("fail", "message"),
    [(lambda: 1 / 0, "ZeroDivisionError"), (lambda: os.kill(os.getpid(), 9), "signal 9"), (signal.pause, "more than 3 s")],
)
def test_a_failing_sample_has_no_ranges(file, table, fail, message):
    with pytest.warns(RuntimeWarning, match=f"1 of 64 samples failed.*sample 41 .*{message}"):
        reads = record_reads(spans_of(file, 64, lambda index: index == 41 and fail()), table, workers=2, timeout=3)
    assert rows(reads) == [[] if index == 41 else row for index, row in enumerate(expected(file, 64))]


def test_a_pass_ends_if_many_samples_hang(file, table, tmp_path):
    log = LoadLog(tmp_path / "log")
    probed = probe._spread(range(64), 8)
    dataset = spans_of(file, 64, lambda index: index % 2 and index not in probed and (log(index), signal.pause()))
    with pytest.warns(RuntimeWarning, match="training continues.*3 samples hang.*more than 0.5 s"):
        record_reads(dataset, table, workers=1, timeout=0.5)
    assert len(log.indices()) <= 3


@pytest.mark.parametrize(
    ("dataset", "cause"),
    [
        (Samples(9, lambda key: key.start), "AttributeError"),
        (Samples(None, int), "has no length"),
        (torch.utils.data.ChainDataset([]), "IterableDataset"),
    ],
)
def test_a_dataset_that_cannot_be_recorded_ends_no_job(root, table, dataset, cause):
    with pytest.warns(RuntimeWarning, match=cause):
        record_reads(dataset, table)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_a_killed_pass_leaves_no_process_and_resumes(file, table, tmp_path, number):
    log = LoadLog(tmp_path / "first")
    sleeper = tmp_path / "sleeper"

    def hang_late(index):
        log(index)
        if len(log.indices()) > 110:
            subprocess.run(["sh", "-c", f"echo $$ > {sleeper}; exec sleep 300"], check=True)

    def run():
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with suppress(KeyboardInterrupt):
            record_reads(spans_of(file, 128, hang_late), table, workers=1)

    caller = FORK.Process(target=run)
    caller.start()
    wait_until(lambda: sleeper.exists() and sleeper.read_text())
    os.kill(caller.pid, number)
    caller.join(60)
    wait_until(lambda: all(map(has_ended, [caller.pid, int(sleeper.read_text()), *log.processes()])))

    # A trial leaves the unfinished table alone, too.
    record_reads(spans_of(file, 3), table)
    log = LoadLog(tmp_path / "second")
    assert rows(record_reads(spans_of(file, 128, log), table)) == expected(file, 128)
    assert len(log.indices()) <= 32 + 8


def start_rank(rank, ranks, program):
    def run():
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(ranks))
        program()

    process = FORK.Process(target=run)
    process.start()
    return process


def exit_codes(processes):
    for process in processes:
        process.join(180)
        process.kill()
    return [process.exitcode for process in processes]


@pytest.mark.parametrize("is_late", [False, True])
def test_ranks_share_no_sample_and_do_not_wait_for_an_absent_one(file, table, tmp_path, is_late):
    logs = [LoadLog(tmp_path / f"log-{rank}") for rank in range(2)]

    def load_alone(rank, index):
        # A failure leaves the sample without ranges.
        os.mkdir(tmp_path / f"loading-{index}")
        logs[rank](index)
        time.sleep(0.003)
        if rank == 0 and is_late and index % 6 == 1 and not table.exists():
            # The first rank has taken over a part of the second.
            (tmp_path / "taken").touch()
            wait_until(lambda: len(logs[1].indices()) >= 32)
        os.rmdir(tmp_path / f"loading-{index}")

    def train(rank):
        wait_until(lambda: not (rank and is_late) or (tmp_path / "taken").exists())
        dataset = spans_of(file, 192, partial(load_alone, rank))
        assert rows(record_reads(dataset, table, workers=1)) == expected(file, 192)

    assert exit_codes([start_rank(rank, 3, partial(train, rank)) for rank in range(2)]) == [0, 0]
    # Each rank also checks the table with samples of its own.
    assert len(logs[0].indices() & logs[1].indices()) <= 4 * 8
    assert [path.name for path in tmp_path.glob(f"{table.name}*")] == [table.name]


def test_a_rank_takes_over_the_part_of_a_killed_one(file, table, tmp_path, monkeypatch):
    monkeypatch.setattr(claims, "_CLAIM_SECONDS", 1)
    log = LoadLog(tmp_path / "log")
    dataset = spans_of(file, 64, lambda index: (log(index), len(log.indices()) > 20 and signal.pause()))
    killed = start_rank(0, 2, lambda: record_reads(dataset, table, workers=1))
    wait_until(lambda: len(log.indices()) > 20)
    killed.kill()

    assert exit_codes([start_rank(1, 2, lambda: record_reads(spans_of(file, 64), table))]) == [0]
    assert rows(record_reads(spans_of(file, 64), table)) == expected(file, 64)
    assert [path.name for path in tmp_path.glob(f"{table.name}*")] == [table.name]


def test_wrong_arguments_are_refused(table):
    for dataset in (iter([1]), "data", torch.utils.data.DataLoader([1])):
        with pytest.raises(TypeError, match="map-style"):
            record_reads(dataset, table)
    for option in ("workers", "timeout"):
        with pytest.raises(ValueError, match=option):
            record_reads([1], table, **{option: -1})
