"""The order, the memory and the failures of loads and saves. CPU tensors that need a conversion take the way of a GPU's."""

import errno
import io
import os
import pickle
import random
import socket
import threading
import weakref
import zipfile
import zlib
from contextlib import closing
from functools import partial

import fsspec
import pytest
import safetensors.torch as library
import torch
import torch.distributed.checkpoint as dcp
from agents import kill, private_agent
from programs import run_ranks
from tensors import differing, model_of, random_state, random_targets
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
from urls import new_directory, run_python

from torchfs import safetensors as ours
from torchfs._client import receiving, striped_reads
from torchfs._client.connection import Connection
from torchfs._url_files import crc32, pinned_memory, staged_states, tensor_filling, tensor_writer
from torchfs._url_files.pinned_memory import HostBuffers
from torchfs._url_files.tensor_bytes import span_bytes
from torchfs._url_files.tensor_writer import TensorWriter
from torchfs.checkpoint import CheckpointReader, CheckpointWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is|Detected an existing checkpoint|TypedStorage is deprecated")

DEADLINE_SECONDS = 120
ROWS = torch.arange(1201 * 512, dtype=torch.float32).reshape(1201, 512)


@pytest.fixture(autouse=True)
def allocations(monkeypatch):
    """Makes host buffers small, and lists them. No thread of a transfer outlives the test."""
    made = []
    allocate = pinned_memory._allocate
    monkeypatch.setattr(pinned_memory, "BUFFER_BYTES", 300_000)
    monkeypatch.setattr(receiving, "THREAD_BYTES_MIN", 2000)
    monkeypatch.setattr(tensor_writer, "THREAD_BYTES_MIN", 2000)
    monkeypatch.setattr(pinned_memory, "_allocate", lambda **options: made.append(options) or allocate(**options))
    yield made
    names = {"torchfs-receive", "torchfs-write", "torchfs-checksum"}
    assert not names & {thread.name for thread in threading.enumerate()}


@pytest.fixture
def fs(agent):
    return fsspec.filesystem("torchfs")


@pytest.fixture
def url(fs):
    return f"torchfs://{new_directory(fs)}"


@pytest.fixture(params=["one socket", "three sockets"])
def sockets(request, agent, nodes, monkeypatch):
    """Yields an agent that offers as many."""
    monkeypatch.setenv("TOKIO_WORKER_THREADS", "2" if request.param == "one socket" else "8")
    monkeypatch.setenv("TORCHFS_MEMORY", "64G")
    monkeypatch.setattr(striped_reads, "_BYTES_MIN", 1)
    monkeypatch.setattr(striped_reads, "_PIECE_BYTES", 1 << 18)
    with private_agent(nodes) as private:
        yield private


class Peer:
    """A connection, and the agent's end of it."""

    def __init__(self):
        self.connection = Connection.__new__(Connection)
        self.connection._socket, self.socket = socket.socketpair()
        self.connection._seconds = 0
        self.connection._set_timeout(DEADLINE_SECONDS)

    def close(self):
        self.connection.close()
        self.socket.close()


def test_later_buffers_are_received_while_the_first_waits_and_all_are_used_in_order():
    with closing(Peer()) as first, closing(Peer()) as second:
        # More than a socket holds, so the sender ends only if the second buffer is filled before the first.
        contents = [random.Random(seed).randbytes(3_000_000) for seed in range(2)]
        sender = threading.Thread(target=lambda: (second.socket.sendall(contents[1]), first.socket.sendall(contents[0])))
        sender.start()
        used = []

        def use(memory):
            used.append((bytes(memory), threading.current_thread()))

        memories = [memoryview(bytearray(3_000_000)) for _ in range(2)]
        buffers = [receiving.Deferred(memory, partial(use, memory)) for memory in memories]
        receiving.receive([first.connection, second.connection], [3_000_000] * 2, buffers)
        sender.join()
    assert used == [(content, threading.current_thread()) for content in contents]


def test_an_exception_ends_the_threads_that_wait_for_the_agent():
    def buffers():
        yield receiving.Deferred(memoryview(bytearray(3_000_000)))
        # It returns once the thread has begun to receive.
        peer.socket.sendall(bytes(2_000_000))
        raise KeyboardInterrupt

    with closing(Peer()) as peer, closing(Peer()) as idle:
        with pytest.raises(KeyboardInterrupt):
            receiving.receive([peer.connection, idle.connection], [3_000_000], buffers())
        assert peer.connection.has_ended()


