"""The jobs that need Python. Each line of the input is a call. A job has a process of its own, from `begin` to `end`."""

import ctypes
import json
import mmap
import os
import sys
import time
import traceback
import warnings
from itertools import islice, zip_longest
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler

# isort: split
import datasets

import torchfs


class Samples:
    def __init__(self, root, split, reads="reads"):
        self.root = root
        self.access = split["access"]
        self.reads = [[(root + it["path"], it["offset"], it["length"]) for it in sample] for sample in split[reads]]
        self.reads_files = split["names_files"] and split["kind"] != "Crops"
        self.kept = set() if split["kind"] == "KeptInMemory" else None

    def __len__(self):
        return len(self.reads)

    def __getitem__(self, index):
        if self.kept is not None:
            if index in self.kept:
                return 0
            self.kept.add(index)
        if self.access == "HeaderFirst":
            for path, offset, length in self.reads[index]:
                self.read_mount(path, offset, min(length, 348))
        read = self.read_url if self.root == "torchfs://" else self.read_mount
        for path, offset, length in self.reads[index]:
            assert len(read(path, offset, length)) == length
        return 0

    def read_url(self, url, offset, length):
        if self.access == "Buffered":
            with torchfs.filesystem.TorchFileSystem().open(url) as file:
                file.seek(offset)
                return file.read(length)
        return torchfs.read_many([url if self.reads_files else (url, offset, length)])[0]

    def read_mount(self, path, offset, length):
        with open(path, "rb", buffering=-1 if self.access == "Buffered" else 0) as file:
            if self.access == "Mapped":
                with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
                    return mapping[offset : offset + length]
            if self.access == "Exact":
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            if self.access == "FooterFirst":
                os.pread(file.fileno(), 1, offset + length - 1)
            file.seek(offset)
            return file.read(length)


class TableRows:
    def __init__(self, root, split):
        self.rows = datasets.load_from_disk(root + split["reads"][0][0]["path"])
        self.reads_all = split["kind"] == "ArrowRows"

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return len(self.rows[index] if self.reads_all else self.rows["caption"][index])


class Job:
    def __init__(self, request):
        os.environ.update(request["environment"])
        torch.manual_seed(1)
        self.request = request
        self.root = request["root"]
        self.loaders = [self.make_loader(split) for split in request["splits"]]

    def make_loader(self, split):
        is_table = split["kind"].startswith("Arrow")
        dataset = (TableRows if is_table else Samples)(self.root, split)
        sampler = DistributedSampler(dataset, 1, 0) if self.request["is_predictable"] else None
        loader = DataLoader(dataset, split["batch_samples"], not sampler, sampler, num_workers=self.request["workers"])
        if self.request["is_announced"]:
            torchfs.announce(loader, name=split["name"], **({} if is_table else self.named(split)))
        return loader

    def named(self, split):
        if split["kind"] == "ChangedProgram" and self.root != "torchfs://":
            return {"record": self.request["table"]}
        ranges = Samples(self.root, split, "named").reads
        return {"paths": [[path for path, _, _ in sample] for sample in ranges] if split["names_files"] else ranges}

    def load_model(self, request):
        if self.root == "torchfs://":
            torchfs.read_many([self.root + request["path"]])
        else:
            Path(self.root + request["path"]).read_bytes()

    def run_epoch(self, request):
        if self.request["renews_loaders"]:
            self.loaders = [self.make_loader(split) for split in self.request["splits"]]
        if self.root != "torchfs://" and not self.request["keeps_pages"]:
            self.empty_page_cache()
        passes = [self.steps(loader, split, request["epoch"]) for loader, split in zip(self.loaders, self.request["splits"])]
        for steps in [zip_longest(*passes)] if self.request["is_concurrent"] else passes:
            for _ in steps:
                self.wait_for_fetches()

    def steps(self, loader, split, epoch):
        if self.request["is_predictable"]:
            loader.sampler.set_epoch(epoch)
        yield from islice(loader, split["epoch_batches"] if split["kind"] == "ShortEpochs" else None)

    def wait_for_fetches(self):
        """So the prefetcher gets as far ahead as it may, however busy the machine is."""
        deadline = time.monotonic() + 60
        while torchfs.stats(self.root)["requests"]["in_flight"]:
            assert time.monotonic() < deadline
            time.sleep(0.002)

    def empty_page_cache(self):
        """As a dataset does that is larger than the memory. The kernel keeps pages that are mapped, so those go first."""
        for line in Path("/proc/self/maps").read_text().splitlines():
            if self.root in line:
                start, end = (int(address, 16) for address in line.split()[0].split("-"))
                ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)
        paths = {self.root + it["path"] for split in self.request["splits"] for sample in split["named"] for it in sample}
        for path in paths:
            for file in Path(path).glob("*.arrow") if os.path.isdir(path) else [path]:
                # An open for reading would count in the epochs of the mount.
                descriptor = os.open(file, os.O_RDONLY if os.statvfs(file).f_flag & os.ST_RDONLY else os.O_WRONLY)
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                os.close(descriptor)


def write_table(request):
    rows = range(request["rows"])
    columns = {"image": [os.urandom(request["value_bytes"]) for _ in rows], "caption": [f"caption {n} " * 20 for n in rows]}
    datasets.Dataset.from_dict(columns).save_to_disk(request["path"])


def record(request):
    torchfs.record_reads(Samples(request["root"], request["split"], "named"), request["table"], workers=1)


def begin(request):
    job = Job(request)
    while request["call"] != "end":
        print("done", flush=True)
        request = json.loads(sys.stdin.readline())
        if request["call"] != "end":
            getattr(job, request["call"])(request)


def main():
    datasets.disable_progress_bars()
    warnings.filterwarnings("ignore", "torchfs|This process .* is multi-threaded")
    # No call is sent before the last one is done, so no process reads ahead of another.
    while line := sys.stdin.readline():
        request = json.loads(line)
        if not (child := os.fork()):
            try:
                globals()[request["call"]](request)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        print("failed" if os.waitpid(child, 0)[1] else "done", flush=True)


main()
