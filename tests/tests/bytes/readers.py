"""The readers that need Python. It takes a request as JSON, and prints the length and the bytes of each read."""

import json
import mmap
import os
import sys


def read_mount(reader, reads, mountpoint):
    files = {path: os.open(mountpoint + path, os.O_RDONLY) for path in {path for path, _, _ in reads}}
    if reader == "read":
        return [os.pread(files[path], length, offset) for path, offset, length in reads]
    maps = {path: mmap.mmap(file, 0, prot=mmap.PROT_READ) for path, file in files.items()}
    return [maps[path][offset:offset + length] for path, offset, length in reads]


def read_urls(request, reads):
    import torchfs

    def in_batches(items, dataset=None):
        ordered = torchfs.announce_order(items, dataset, name=request["order"]) if request["is_announced"] else iter(items)
        for start in range(0, len(items), 4):
            yield [next(ordered) for _ in items[start:start + 4]]

    def samples(dataset, indices):
        return [sample for batch in in_batches(indices, dataset) for sample in dataset.__getitems__(batch)]

    reader = request["reader"]
    source = "torchfs://" + request["source"]
    indices = [read["sample"] for read in request["reads"]]
    reads = [("torchfs://" + path, offset, length) for path, offset, length in reads]
    urls = [url for url, _, _ in reads]
    if reader == "read_many of files":
        return [content for batch in in_batches(urls) for content in torchfs.read_many(batch)]
    if reader == "read_many of ranges":
        return torchfs.read_many(reads)
    if reader == "record_dataset":
        return samples(torchfs.record_dataset(reads), list(range(len(reads))))
    if reader == "file_dataset":
        return samples(torchfs.file_dataset(source), indices)
    if reader == "tar_records":
        return samples(torchfs.record_dataset(torchfs.tar_records(source)), indices)
    if reader == "line_records":
        return [line.encode() for line in samples(torchfs.record_dataset(torchfs.line_records(source)), indices)]

    fs = torchfs.filesystem.TorchFileSystem()
    if reader == "fsspec cat_ranges":
        return fs.cat_ranges(urls, [offset for _, offset, _ in reads], [offset + length for _, offset, length in reads])
    assert reader == "fsspec open", reader
    files = {url: fs.open(url) for url in set(urls)}
    contents = []
    for url, offset, length in reads:
        files[url].seek(offset)
        contents.append(files[url].read(length))
    return contents


def main():
    request = json.load(sys.stdin)
    reads = [(read["path"], read["offset"], read["length"]) for read in request["reads"]]
    contents = read_mount(request["reader"], reads, sys.argv[1]) if sys.argv[1:] else read_urls(request, reads)
    for content in contents:
        sys.stdout.buffer.write(len(content).to_bytes(8, "little"))
        sys.stdout.buffer.write(content)


main()
