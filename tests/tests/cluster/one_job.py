"""The Python side of one_job.rs. With a directory, it writes the datasets. Otherwise it forks the ranks of a job."""

import io
import json
import multiprocessing
import os
import socket
import sys
import tarfile
from pathlib import Path

import numpy

SAMPLE_BYTES = 8192


def write_datasets(root):
    random = numpy.random.default_rng(1)
    for split, count in ("train", 1536), ("val", 384):
        directory = root / split
        (directory / "files").mkdir(parents=True)
        samples = [random.bytes(SAMPLE_BYTES // 2).hex().encode() for _ in range(count)]
        with tarfile.open(directory / "members.tar", "w") as archive:
            for number, sample in enumerate(samples):
                (directory / f"files/{number:04}").write_bytes(sample)
                member = tarfile.TarInfo(f"{number:04}.txt")
                member.size = len(sample)
                archive.addfile(member, io.BytesIO(sample))
        numpy.save(directory / "array.npy", numpy.frombuffer(b"".join(samples), "uint16").reshape(count, 64, -1))


def dataset(form, split):
    import torchfs

    root = f"torchfs:///data@v1/{split}"
    if form == "Files":
        return torchfs.file_dataset(f"{root}/files")
    records = {
        "Members": lambda: torchfs.tar_records(f"{root}/members.tar"),
        "Tokens": lambda: torchfs.token_records(f"{root}/array.npy", 4097, stride=4096),
        "Rows": lambda: torchfs.npy_records(f"{root}/array.npy"),
    }
    return torchfs.record_dataset(records[form]())


def marks(batch):
    contents = map(bytes, batch)
    return [f"{content[:8].decode()} {len(content)} {content[-8:].decode()}" for content in contents]


def run_rank(launch, rank):
    from torch.utils.data import DataLoader

    import torchfs

    job = launch["job"]
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(launch["socket"])
    lines = connection.makefile("rw")

    def report(batch):
        print(json.dumps({"rank": rank, "samples": batch, "state": sampler.state_dict()}), file=lines, flush=True)
        return lines.readline()

    def loader(data, order):
        return torchfs.announce(DataLoader(data, launch["batch_size"], sampler=order, collate_fn=marks))

    train = dataset(job["form"], "train")
    sampler = torchfs.ResumableSampler(train, launch["ranks"], rank, seed=7, weights=[1], window=job["window"])
    if launch["state"]:
        sampler.load_state_dict(launch["state"])
    training = loader(train, sampler)
    validation = []
    if job["validates"]:
        val = dataset(job["form"], "val")
        validation = loader(val, torchfs.ResumableSampler(val, launch["ranks"], rank, shuffle=False))
    for epoch in range(sampler.epoch, launch["epochs"]):
        sampler.set_epoch(epoch)
        if not all(map(report, training)) or not all(map(report, validation)):
            return


def run_job(launch):
    # All ranks share one import of PyTorch.
    import torchfs.resumable  # noqa: F401

    ranks = [multiprocessing.get_context("fork").Process(target=run_rank, args=(launch, rank)) for rank in range(launch["ranks"])]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


if len(sys.argv) > 1:
    write_datasets(Path(sys.argv[1]))
else:
    run_job(json.loads(os.environ["JOB_LAUNCH"]))
