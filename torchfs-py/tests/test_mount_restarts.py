"""A training on a mount whose server is killed again and again, and upgraded."""

import json
import mmap
import os
import random
import signal
import subprocess
import time
from pathlib import Path

import torch
from cluster import BINARY
from programs import run_ranks
from torch.utils.data import DataLoader

import torchfs

SAMPLES, BATCH, EPOCHS, KILLS = 256, 4, 2, 50


def make_data(root):
    (root / "samples").mkdir(parents=True)
    for number in range(SAMPLES):
        (root / f"samples/{number:03}").write_bytes(random.Random(number).randbytes(3000))
    (root / "labels").write_bytes(random.Random(0).randbytes(SAMPLES * 4096))


def train(root, after_step=lambda epoch, step: None):
    torch.manual_seed(0)
    with open(root / "labels", "rb") as file:
        labels = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)

    def sample(content, path):
        return torch.tensor(list(content[:16])) / 255, torch.tensor([labels[int(path[-3:]) * 4096] / 255])

    data = torchfs.file_dataset(root / "samples", sample)
    loader = DataLoader(data, BATCH, sampler=torchfs.ResumableSampler(data), num_workers=2)
    loader = torchfs.announce(loader, name="restarted") if torchfs.find_mount(root) else loader
    model = torch.nn.Linear(16, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with open(root / "log", "a") as log:
        for epoch in range(EPOCHS):
            loader.sampler.set_epoch(epoch)
            for step, (inputs, targets) in enumerate(loader):
                optimizer.zero_grad()
                loss = torch.nn.functional.mse_loss(model(inputs), targets)
                loss.backward()
                optimizer.step()
                print(epoch, step, loss.item(), file=log, flush=True)
                after_step(epoch, step)
    return (root / "log").read_text()


def test_a_training_survives_kills_and_an_upgrade_and_its_order_is_followed_again(cluster, tmp_path):
    make_data(local := tmp_path / "restarted")
    cluster.put(local)
    with cluster.mount("-o", "restarts=100") as point:
        mount, followed = torchfs.find_mount(point), []

        def disturb(epoch, step):
            if epoch == 0 and step < KILLS:
                os.kill(int(os.getxattr(point, "system.torchfs.pid")), signal.SIGKILL)
                while mount.stats()["restarts"]["count"] <= step:
                    time.sleep(0.01)
            elif (epoch, step) == (1, 10):
                subprocess.run([BINARY, "mount", "--upgrade", point], check=True)
                # Longer than the loader trusts its last answer.
                time.sleep(0.5)
            elif (epoch, step) == (1, 30):
                followed.extend((each["epoch"], each["entries"], each["read"]) for each in mount.announced()["epochs"])

        [(log, followed)] = run_ranks(lambda: (train(Path(point, "restarted"), disturb), followed))
        assert json.loads(cluster.run("stats", point, "--json"))["restarts"]["count"] == KILLS + 1
    assert log == run_ranks(lambda: train(local))[0] == cluster.run("cat", "/restarted/log")
    epoch, entries, read = followed[0]
    assert epoch == 1 and SAMPLES / 2 < entries < SAMPLES and read > 0
