"""The training job of the story. `train.py` trains until /data/stop exists, and `train.py verify` only reads."""

import hashlib
import os
import sys
import time
from pathlib import Path

SAMPLES = 200
SAMPLE_BYTES = 100_000
RANKS = 2
DATA = Path("/data")


def content(number):
    return hashlib.shake_128(str(number).encode()).digest(SAMPLE_BYTES)


def read_uncached(path):
    """The next read asks the mount again."""
    with open(path, "rb") as file:
        data = file.read()
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return data


class Samples:
    paths = [DATA / "samples" / str(number) for number in range(SAMPLES)]

    def __len__(self):
        return SAMPLES

    def __getitem__(self, number):
        data = read_uncached(self.paths[number])
        assert data == content(number), f"sample {number} has wrong bytes"
        return list(data[:64])


def train(rank):
    import torch
    from torch.utils.data import DataLoader, DistributedSampler

    import torchfs

    samples = Samples()
    sampler = DistributedSampler(samples, num_replicas=RANKS, rank=rank)
    loader = DataLoader(samples, batch_size=10, sampler=sampler, collate_fn=lambda rows: torch.tensor(rows) / 255)
    torchfs.announce(loader, name=f"rank-{rank}", paths=samples.paths)
    model = torch.nn.Linear(64, 4096)
    checkpoint, unfinished = DATA / f"checkpoint-{rank}.pt", DATA / f"checkpoint-{rank}.new"
    epoch = 0
    while not (DATA / "stop").exists():
        sampler.set_epoch(epoch)
        for batch in loader:
            model(batch).square().mean().backward()
            with torch.no_grad():
                model.weight -= 0.01 * model.weight.grad
            model.zero_grad()
            # Stands for the work of a GPU, and leaves the processors to the cluster.
            time.sleep(0.4)
        with open(unfinished, "wb") as file:
            torch.save(model.state_dict(), file)
        unfinished.rename(checkpoint)
        assert torch.equal(torch.load(checkpoint)["weight"], model.weight), "the checkpoint has wrong bytes"
        print("finished epoch", epoch, flush=True)
        epoch += 1


if __name__ == "__main__":
    if sys.argv[1:] == ["verify"]:
        print("verified", len([Samples()[number] for number in range(SAMPLES)]))
    else:
        train(int(os.environ["JOB_COMPLETION_INDEX"]))