@pytest.mark.parametrize("part", [ROWS[5:900, 100:200], ROWS.T[7:, ::300], ROWS[0].expand(3, 512), ROWS[:9].unfold(0, 3, 1)])
def test_the_elements_between_those_of_a_part_are_skipped(part, monkeypatch, allocations):
    monkeypatch.setattr(pinned_memory, "BUFFER_BYTES", 1000)
    monkeypatch.setattr(receiving, "THREAD_BYTES_MIN", 1)
    stream = io.BytesIO(ROWS.flatten()[part.storage_offset() :].numpy().tobytes())
    stream.fill = stream.readinto
    target = torch.zeros(part.size())
    receiving.receive([stream, io.BytesIO()], [span_bytes(part)], tensor_filling.filling(target, part, HostBuffers()))
    assert torch.equal(target, part) and stream.tell() == span_bytes(part) and len(allocations) <= 8


@pytest.mark.parametrize("seed", range(3))
def test_loads_give_the_values_that_the_libraries_have_saved(seed, sockets, url, tmp_path, allocations):
    has_threads = os.environ["TOKIO_WORKER_THREADS"] == "8"
    state = random_state(seed, 400_000)
    fs = fsspec.filesystem("torchfs", skip_instance_cache=True)
    dcp.save(state, storage_writer=dcp.FileSystemWriter(tmp_path, sync_files=False))
    library.save_file({name: tensor.contiguous() for name, tensor in state.items()}, tmp_path / "model.safetensors")
    fs.pipe({f"{url}/{file.name}": file.read_bytes() for file in tmp_path.iterdir()})

    for load in (
        lambda targets: dcp.load(targets, storage_reader=CheckpointReader(url)),
        lambda targets: ours.load_model(model_of(targets), f"{url}/model.safetensors"),
    ):
        targets = random_targets(state, seed)
        allocations.clear()
        load(targets)
        assert differing(targets, state) == []
        assert len(allocations) in (range(2, 9) if has_threads else [1])


def test_the_later_of_two_tied_tensors_stays(sockets, url):
    dcp.save({"a": ROWS.double(), "b": -ROWS}, storage_writer=CheckpointWriter(url))
    tied = torch.zeros_like(ROWS)
    dcp.load({"a": tied, "b": tied}, storage_reader=CheckpointReader(url))
    assert torch.equal(tied, -ROWS)


def test_a_planner_gets_each_tensor_back_filled_before_it_is_asked_for_the_next(sockets, url):
    class Reusing(dcp.DefaultLoadPlanner):
        buffer = torch.empty(ROWS.size(), dtype=torch.float64)

        def resolve_tensor(self, item):
            return self.buffer.zero_()

        def commit_tensor(self, item, tensor):
            assert threading.current_thread() is threading.main_thread()
            super().resolve_tensor(item).copy_(tensor)

    state = {str(number): ROWS + number for number in range(4)}
    dcp.save(state, storage_writer=CheckpointWriter(url))
    targets = {name: torch.zeros_like(ROWS) for name in state}
    dcp.load(targets, storage_reader=CheckpointReader(url), planner=Reusing())
    assert differing(targets, state) == []


