"""Weights to and from a GPU. It needs only PyTorch, safetensors and the program.

Most tests also run on the CPU, so that they stay correct on machines without a GPU.
"""

import gc
import os
import threading
from contextlib import nullcontext
from functools import partial

import fsspec
import pytest
import safetensors.torch as library
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from programs import run_ranks
from tensors import differing, model_of, random_state, random_targets
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from urls import new_directory

from torchfs import safetensors as ours
from torchfs.checkpoint import CheckpointReader, CheckpointWriter, FsspecReader

# Memory that cannot be pinned is a failure here.
pytestmark = pytest.mark.filterwarnings("ignore", "error:torchfs")
needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU")

DEADLINE_SECONDS = 300
# On a GPU, tensors have up to six host buffers, and a state is large enough for several sockets.
ELEMENTS_MAX = {"cpu": 200_000, "cuda": 6_000_000}


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=needs_gpu)])
def device(request):
    return request.param


@pytest.fixture
def url(agent):
    fs = fsspec.filesystem("torchfs")
    path = new_directory(fs)
    yield f"torchfs://{path}"
    fs.rm(path, recursive=True)


def save_all(state, url, before=lambda: None):
    """In each of the three ways."""
    before()
    ours.save_file(state, f"{url}/model.safetensors")
    before()
    dcp.save(state, storage_writer=CheckpointWriter(f"{url}/foreground"))
    before()
    dcp.async_save(state, storage_writer=CheckpointWriter(f"{url}/background")).result(DEADLINE_SECONDS)


def loads_of(url):
    return [
        lambda targets: ours.load_model(model_of(targets), f"{url}/model.safetensors"),
        lambda targets: dcp.load(targets, storage_reader=CheckpointReader(f"{url}/foreground")),
        lambda targets: dcp.load(targets, storage_reader=CheckpointReader(f"{url}/background")),
    ]


def read_by_pytorch(url, like):
    state = {name: torch.zeros(tensor.size(), dtype=tensor.dtype, device="cpu") for name, tensor in like.items()}
    dcp.load(state, storage_reader=FsspecReader(url), no_dist=True)
    return state


def assert_stored(url, expected):
    assert differing(library.load(fsspec.filesystem("torchfs").cat(f"{url}/model.safetensors")), expected) == []
    for name in ("foreground", "background"):
        assert differing(read_by_pytorch(f"{url}/{name}", expected), expected) == [], name


@pytest.mark.parametrize("seed", range(3))
def test_tensors_of_any_type_and_layout_keep_their_values(seed, device, url):
    state = random_state(seed, ELEMENTS_MAX[device], device)
    state["on the CPU"] = torch.arange(500_000.0)
    targets = [random_targets(state, number, device) for number in range(3)]
    torch.set_default_device(device if seed else None)
    try:
        save_all(state, url)
        for load, each in zip(loads_of(url), targets):
            load(each)
        new = ours.load_file(f"{url}/model.safetensors", device)
    finally:
        torch.set_default_device(None)
    assert_stored(url, state)
    assert [differing(each, state) for each in [*targets, new]] == [[]] * 4
    assert all(tensor.device.type == device for tensor in new.values())


def test_lazily_conjugated_tensors_keep_their_values(device, url):
    state = {"conjugate": (torch.arange(ELEMENTS_MAX[device], device=device) * 1j).conj()}
    save_all(state, url)
    assert_stored(url, state)


def fill_late(tensors, values):
    """On a GPU, the current stream is busy for a while, and only then makes the change."""
    for tensor in tensors.values():
        tensor.zero_()
    if next(iter(tensors.values())).is_cuda:
        factor = torch.ones(8192, 8192, device="cuda")
        for _ in range(20):
            factor @ factor
    for name, tensor in tensors.items():
        tensor.copy_(values[name])


