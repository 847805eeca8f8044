"""Measures repair, scrubbing, compaction, node replacement and imports on a busy machine. Started by run.sh."""

import argparse
import contextlib
import filecmp
import json
import os
import random
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(REPOSITORY / "tests" / "suites"))
from cluster import Cluster  # noqa: E402
from harness import Failed, end_with_all, expect, run, wait_until  # noqa: E402

GIB, MIB, BLOCK = 1 << 30, 1 << 20, 1 << 16
DEADLINE_SECONDS = 3600
# Storage nodes of `repair`, and the data and parity shards of a stripe.
STORES, DATA, PARITY = 8, 4, 2
REPAIR_AFTER_SECONDS = 5
# The most that precedes the content of a shard file (docs/internals/on-disk-format.md).
HEADER_BYTES = 512 + 32 * 64


def main():
    options = arguments()
    end_with_all()
    with tempfile.TemporaryDirectory(prefix="maintenance-", dir=options.directory) as disk:
        os.environ["TMPDIR"] = tempfile.tempdir = disk
        for name in options.cases or CASES:
            try:
                result = CASES[name](options)
            except Failed as why:
                sys.exit(f"{name}: {why}")
            print(json.dumps({"case": name, **result}), flush=True)


def arguments():
    parser = argparse.ArgumentParser(prog="run.sh", description="Prints one line of JSON for each case.")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"one or more of: {', '.join(CASES)} (default: all)")
    parser.add_argument("--gib", type=float, default=4, metavar="N", help="shards on each node of `repair` (default 4)")
    parser.add_argument("--files", type=float, default=1, metavar="FACTOR", help="factor for the number of files in the other cases")
    parser.add_argument("--directory", type=Path, metavar="DIR", help="where the clusters are created (default: $TMPDIR)")
    parser.add_argument("--binary", type=Path, default=REPOSITORY / "target/release/torchfs", help="the torchfs to run")
    # The Raft log grows until its purge after 20,000 entries, so a run must include several purges.
    parser.add_argument("--minutes", type=int, default=90, metavar="N", help="duration of `churn` (default 90)")
    parser.add_argument("--metas", type=int, default=3, metavar="N", help="metadata nodes of `churn` (default 3)")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown: {', '.join(unknown)}")
    if not options.binary.exists():
        parser.error(f"{options.binary} is missing: cargo build --release, or --binary")
    options.binary = options.binary.resolve()
    return options


@contextlib.contextmanager
def started(options, **settings):
    cluster = Cluster(options.binary, **settings)
    try:
        cluster.wait_until_whole()
        yield cluster
        cluster.close()
    finally:
        cluster.end(keep_logs=False)


def make(directory, files, size):
    """Creates files with random content, a thousand in each directory."""
    noise = random.Random(1).randbytes(size + files)
    for number in range(files):
        path = directory / f"{number // 1000:04}" / f"{number:07}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(noise[number:number + size])


def drop_page_cache():
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")


def timed(work):
    begin = time.monotonic()
    work()
    return time.monotonic() - begin


