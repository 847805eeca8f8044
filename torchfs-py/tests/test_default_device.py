"""Orders and batches do not depend on `torch.set_default_device`. "meta" stands in for a GPU; a real one is tested too."""

import ast
import random
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch.utils._device import _device_constructors
from torch.utils.data import DataLoader, DistributedSampler, Subset

import pyarrow.parquet  # isort: skip

import torchfs

HAS_GPU = torch.cuda.is_available()
# The gate allows no skip.
DEVICES = ["meta", "cuda"] if HAS_GPU else ["meta"]


@contextmanager
def default_device(device):
    torch.set_default_device(device)
    try:
        yield
    finally:
        torch.set_default_device(None)


def random_dataset(choose, directory, depth=2):
    kind = choose.choice(["range", "rows", "subset", "concat"][: 4 if depth else 2])
    if kind == "range":
        return range(choose.randrange(40, 400))
    if kind == "rows":
        path = directory / f"{choose.random()}.parquet"
        pyarrow.parquet.write_table(pyarrow.table({"id": range(choose.randrange(40, 400))}), path, row_group_size=7)
        return torchfs.record_dataset(torchfs.parquet_records(path, rows=True, window_groups=3))
    parts = [random_dataset(choose, directory, depth - 1) for _ in range(2)]
    if kind == "subset":
        return Subset(parts[0], choose.sample(range(len(parts[0])), len(parts[0]) * 3 // 4))
    return torchfs.concat_dataset(parts)


def resumed_orders(seed, directory):
    choose = random.Random(seed)
    dataset = torchfs.concat_dataset([random_dataset(choose, directory) for _ in range(2)])
    options = choose.choice([{}, {"shuffle": False}, {"window": 256, "sample_bytes": 1}])
    options |= choose.choice([{}, {"weights": [1, 2]}])
    orders, state = [], None
    for _ in range(3):
        ranks = choose.randint(1, 3)
        try:
            sampler = torchfs.ResumableSampler(dataset, ranks, choose.randrange(ranks), seed=seed, **options)
        except ValueError:
            # Rows of Parquet have windows of their own.
            sampler = torchfs.ResumableSampler(dataset, ranks, 0, seed=seed)
        sampler.load_state_dict(state or sampler.state_dict())
        orders.append(list(islice(sampler, choose.randrange(1, 200))))
        state = sampler.state_dict()
    return orders, state


@pytest.mark.parametrize("device", DEVICES)
def test_samplers_keep_their_orders_and_states(device, tmp_path):
    for seed in range(30):
        expected = resumed_orders(seed, tmp_path)
        with default_device(device):
            assert resumed_orders(seed, tmp_path) == expected, f"seed {seed}"


@pytest.mark.parametrize("device", DEVICES)
def test_the_announced_order_is_that_of_pytorch_on_the_cpu(device, mount, train):
    dataset = torchfs.file_dataset(train)
    expected = list(DistributedSampler(dataset, 1, 0, seed=5))
    with default_device(device):
        assert list(torchfs.ScheduledSampler(torchfs.ResumableSampler(dataset, seed=5), dataset, mount=mount)) == expected
    assert mount.final()[0] == expected


def packed_batches(seed, **options):
    choose = random.Random(seed)
    documents = [[choose.randrange(99) for _ in range(choose.randrange(9))] for _ in range(50)]
    sampler = torchfs.ResumableSampler(documents, seed=seed)
    options |= {"validation": True} if seed % 2 else {"steps": 40}
    return list(torchfs.PackedLoader(sampler, length=7, batch_size=2, flash_attention=True, **options))


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("seed", range(2))
def test_packed_batches_stay_equal_and_on_the_cpu(device, workers, seed):
    with default_device(device):
        batches = packed_batches(seed, num_workers=workers)
    torch.testing.assert_close(batches, packed_batches(seed))


@pytest.mark.parametrize("seed", range(2))
def test_packed_batches_are_pinned_on_request(seed, monkeypatch):
    if not HAS_GPU:
        with pytest.warns(UserWarning, match="no accelerator is found"):
            assert packed_batches(seed, pin_memory=True)
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
        monkeypatch.setattr(torch.Tensor, "pin_memory", torch.Tensor.share_memory_)
        monkeypatch.setattr(torch.Tensor, "is_pinned", torch.Tensor.is_shared)
    plain, pinned = packed_batches(seed), packed_batches(seed, pin_memory=True)
    torch.testing.assert_close(pinned, plain)
    assert all(tensor.is_pinned() for batch in pinned for tensor in batch.values())
    assert not any(tensor.is_pinned() for batch in plain for tensor in batch.values())


@pytest.mark.parametrize("device", ["cpu", "cuda"] if HAS_GPU else ["cpu"])
def test_a_loader_with_a_generator_on_the_default_device_keeps_its_order(device, mount, train):
    def epochs(wrap):
        loader = wrap(DataLoader(torchfs.file_dataset(train), None, shuffle=True, generator=torch.Generator(device)))
        return [list(loader) for _ in range(3)]

    with default_device(device):
        assert epochs(lambda loader: torchfs.announce(loader, mount=mount)) == epochs(lambda loader: loader)


def test_each_new_tensor_names_its_device():
    factories = {f"torch.{function.__name__}" for function in _device_constructors()}
    unnamed = [
        f"{path.name}:{call.lineno}"
        for path in Path(torchfs.__file__).parent.rglob("*.py")
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in factories
        if "device" not in {keyword.arg for keyword in call.keywords}
    ]
    assert not unnamed