def test_transfers_follow_the_work_on_a_busy_stream(device, url):
    values = random_state(3, ELEMENTS_MAX[device], device)
    state = {name: torch.zeros_like(tensor) for name, tensor in values.items()}
    others = random_targets(state, 0, device)
    targets = [random_targets(state, number, device) for number in range(3)]
    if device == "cuda":
        torch.cuda.synchronize()

    stream = torch.cuda.Stream() if device == "cuda" else None
    with torch.cuda.stream(stream) if stream else nullcontext():
        save_all(state, url, before=partial(fill_late, state, values))
        for load, each in zip(loads_of(url), targets):
            fill_late(each, others)
            load(each)
    # Without a wait for that stream: the load has ended with its last copy.
    assert [differing(each, values) for each in reversed(targets)] == [[]] * 3
    assert_stored(url, values)


class Paused(dcp.DefaultSavePlanner):
    def __init__(self):
        super().__init__()
        self.resumed = threading.Event()

    def resolve_data(self, item):
        assert self.resumed.wait(DEADLINE_SECONDS)
        return super().resolve_data(item)


def test_the_model_may_change_during_background_saves(device, url):
    state = {str(number): torch.randn(ELEMENTS_MAX[device], device=device) for number in range(4)}
    saves = []
    for number in range(3):
        expected = {name: tensor.clone() for name, tensor in state.items()}
        planner = Paused()
        future = dcp.async_save(state, storage_writer=CheckpointWriter(f"{url}/{number}"), planner=planner)
        saves.append((planner, future, expected))
        for tensor in state.values():
            tensor.add_(1)

    for number, (planner, future, expected) in enumerate(saves):
        planner.resumed.set()
        future.result(DEADLINE_SECONDS)
        assert differing(read_by_pytorch(f"{url}/{number}", expected), expected) == []


@needs_gpu
def test_later_background_saves_reuse_the_pinned_memory_until_it_is_freed(url):
    state = {str(number): torch.randn(3_000_000 + number, device="cuda") for number in range(8)}
    planners = []
    allocations = []
    for _ in range(3):
        planners.append(dcp.DefaultSavePlanner())
        dcp.async_save(state, storage_writer=CheckpointWriter(url), planner=planners[-1]).result(DEADLINE_SECONDS)
        assert all(copy.is_pinned() for copy in planners[-1].state_dict.values())
        allocations.append(torch.cuda.host_memory_stats()["num_host_alloc"])
    assert allocations[0] == allocations[2]

    # As the manual says.
    planners.clear()
    frees = torch.cuda.host_memory_stats()["num_host_free"]
    gc.collect()
    torch.cuda.synchronize()
    (getattr(torch.accelerator, "empty_host_cache", None) or torch._C._host_emptyCache)()
    assert torch.cuda.host_memory_stats()["num_host_free"] >= frees + len(state)


def train_save_and_resume(device, url):
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
    dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        width = 2048 if device == "cuda" else 400
        layers = [torch.nn.Linear(width, width, device=device) for _ in range(3)]
        model = fully_shard(torch.nn.Sequential(*layers), mesh=init_device_mesh(device, (1,)))
        optimizer = torch.optim.AdamW(model.parameters())

        def step():
            model(torch.randn(8, width, device=device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

        def state():
            return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))

        def values():
            tensors = [each for weight in model.parameters() for each in (weight, optimizer.state[weight]["exp_avg"])]
            return {number: tensor.detach().to_local().clone() for number, tensor in enumerate(tensors)}

        for is_background in (True, True, False):
            step()
            expected = values()
            if is_background:
                planner = Paused()
                future = dcp.async_save(state(), storage_writer=CheckpointWriter(url), planner=planner)
                step()
                planner.resumed.set()
                future.result(DEADLINE_SECONDS)
                assert all(planner.state_dict[f"model.{at}.weight"].to_local().is_pinned() == (device == "cuda") for at in "012")
            else:
                dcp.save(state(), storage_writer=CheckpointWriter(url))
                step()
            assert differing(values(), expected)
            dcp.load(state(), storage_reader=CheckpointReader(url))
            assert differing(values(), expected) == []
    finally:
        dist.destroy_process_group()


def test_fsdp_resumes_from_each_kind_of_save(device, url):
    # A forked process cannot use CUDA.
    if device == "cuda":
        train_save_and_resume(device, url)
    else:
        run_ranks(partial(train_save_and_resume, device, url))