def get(cluster, path):
    """The seconds that `torchfs get -r` needs into memory."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        return timed(lambda: cluster.torchfs("get", "-r", path, Path(memory) / "files", deadline=DEADLINE_SECONDS))


def shard_files(cluster, number):
    return sorted((cluster.directory / f"store-{number}" / "data").glob("*/*"))


# --- The cases


def repair(options):
    """One of eight storage nodes is lost for good; then a second one while a client reads."""
    with started(options, stores=STORES, meta_options=["--repair-after", f"{REPAIR_AFTER_SECONDS}s"]) as cluster:
        files = round(options.gib * STORES * DATA / (DATA + PARITY) * GIB / (64 * MIB))
        for batch in range(0, files, 16):
            with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
                make(Path(memory) / "files", min(16, files - batch), 64 * MIB)
                cluster.torchfs("put", "-r", Path(memory) / "files", f"/{batch}", deadline=DEADLINE_SECONDS)
        baseline = rebuild_rate(cluster)
        idle_read = statistics.median(get(cluster, "/0") for _ in range(3))
        result = {"program_mib_s": baseline / MIB}
        result["idle_mib_s"] = lose(cluster, STORES)["rate"] / MIB
        result["ratio"] = result["idle_mib_s"] / result["program_mib_s"]
        busy = lose(cluster, STORES - 1, lambda: get(cluster, "/0"))
        result["busy_mib_s"] = busy["rate"] / MIB
        result["read_ratio"] = idle_read / statistics.median(busy["readings"])
        result["readings"] = len(busy["readings"])
        del cluster.stores[-2:]
        return result


def rebuild_rate(cluster):
    """Bytes per second of a program that reads four shards and writes a fifth one durably, in shard files."""
    drop_page_cache()
    sources = zip(*(shard_files(cluster, number) for number in range(1, DATA + 1)))
    target, written = cluster.directory / "rebuilt", 0
    target.mkdir()
    begin = time.monotonic()
    for number, shards in enumerate(sources):
        for shard in shards:
            content = shard.read_bytes()
        with open(target / str(number), "wb") as file:
            file.write(content)
            file.flush()
            os.fdatasync(file.fileno())
        written += len(content)
        if written >= GIB:
            break
    seconds = time.monotonic() - begin
    shutil.rmtree(target)
    return written / seconds


def lose(cluster, number, meanwhile=None):
    """Removes a storage node with its data. Returns the rate at which its shards are restored elsewhere."""
    lost = sum(file.stat().st_size for file in shard_files(cluster, number))
    drop_page_cache()
    cluster.stores[number - 1].end()
    shutil.rmtree(cluster.directory / f"store-{number}")
    begin = time.monotonic() + REPAIR_AFTER_SECONDS
    wait_until("stripes are degraded", lambda: (status := cluster.status()) and status["degraded_stripes"])
    readings = []
    while not (status := cluster.status()) or status["degraded_stripes"]:
        expect(time.monotonic() < begin + DEADLINE_SECONDS, f"the repair does not end: {status}")
        if meanwhile:
            readings.append(meanwhile())
        else:
            time.sleep(0.2)
    return {"rate": lost / (time.monotonic() - begin), "readings": readings}


def scrub(options):
    """One percent of all blocks are altered on the disks. One pass over all shards has to find and repair them."""
    with started(options) as cluster, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        source, copy = Path(memory) / "files", Path(memory) / "copy"
        make(source, round(32 * options.files), 32 * MIB)
        cluster.torchfs("put", "-r", source, "/files", deadline=DEADLINE_SECONDS)
        altered = sum(alter(file) for number in range(1, 7) for file in shard_files(cluster, number))
        seconds = timed(lambda: verify_all(cluster))
        found = bad_shards(cluster)
        begin = time.monotonic()
        wait_until("all shards are whole", lambda: is_safe(cluster), deadline=DEADLINE_SECONDS)
        repair_seconds = time.monotonic() - begin
        verify_all(cluster)
        left = bad_shards(cluster)
        cluster.torchfs("get", "-r", "/files", copy, deadline=DEADLINE_SECONDS)
        names = [str(file.relative_to(source)) for file in source.rglob("*") if file.is_file()]
        _, different, missing = filecmp.cmpfiles(source, copy, names, shallow=False)
        return {"altered_blocks": altered, "shards_found": found, "scrub_s": seconds, "repair_s": repair_seconds,
                "bad_in_second_pass": left, "files": len(names), "different_files": len(different) + len(missing)}


def alter(file):
    """Changes one byte in one percent of the blocks of a shard. Returns how many."""
    blocks = [at for at in range(HEADER_BYTES, file.stat().st_size, BLOCK) if random.random() < 0.01]
    with open(file, "r+b") as shard:
        for at in blocks:
            shard.seek(at)
            byte = shard.read(1)[0]
            shard.seek(at)
            shard.write(bytes([byte ^ 0xFF]))
    return len(blocks)


def scrub_rows(cluster):
    return [line.replace(",", "").split() for line in cluster.torchfs("scrub").splitlines()[1:]]


def verify_all(cluster):
    cluster.torchfs("scrub", "--now")
    wait_until("all shards are verified", lambda: all(row[2] == "done" for row in scrub_rows(cluster)), deadline=DEADLINE_SECONDS)


def bad_shards(cluster):
    return sum(int(row[5]) for row in scrub_rows(cluster))


def is_safe(cluster):
    status = cluster.status()
    return status and not status["bad_shards"] and not status["degraded_stripes"]


def compaction(options):
    """Files that were written one by one, before and after compaction."""
    files = round(100_000 * options.files)
    with started(options) as cluster:
        mount = cluster.mount("mount")
        directories = [mount.point / "files" / f"{number:04}" for number in range(-(-files // 1000))]
        noise = random.Random(1).randbytes(16 * 1024 + 1000)

        def write(directory):
            directory.mkdir(parents=True)
            for number in range(1000):
                (directory / f"{number:04}").write_bytes(noise[number:number + 16 * 1024])

        with ThreadPoolExecutor(8) as writers:
            writing = timed(lambda: list(writers.map(write, directories)))
        before = cold_reads(cluster, mount, "/files")
        seconds = timed(lambda: cluster.torchfs("compact", "/", deadline=DEADLINE_SECONDS))
        after = cold_reads(cluster, mount, "/files")
        with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
            make(Path(memory) / "files", files, 16 * 1024)
            cluster.torchfs("put", "-r", Path(memory) / "files", "/imported", deadline=DEADLINE_SECONDS)
        return {"files": files, "write_s": writing, "compact_s": seconds, "before": before, "after": after,
                "imported": cold_reads(cluster, mount, "/imported"),
                "speedup": {reader: before[f"{reader}_s"] / after[f"{reader}_s"] for reader in ("get", "mount")}}


def cold_reads(cluster, mount, path):
    """The space of all files, and the seconds to read some in directory order: by `get -r`, and by one reader on a mount."""
    status = cluster.status()
    mount.remount()
    drop_page_cache()
    result = {"stored_ratio": status["stored_bytes"] / status["bytes"], "get_s": get(cluster, path)}
    drop_page_cache()
    directories = sorted((mount.point / path[1:]).iterdir())
    read = lambda: sum(len(file.read_bytes()) for directory in directories for file in sorted(directory.iterdir()))  # noqa: E731
    return {**result, "mount_s": timed(read)}


def replacement(options):
    """A metadata node and a storage node are replaced while a mount reads an epoch from the cluster."""
    with started(options) as cluster, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        make(Path(memory) / "files", round(20_000 * options.files), 64 * 1024)
        cluster.torchfs("put", "-r", Path(memory) / "files", "/files", deadline=DEADLINE_SECONDS)
        mount = cluster.mount("mount", ["--cache-size", "64M"])
        waits, enough = [], threading.Event()

        def read():
            paths = sorted(file for file in (mount.point / "files").rglob("*") if file.is_file())
            while not enough.is_set():
                random.shuffle(paths)
                for path in paths:
                    waits.append((timed(path.read_bytes), steps[-1]))
                    if enough.is_set():
                        return

        steps = ["before"]
        with ThreadPoolExecutor(1) as reader:
            reading = reader.submit(read)
            try:
                time.sleep(10)
                replace_nodes(cluster, steps)
                time.sleep(5)
            finally:
                enough.set()
            reading.result()
        longest = {step: round(max(wait for wait, during in waits if during == step), 3) for step in steps if any(during == step for _, during in waits)}
        return {"reads": len(waits), "longest_wait_s": max(wait for wait, _ in waits), "by_step": longest}


def replace_nodes(cluster, steps):
    address = cluster.environment["TORCHFS_META"].split(":")[0]
    steps.append("remove the leader")
    leader = cluster.status()["leader"]["id"]
    cluster.torchfs("meta", "remove", leader)
    cluster.metas[leader - 1].process.wait(60)
    steps.append("add a metadata node")
    line = next(line for line in cluster.torchfs("meta", "add", f"{address}:7104").splitlines() if "--join" in line or "--id" in line)
    words = shlex.split(line)
    words = words[words.index("meta"):]
    # `node` has a directory of its own.
    del words[words.index("--data"):words.index("--data") + 2]
    cluster.metas[leader - 1] = cluster.node("meta-4", *words)
    wait_until("the new node votes", cluster.is_whole, deadline=300)
    steps.append("add a storage node")
    cluster.add_store()
    wait_until("the new storage node is up", cluster.is_whole)
    steps.append("drain a storage node")
    cluster.torchfs("node", "drain", "1", "--wait", deadline=DEADLINE_SECONDS)
    steps.append("stop the drained node")
    cluster.stores.pop(0).end()
    steps.append("after")


def load(options):
    """A million small files are imported while two other processes keep both cores busy."""
    files = round(1_000_000 * options.files)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory, tempfile.TemporaryDirectory() as data:
        make(Path(memory) / "files", files, 1024)
        environment = {**os.environ, "TORCHFS_CREDENTIALS": f"{data}/cluster/credentials", "TORCHFS_META": "127.0.0.1:7100"}
        with open(f"{data}/log", "wb") as log:
            up = subprocess.Popen([options.binary, "up", "--data", f"{data}/cluster"], stdout=log, stderr=log)
        torchfs = lambda *words, **more: run(options.binary, *words, env=environment, **more)  # noqa: E731
        burners = []
        try:
            status = lambda: json.loads(torchfs("status", "--json", codes=(0, 6, 7, 11), deadline=60) or "null")  # noqa: E731
            wait_until("the cluster is up", lambda: "torchfs" in Path(f"{data}/log").read_text() and is_up(status))
            burners = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2)]
            put = subprocess.Popen([options.binary, "put", "-q", "-r", f"{memory}/files", "/files"], env=environment)
            begin, down, degraded, failed = time.monotonic(), 0, 0, 0
            while put.poll() is None:
                time.sleep(5)
                try:
                    seen = status()
                    down += any(store["state"] != "up" for store in seen["stores"])
                    degraded = max(degraded, seen["degraded_stripes"])
                except (Failed, ValueError):
                    failed += 1
            seconds, last = time.monotonic() - begin, status()
            return {"exit": put.returncode, "files": last["files"], "expected": files, "seconds": seconds, "polls_with_a_node_down": down,
                    "degraded_stripes": max(degraded, last["degraded_stripes"]), "status_failed": failed}
        finally:
            for burner in burners:
                burner.kill()
            up.send_signal(signal.SIGINT)
            up.wait(60)


def churn(options: argparse.Namespace) -> dict[str, object]:
    """Stores and deletes 1,000 files every second. Samples the largest metadata node once a minute."""
    # As in a pod without a limit, nodes have their smallest buffers, which fill soonest.
    os.environ["KUBERNETES_SERVICE_HOST"] = ""
    with started(options, meta_count=options.metas) as cluster, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        del os.environ["KUBERNETES_SERVICE_HOST"]
        make(Path(memory), 1000, 1000)
        cluster.torchfs("policy", "set", "/", "--keep-deleted", "10s")
        files, begin, resident, stored, inodes = 0, time.monotonic(), [], [], []
        for minute in range(1, options.minutes + 1):
            while (now := time.monotonic()) < begin + 60 * minute:
                cluster.torchfs("put", "-r", memory, "/files")
                cluster.torchfs("rm", "-r", "/files")
                files += 1000
                time.sleep(max(0, now + 1 - time.monotonic()))
            pages = [int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1]) for node in cluster.metas]
            sizes = [subprocess.run(["du", "-sm", cluster.directory / node.name], capture_output=True) for node in cluster.metas]
            resident.append(max(pages) * os.sysconf("SC_PAGE_SIZE") // MIB)
            stored.append(max(int(size.stdout.split()[0]) for size in sizes))
            inodes.append(json.loads(cluster.torchfs("df", "--json"))["inodes"])
            print(f"minute {minute}: {files} files, {resident[-1]} MiB of memory, {stored[-1]} MiB of disk", file=sys.stderr)
        return {"files": files, "memory_mib": resident, "disk_mib": stored, "inodes": inodes}


def is_up(status):
    try:
        return all(store["state"] == "up" for store in status()["stores"])
    except (Failed, ValueError):
        return False


CASES = {case.__name__: case for case in (repair, scrub, compaction, replacement, load, churn)}

if __name__ == "__main__":
    main()