def test_a_converting_load_outlasts_its_agent(sockets, url, monkeypatch):
    state = {str(number): ROWS + number for number in range(12)}
    ours.save_file(state, f"{url}/model.safetensors")
    copies = []
    as_stored = tensor_filling._as_stored

    def killing(*arguments):
        copies.append(None)
        if len(copies) == 3:
            kill(sockets)
        return as_stored(*arguments)

    monkeypatch.setattr(tensor_filling, "_as_stored", killing)
    targets = {name: torch.zeros(ROWS.size(), dtype=torch.float64) for name in state}
    ours.load_model(model_of(targets), f"{url}/model.safetensors")
    assert differing(targets, state) == []


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_copied", [False, True], ids=["in place", "as from a GPU"])
def test_saves_have_the_formats_of_the_libraries(seed, is_copied, fs, url, tmp_path, monkeypatch, allocations):
    if is_copied:
        monkeypatch.setattr(tensor_writer, "is_buffer", lambda _: False)
    state = random_state(seed, 400_000)
    ours.save_file(state, f"{url}/model.safetensors")
    assert fs.cat(f"{url}/model.safetensors") == library.save({name: tensor.contiguous() for name, tensor in state.items()})
    assert len(allocations) <= 8

    state |= {"conjugate": (ROWS * 1j).conj(), "expanded": ROWS[0].expand(400, 512), "float8": ROWS.to(torch.float8_e5m2)}
    allocations.clear()
    dcp.save({**state, "step": 7}, storage_writer=CheckpointWriter(url))
    dcp.save({**state, "step": 7}, storage_writer=dcp.FileSystemWriter(tmp_path, sync_files=False))
    assert 1 <= len(allocations) <= 8
    assert stored_items(fs, url) == stored_items(fsspec.filesystem("file"), tmp_path)


def stored_items(fs, directory):
    """The members of each archive, except the one that depends on the others' checksums. Reading verifies their CRC-32."""
    items = {}
    for index, stored in pickle.loads(fs.cat(f"{directory}/.metadata")).storage_data.items():
        content = fs.cat_file(f"{directory}/{stored.relative_path}", stored.offset, stored.offset + stored.length)
        archive = zipfile.ZipFile(io.BytesIO(content))
        members = [each for each in archive.infolist() if not each.filename.endswith("serialization_id")]
        # That includes the descriptors, which `zipfile` ignores.
        before_the_last = content[: archive.infolist()[-1].header_offset]
        items[index] = [len(content), zlib.crc32(before_the_last), *(zlib.crc32(archive.read(each)) for each in members)]
    return items


def test_checksums_of_parts_combine():
    chance = random.Random(1)
    for _ in range(200):
        first, second = (chance.randbytes(chance.randrange(1 << chance.randrange(22))) for _ in range(2))
        assert crc32.combine(zlib.crc32(first), zlib.crc32(second), len(second)) == zlib.crc32(first + second)


def test_copies_and_checksums_run_ahead_of_a_blocked_write_by_eight_buffers(monkeypatch, allocations):
    checksums = threading.Semaphore(0)
    checksum = zlib.crc32
    monkeypatch.setattr(zlib, "crc32", lambda data: checksums.release() or checksum(data))

    class Blocked(io.BytesIO):
        def write(self, data):
            if not self.tell():
                assert all(checksums.acquire(timeout=DEADLINE_SECONDS) for _ in range(8))
                # A ninth would come within this time.
                assert not checksums.acquire(timeout=0.2)
            return super().write(data)

    file = Blocked()
    with TensorWriter(file) as writer:
        writer.write_tensor(ROWS.T, (4, lambda crc: crc.to_bytes(4)))
    expected = ROWS.T.contiguous().numpy().tobytes()
    assert file.getvalue() == expected + checksum(expected).to_bytes(4) and len(allocations) == 8


def test_a_planner_may_reuse_its_buffer_for_the_next_tensor(url):
    class Reusing(dcp.DefaultSavePlanner):
        buffer = torch.empty_like(ROWS)

        def resolve_data(self, item):
            assert threading.current_thread() is threading.main_thread()
            return self.buffer.copy_(super().resolve_data(item))

    state = {str(number): ROWS + number for number in range(6)}
    dcp.save(state, storage_writer=CheckpointWriter(url), planner=Reusing())
    assert differing(loaded(url, state), state) == []


@pytest.mark.parametrize("failing", [0, 3, 15])
def test_a_failed_write_is_raised(failing):
    class Full(io.BytesIO):
        writes = 0

        def write(self, data):
            self.writes += 1
            if self.writes - 1 == failing:
                raise OSError(errno.ENOSPC, "full")

    # It has 16 parts.
    with pytest.raises(OSError, match="full"), TensorWriter(Full()) as writer:
        writer.write_tensor(ROWS.T)


def loaded(url, like):
    state = {name: torch.zeros_like(tensor) for name, tensor in like.items()}
    dcp.load(state, storage_reader=CheckpointReader(url))
    return state


class Paused(dcp.DefaultSavePlanner):
    def __init__(self):
        super().__init__()
        self.resumed = threading.Event()

    def resolve_data(self, item):
        assert self.resumed.wait(DEADLINE_SECONDS)
        return super().resolve_data(item)


