"""Compares orders of `ResumableSampler` on datasets that are sorted by class, for the tables of docs/python/window-shuffle.md."""

from __future__ import annotations

import argparse
import gzip
from itertools import islice
from pathlib import Path
from statistics import mean, stdev
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from torchfs.resumable import ResumableSampler

BATCH, EPOCHS, HIDDEN, RANKS = 32, 3, 64, (1, 8)
IMAGENET_SAMPLES, IMAGENET_CLASSES = 1_281_167, 1000
# The mix is measured on this many samples at the beginning of an epoch.
MIXED_SAMPLES_MAX = 200_000
# `shuffle` is that of a state. It selects the order whatever the size of the dataset.
FULL_SHUFFLES: dict[str, dict[str, Any]] = {
    "full shuffle": {"state": {"shuffle": 1}},
    "full shuffle, computed": {"state": {"shuffle": 4}},
}


class Images(NamedTuple):
    pixels: Tensor
    labels: Tensor


class Length:
    """A dataset that has only a length. That of a `range` would go into the fingerprint item by item."""

    def __init__(self, samples: int) -> None:
        self.samples = samples

    def __len__(self) -> int:
        return self.samples


class Model(nn.Module):
    """Each rank normalises its own batch, as BatchNorm does under DistributedDataParallel. So the mix of each rank counts."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.output = nn.Linear(784, HIDDEN), nn.Linear(HIDDEN, 10)
        self.norm = nn.InstanceNorm1d(HIDDEN, affine=True, track_running_stats=True)

    def forward(self, pixels: Tensor) -> Tensor:
        """Takes ranks x batch x pixels, and returns ranks x classes x batch."""
        return self.output(self.norm(self.hidden(pixels).mT).mT.relu()).mT


def read_images(directory: Path, name: str) -> Images:
    """Sorted by class."""

    def read(kind: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((directory / f"{name}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=header_bytes)

    labels, order = read("labels-idx1", 8).long().sort(stable=True)
    return Images(read("images-idx3", 16).view(-1, 784)[order] / 255, labels)


def batches(samples: int, ranks: int, seed: int, epoch: int, options: dict[str, Any]) -> Tensor:
    """The indices of the whole batches of an epoch, as steps x ranks x batch."""
    steps, orders = min(samples, MIXED_SAMPLES_MAX) // (ranks * BATCH), []
    arguments = {name: value for name, value in options.items() if name != "state"}
    for rank in range(ranks):
        # The sampler adds the epoch to the seed, so neighbouring seeds would share orders.
        sampler = ResumableSampler(Length(samples), ranks, rank, seed=seed * EPOCHS, **arguments)
        if "state" in options:
            sampler.load_state_dict({**sampler.state_dict(), **options["state"]})
        sampler.set_epoch(epoch)
        orders.append(torch.tensor(list(islice(sampler, steps * BATCH))).view(steps, BATCH))
    return torch.stack(orders, 1)


def distinct(labels: Tensor) -> float:
    """The mean number of classes along the last dimension."""
    return 1 + float((labels.sort().values.diff() != 0).sum(-1).float().mean())


def skew(labels: Tensor) -> float:
    """The mean share of a batch that would need another label to make its ten classes equally frequent."""
    return float((nn.functional.one_hot(labels, 10).float().mean(-2) - 0.1).abs().sum(-1).mean() / 2)


def accuracy(train: Images, test: Images, steps: Tensor, seed: int) -> float:
    """In percent, after SGD with a rate that falls linearly to zero."""
    torch.manual_seed(seed)
    model = Model()
    parameters, rate = list(model.parameters()), 0.1 * steps.shape[1] ** 0.5
    for step, indices in enumerate(steps):
        pixels = train.pixels.index_select(0, indices.flatten()).view(*indices.shape, -1)
        gradients = torch.autograd.grad(nn.functional.cross_entropy(model(pixels), train.labels[indices]), parameters)
        with torch.no_grad():
            for parameter, gradient in zip(parameters, gradients):
                parameter.sub_(gradient, alpha=rate * (1 - step / len(steps)))
    return 100 * float((model.eval()(test.pixels[None]).argmax(1) == test.labels).float().mean())


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*cells: str) -> None:
    print()
    print_row(*cells)
    print("|---" * len(cells) + "|")


def fashion_mnist(directory: Path, seeds: int) -> None:
    train, test = read_images(directory, "train"), read_images(directory, "t10k")
    orders = dict(FULL_SHUFFLES)
    for size, window in ((110, 256), (12, 256), (12, 64), (12, 16)):
        orders[f"{window} MiB, samples of {size} KB"] = {"window": f"{window}MiB", "sample_bytes": f"{size}KB"}
    orders["as stored"] = {"shuffle": False}
    print_header("order", "ranks", "classes in a batch", "label skew", "accuracy, %")
    for ranks in RANKS:
        for name, options in orders.items():
            trainings = [
                torch.cat([batches(len(train.labels), ranks, seed, epoch, options) for epoch in range(EPOCHS)])
                for seed in range(seeds)
            ]
            labels = train.labels[torch.cat(trainings)]
            results = [accuracy(train, test, steps, seed) for seed, steps in enumerate(trainings)]
            mix = f"{distinct(labels):.1f}", f"{skew(labels):.2f}"
            print_row(name, ranks, *mix, f"{mean(results):.1f} ± {stdev(results):.1f}")


def imagenet_shape() -> None:
    orders = dict(FULL_SHUFFLES)
    for window in ("2 GiB", "1 GiB", "256 MiB", "64 MiB"):
        orders[window] = {"window": window, "sample_bytes": "110KB"}
    print_header("order", "1 rank: classes in 32", "8 ranks: classes in the 32 of a rank", "8 ranks: classes in all 256")
    for name, options in orders.items():
        one, eight = (batches(IMAGENET_SAMPLES, ranks, 0, 0, options) * IMAGENET_CLASSES // IMAGENET_SAMPLES for ranks in RANKS)
        print_row(name, f"{distinct(one):.1f}", f"{distinct(eight):.1f}", f"{distinct(eight.flatten(1)):.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"), help="the files of Fashion-MNIST")
    parser.add_argument("--seeds", type=int, default=5, help="trainings for each row, at least 2")
    arguments = parser.parse_args()
    if not (arguments.data / "train-images-idx3-ubyte.gz").exists():
        parser.error(f"{arguments.data} lacks Fashion-MNIST: install dataset-fashion-mnist, or pass --data")
    if arguments.seeds < 2:
        parser.error("--seeds is at least 2")
    fashion_mnist(arguments.data, arguments.seeds)
    imagenet_shape()


if __name__ == "__main__":
    main()
