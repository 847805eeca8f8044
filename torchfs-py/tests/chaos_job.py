"""A job for test_job_chaos.py: `chaos_job.py KIND DIRECTORY SHARD FOLDER`.

Like a real job, it repeats a write that fails, and skips a sample that it cannot read. It notes each success in FOLDER/ledger,
and its writers wait halfway until FOLDER/go exists.
"""

import io
import multiprocessing
import os
import random
import sys
import tarfile
import time
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress

import torchfs
from torchfs.filesystem import TorchFileSystem

FILES = 16
SAMPLES = 48


def content(name):
    generator = random.Random(name)
    return generator.randbytes(generator.choice([0, 10, 3000, 3000, 70_000]))


def shard(numbers):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        for number in numbers:
            member = tarfile.TarInfo(f"{number}.bin")
            member.size = len(sample := content(member.name) + b".")
            archive.addfile(member, io.BytesIO(sample))
    return data.getvalue()


def note(*words):
    with open(f"{sys.argv[4]}/ledger", "a") as ledger:
        ledger.write(" ".join(map(str, words)) + "\n")


def halfway():
    note("waits")
    deadline = time.monotonic() + 300
    while not os.path.exists(f"{sys.argv[4]}/go"):
        assert time.monotonic() < deadline
        time.sleep(0.005)


def repeated(action):
    with suppress(OSError):
        return action()
    return action()


def write(name, mode="wb", data=None):
    with TorchFileSystem().open(f"{sys.argv[2]}/{name}", mode) as file:
        file.write(content(name) if data is None else data)


def check(index, number, sample):
    note("sample", "right" if sample == content(index.names[number]) + b"." else "WRONG")


def step(index, number):
    if number >= FILES // 2:
        halfway()
    with suppress(OSError):
        check(index, 3 * number, torchfs.record_dataset(index)[3 * number])
    repeated(lambda: write(f"file-{number}"))
    note("closed", f"file-{number}")


def pool(index, method):
    with multiprocessing.get_context(method).Pool(2) as workers:
        workers.starmap(step, [(index, number) for number in range(FILES)], chunksize=1)


def executor(index):
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as workers:
        list(workers.map(step, [index] * FILES, range(FILES)))


def threads(index):
    """The main thread saves checkpoints in transactions and appends to a log, while others write."""
    fs = TorchFileSystem()

    def save(name):
        with fs.transaction:
            write(name)

    with ThreadPoolExecutor(2) as workers:
        steps = [workers.submit(step, index, number) for number in range(FILES)]
        for number in range(4):
            if number == 2:
                halfway()
            repeated(lambda name=f"checkpoint-{number}": save(name))
            note("closed", f"checkpoint-{number}")
            repeated(lambda line=b"%d\n" % number: write("log", "ab", line))
            note("logged", number)
        for each in steps:
            each.result()


def rank(index, number):
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp

    from torchfs.checkpoint import CheckpointWriter

    dist.init_process_group("gloo", init_method=f"file://{sys.argv[4]}/group", rank=number, world_size=2)
    dataset = torchfs.record_dataset(index)
    sampler = torchfs.ResumableSampler(dataset)
    loader = torchfs.announce(torch.utils.data.DataLoader(dataset, 4, sampler=sampler, num_workers=1, collate_fn=list))
    for epoch in range(2):
        if epoch:
            halfway()
        sampler.set_epoch(epoch)
        with suppress(OSError):
            samples = [sample for batch in loader for sample in batch]
            known = {content(name) + b"." for name in index.names}
            note("sample", "right" if len(samples) == SAMPLES // 2 and known.issuperset(samples) else "WRONG")
        writer = CheckpointWriter(f"torchfs://{sys.argv[2]}/epoch-{epoch}")
        dcp.save({f"rank-{number}": torch.full((1000,), epoch)}, storage_writer=writer)
        note("saved", epoch)
        repeated(lambda name=f"metrics-{number}-{epoch}": write(name))
        note("closed", f"metrics-{number}-{epoch}")


def ranks(index):
    import torch.distributed.checkpoint
    import torch.multiprocessing

    torch.multiprocessing.start_processes(lambda number: rank(index, number), nprocs=2, start_method="fork")


def main():
    warnings.simplefilter("ignore")
    index = torchfs.tar_records(f"torchfs://{sys.argv[3]}")
    kind = sys.argv[1]
    if kind in ("fork", "spawn"):
        pool(index, kind)
    else:
        {"executor": executor, "threads": threads, "ranks": ranks}[kind](index)
    # In the other jobs, only workers write.
    if kind not in ("spawn", "executor"):
        repeated(lambda: write("_SUCCESS"))
        note("closed", "_SUCCESS")
    note("done")


if __name__ == "__main__":
    main()