def test_a_background_save_frees_only_the_copies_of_finished_saves(url, no_collection):
    state = random_state(5, 200_000) | {"rows": ROWS.clone()}
    saves = []
    for number in range(4):
        state["rows"].add_(1)
        planner = Paused()
        future = dcp.async_save(state, storage_writer=CheckpointWriter(f"{url}/{number}"), planner=planner)
        saves.append((planner, future, {name: tensor.clone() for name, tensor in state.items()}))
        if number == 1:
            planner.resumed.set()
            future.result(DEADLINE_SECONDS)
            # The planner keeps the state, as the reference cycles of some releases of PyTorch do.
            storages = [weakref.ref(tensor.untyped_storage()) for tensor in planner.state_dict.values()]

    for tensor in state.values():
        tensor.zero_()
    for number, (planner, future, expected) in enumerate(saves):
        planner.resumed.set()
        future.result(DEADLINE_SECONDS)
        assert differing(loaded(f"{url}/{number}", state), expected) == []
    assert [storage() for storage in storages] == [None] * len(state)


def test_a_save_leaves_the_tensors_of_the_program_alone(url):
    state = {"rows": ROWS.clone()}
    dcp.save(state, storage_writer=CheckpointWriter(url))
    dcp.async_save(state, storage_writer=CheckpointWriter(url)).result(DEADLINE_SECONDS)
    assert torch.equal(state["rows"], ROWS)


def test_a_state_that_the_program_has_staged_can_be_saved_again(url):
    writer = CheckpointWriter(f"{url}/first")
    staged = writer.stage({"rows": ROWS})
    dcp.save(staged, storage_writer=writer)
    dcp.async_save(staged, storage_writer=CheckpointWriter(f"{url}/second")).result(DEADLINE_SECONDS)
    assert torch.equal(staged["rows"], ROWS) and torch.equal(loaded(f"{url}/second", staged)["rows"], ROWS)


def test_a_forked_worker_inherits_no_copy_of_a_finished_save(url):
    planner = dcp.DefaultSavePlanner()
    dcp.async_save({"rows": ROWS}, storage_writer=CheckpointWriter(url), planner=planner).result(DEADLINE_SECONDS)
    storage = weakref.ref(planner.state_dict["rows"].untyped_storage())
    if not (child := os.fork()):
        os._exit(storage() is not None)
    assert os.waitpid(child, 0)[1] == 0


def test_numbers_and_strings_are_staged_without_a_call_of_pytorch(url, monkeypatch):
    monkeypatch.delattr(dcp.staging.BlockingAsyncStager, "stage")
    state = {"values": [1, 2.5, True, None, "text", b"bytes"]}
    assert CheckpointWriter(url).stage(state) == state


def test_tensors_of_the_cpu_and_a_gpu_share_the_eight_buffers(monkeypatch):
    monkeypatch.setattr(pinned_memory, "needs_pinning", lambda tensor: tensor.is_meta)

    def allocate(*, pin_memory=False):
        buffer = torch.tensor(pin_memory)
        made.append(weakref.ref(buffer))
        return buffer

    made = []
    monkeypatch.setattr(pinned_memory, "_allocate", allocate)
    buffers = HostBuffers()
    for tensor in (ROWS, ROWS.to("meta")) * 2:
        taken = [buffers.take(tensor) for _ in range(8)]
        assert all(is_pinned or not tensor.is_meta for is_pinned, _ in taken)
        while taken:
            taken.pop()[1]()
    assert len(made) == 16 and sum(buffer() is not None for buffer in made) == 8


def save_shards_twice(url):
    torch.distributed.init_process_group("gloo")
    rows = distribute_tensor(ROWS.clone(), init_device_mesh("cpu", (2,)), [Shard(0)], src_data_rank=None)
    state = {"model": {"rows": rows, "bias": torch.nn.Parameter(torch.ones(3))}, "seen": [{1}, (2, 3)]}
    storages = []
    for _ in range(2):
        planner = Paused()
        future = dcp.async_save(state, storage_writer=CheckpointWriter(url), planner=planner)
        rows.add_(1)
        state["seen"][0].add(len(state["seen"][0]) + 1)
        planner.resumed.set()
        future.result(DEADLINE_SECONDS)
        storages.append((planner, weakref.ref(planner.state_dict["model.rows"].to_local().untyped_storage())))
    return [storage() is None for _, storage in storages]


def test_a_background_save_copies_shards_and_other_values(url):
    assert run_ranks(partial(save_shards_twice, url), 2) == [[True, False]] * 2
    state = {"model": {"rows": torch.zeros_like(ROWS), "bias": torch.zeros(3)}, "seen": None}
    dcp.load(state, storage_reader=CheckpointReader(url))
    assert differing(state["model"], {"rows": ROWS + 1, "bias": torch.ones(3)}) == [] and state["seen"] == [{1, 2}, (2, 3)]


def test_transfers_continue_without_pinned_memory_and_warn_once(url, monkeypatch, allocations):
    def refusing(original, option):
        def call(*arguments, **options):
            if options.get(option):
                refused.add(option)
                raise RuntimeError("out of memory")
            return original(*arguments, **options)

        return call

    refused = set()
    monkeypatch.setattr(pinned_memory, "_has_warned", False)
    monkeypatch.setattr(pinned_memory, "needs_pinning", lambda _: True)
    monkeypatch.setattr(staged_states, "needs_pinning", lambda _: True)
    monkeypatch.setattr(pinned_memory, "_allocate", refusing(pinned_memory._allocate, "pin_memory"))
    monkeypatch.setattr(torch.Tensor, "to", refusing(torch.Tensor.to, "non_blocking"))
    state = {"a": ROWS, "b": -ROWS}
    with pytest.warns(RuntimeWarning, match="cannot be pinned: out of memory") as warned:
        dcp.async_save(state, storage_writer=CheckpointWriter(url)).result(DEADLINE_SECONDS)
        targets = loaded(url, {name: ROWS.double() for name in state})
    assert differing(targets, state) == [] and refused == {"pin_memory", "non_blocking"}
    assert sum("pinned" in str(each.message) for each in warned) == 1


def test_the_default_device_does_not_matter(url):
    state = random_state(6, 200_000) | {"conjugate": (ROWS * 1j).conj()}
    targets = [random_targets(state, seed) | {"conjugate": ROWS * 0j} for seed in range(3)]
    torch.set_default_device("meta")
    try:
        dcp.save(state, storage_writer=CheckpointWriter(f"{url}/0"))
        dcp.async_save(state, storage_writer=CheckpointWriter(f"{url}/1")).result(DEADLINE_SECONDS)
        for number in range(2):
            dcp.load(targets[number], storage_reader=CheckpointReader(f"{url}/{number}"))
        ours.save_model(model_of(state), f"{url}/model.safetensors")
        ours.load_model(model_of(targets[2]), f"{url}/model.safetensors")
        targets.append(ours.load_file(f"{url}/model.safetensors"))
    finally:
        torch.set_default_device(None)
    assert [differing(each, state) for each in targets] == [[]] * 4


def test_transfers_work_where_no_thread_can_start(sockets, url, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    dcp.save({"rows": ROWS}, storage_writer=CheckpointWriter(url))
    assert differing(loaded(url, {"rows": ROWS.double()}), {"rows": ROWS}) == []


LATE_SAVES = """
import atexit, sys, threading, torch, torch.distributed.checkpoint as dcp
from torchfs.checkpoint import CheckpointWriter

class Late(dcp.DefaultSavePlanner):
    def create_local_plan(self):
        ended.wait(120)
        return super().create_local_plan()

ended = threading.Event()
state = {"ones": torch.ones(1 << 20)}
dcp.async_save(state, storage_writer=CheckpointWriter(sys.argv[1] + "/background"), planner=Late())
atexit.register(lambda: dcp.save(state, storage_writer=CheckpointWriter(sys.argv[1] + "/atexit")))
threading.Timer(0.5, ended.set).start()
"""


def test_saves_after_the_end_of_the_main_thread_are_stored(url):
    done = run_python(LATE_SAVES, url)
    assert done.returncode == 0, done.stderr
    state = {"ones": torch.ones(1 << 20)}
    assert [differing(loaded(f"{url}/{name}", state), state) for name in ("background", "atexit")] == [[], []]
