"""Runs the sections of the benchmark, prints their tables, and writes them into the documents. Started by benches/run."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import machine
import plot
from harness import CACHE, REPOSITORY, end_with_all  # type: ignore[import-not-found,unused-ignore]
from options import DEFAULT_SYSTEMS, RANK_FRONT_ENDS, RUST_CACHES, add_flags, parse_flags

HERE = Path(__file__).resolve().parent
# The rows of the section `mounts` that the project's README repeats, beside the worst one.
README_ROWS = ("import images", "read the checkpoint", "cold epoch, 4 readers, announced", "warm epoch, read-only")
LINKS = ["--seconds", "8", "--files", "10000"]
TINY_LINKS = ["--seconds", "0.3", "--files", "200", "client:6:20", "crowd:6:2:2", "delay:6:20:20", "small:1000"]
TINY_GROUPS = ["--machines", "2", "--model", "4", "alone", "group"]
# The only network is loopback. When the shell ends, the kernel ends all processes and removes all mounts of a section.
ISOLATED = [
    *("unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm && "$@"; exit $?', "sh"),
]


@dataclass(frozen=True)
class Section:
    """A program that prints Markdown. It finds torchfs in $TORCHFS, and keeps its files in $TMPDIR and /dev/shm."""

    summary: str
    deadline_seconds: int


# These need a GPU, and name their own machine.
GPU_SECTIONS = {
    "gpu_weights": Section("saves and loads of a GPU's weights against Run:ai's streamer and s3torchconnector", 3600),
    "gpu_batches": Section("batches into a GPU that does not compute, against LitData", 3600),
    "gpu_training": Section("ResNet-50 from a cluster and a slow bucket, against LitData and s3torchconnector", 3600),
}
# These sections run jobs with PyTorch. Flags can make them much longer, and each job has a deadline of its own.
JOB_SECTIONS = {
    **GPU_SECTIONS,
    "loaders": Section("shuffled epochs against LitData, webdataset and the local disk", 3600),
    "prefetching": Section("fetched bytes, CPU time and the gain of announcing, for each kind of dataset", 3600),
    "checkpoints": Section("saves and loads of a model by URL against s3torchconnector", 3600),
    "stalls": Section("how long a checkpoint holds up Trainer and dcp.async_save on a limited link", 1800),
    "ceilings": Section("the throughput of one agent or mount on 96 emulated cores", 3600),
    "lazy_imports": Section("an epoch from a slow bucket against LitData's StreamingRawDataset", 3600),
    "bucket_mounts": Section("`torchfs mount` of a slow bucket against `rclone mount`: epochs, and the time to start", 3600),
    "text": Section("lines against streaming `datasets`, columns of Parquet, and the start of a mix", 1800),
    "corpora": Section("rows of Parquet against streaming `datasets`, large footers and groups, and decompression", 1800),
    "scattered": Section("samples without neighbours, as each machine of a large job reads them", 1800),
    "slices": Section("HDF5 slices and Arrow rows behind a delay, and a large table of recorded reads", 1800),
    "scale": Section("time to the first batch, and memory, as the number of files grows", 4 * 3600),
    "metadata": Section("listings, snapshots against cp -al, and single creates, as the tree grows", 4 * 3600),
    "changes": Section("single creates with and without the totals of quotas, and mkdirs beside idle agents", 1800),
    "restarts": Section("what the journal costs a mount, and the pause after a kill of its server", 1800),
    "index": Section("the start of a job on a snapshot, with a listing and with an index", 4 * 3600),
    "serial": Section("the work of an agent and a mount with eight ranks that more cores cannot share", 1800),
    "ranks": Section("the cost of a sample for one and eight ranks, with 128,000 and 1.28 million samples", 4 * 3600),
}
SECTIONS = {
    **JOB_SECTIONS,
    "mounts": Section("the same work on TorchFS, SeaweedFS and the local disk", 3600),
    "slow_cache": Section("a stream on a mount whose cache has a slow disk", 900),
    "writes": Section("small files and checkpoints through mounts, with and without write-back", 420),
    "epochs": Section("epochs that are larger than the cache, and epochs in memory", 600),
    "copies": Section("put, get and sync against cp", 300),
    "imports": Section("`torchfs sync` from a slow bucket against `rclone copy`", 900),
    "listing": Section("the listing of a million keys from a bucket with slow pages", 3600),
    "gateway": Section("the S3 gateway against MinIO: small and large objects, and a listing", 1800),
    "links": Section("limited links against plain TCP", 1200),
    "groups": Section("many machines with and without a cache group", 1200),
    "dlio": Section("DLIO's shapes of ResNet-50, CosmoFlow and RetinaNet, against the local disk", 1800),
    "large_namespace": Section("imports, snapshots, backups and new metadata nodes with 2 and 20 million files", 8 * 3600),
    "hits": Section("simulated hit rates of the policies", 90),
}
# These run only if they are named, and --write leaves them out.
FOR_MAINTAINERS = ("scale", "serial", "ranks", "imports", "large_namespace", *GPU_SECTIONS)
# These run the Python package of the baseline too.
WITH_BASELINE_PACKAGE = (
    "checkpoints",
    *("loaders", "prefetching", "ceilings", "lazy_imports", "text"),
    *("scattered", "scale", "metadata", "serial", "dlio"),
    *GPU_SECTIONS,
)


def arguments() -> argparse.Namespace:
    sections = "".join(f"  {name:17}{section.summary}\n" for name, section in SECTIONS.items())
    parser = argparse.ArgumentParser(
        prog="benches/run",
        description="Prints the tables of benches/README.md. All take two to three hours; run nothing else meanwhile.",
        epilog=f"sections:\n{sections}\n"
        "examples:\n"
        "  benches/run loaders --bytes 12000 --systems torchfs,litdata --runs 3\n"
        "  BASELINE=old/target/release/torchfs BASELINE_PACKAGE=old/torchfs-py/src benches/run loaders scale\n\n"
        "environment:\n"
        "  TORCHFS           the program to measure; default: cargo builds it\n"
        "  RUST_LOADER       the program of benches/loader; default: cargo builds it\n"
        "  BASELINE          another torchfs, for mounts, writes, listing and the sections in the next line\n"
        f"  BASELINE_PACKAGE  the directory that contains its Python package, for {', '.join(WITH_BASELINE_PACKAGE)}\n"
        "  WEED              the program of SeaweedFS; default: `weed` on PATH, else conda-forge's is installed\n"
        "  SERVERS           a directory with minio and rclone; default: that of tests/servers/install\n"
        "  PYTHON            a Python with PyTorch; default: that of torchfs-py/environment, which cannot use a GPU\n"
        "  TMPDIR            a directory on the disk to measure, with 15 GB free\n\n"
        f"`loaders`, `checkpoints`, `lazy_imports`, `text`, `corpora` and `gpu_*` install peers below {CACHE},\n"
        "and MinIO with tests/servers/install. `gateway`, `imports` and `bucket_mounts` install only those servers,\n"
        "and `dlio` packages of Debian.\n"
        "Requires root, /dev/fuse, /dev/net/tun, iproute2, bindfs, curl, zstd, a C compiler and 3 GB of memory for /dev/shm.",
        allow_abbrev=False,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"default: all but {', '.join(FOR_MAINTAINERS)}")
    parser.add_argument("--write", action="store_true", help="put the tables into benches/README.md and README.md")
    parser.add_argument("--tiny", action="store_true", help="try the benchmark itself; the figures mean nothing")
    add_flags(parser)
    options = parser.parse_args()
    options.sections = options.sections or [name for name in SECTIONS if name not in FOR_MAINTAINERS]
    if unknown := [name for name in options.sections if name not in SECTIONS]:
        parser.error(f"no section {', '.join(unknown)}: choose from {', '.join(SECTIONS)}")
    if options.write and (options.tiny or options.device == "cpu"):
        parser.error("the figures of --tiny and --device cpu do not belong in the documents")
    if options.write and (options.rows or options.only or options.only_large):
        parser.error("--write replaces whole tables: leave out --rows, --only and --only-large")
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        parser.error("needs root and /dev/fuse")
    if missing := [program for program in ("unshare", "ip", "tc") if not shutil.which(program)]:
        parser.error(f"{', '.join(missing)} not found: install util-linux and iproute2")
    for variable in ("TORCHFS", "BASELINE"):
        if (given := os.environ.get(variable)) and not shutil.which(given):
            parser.error(f"{variable} is {given}, which is no program")
    if os.environ.get("BASELINE"):
        has_package = Path(os.environ.get("BASELINE_PACKAGE") or os.devnull, "torchfs/__init__.py").exists()
        if not has_package and set(WITH_BASELINE_PACKAGE) & set(options.sections):
            parser.error("BASELINE needs its Python package: set BASELINE_PACKAGE to torchfs-py/src of its sources")
    elif any(name.startswith("baseline") for name in options.systems or ()):
        parser.error("--systems names the baseline: set BASELINE and BASELINE_PACKAGE")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")
    return options


def torchfs_program() -> str:
    if given := os.environ.get("TORCHFS"):
        return os.path.abspath(shutil.which(given) or given)
    if subprocess.run(["cargo", "build", "--release", "-p", "torchfs-cli"], cwd=REPOSITORY, check=False).returncode:
        sys.exit("cargo could not build torchfs")
    return str(REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "release/torchfs")


def rust_loader() -> str:
    if given := os.environ.get("RUST_LOADER"):
        return os.path.abspath(given)
    # Together, both have the same features of all libraries.
    subprocess.run(["cargo", "build", "--release", "-p", "torchfs-cli", "-p", "torchfs-bench-loader"], cwd=REPOSITORY, check=True)
    return str(REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "release/torchfs-bench-loader")


def index_generator() -> str:
    if given := os.environ.get("INDEX_GENERATOR"):
        return given
    command = ["cargo", "bench", "-p", "torchfs-benches", "--bench", "generated_index", "--no-run", "--message-format=json"]
    built = map(json.loads, subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines())
    return next(str(each["executable"]) for each in built if each.get("target", {}).get("name") == "generated_index")


def weed_program() -> str:
    """Returns an empty text if SeaweedFS cannot be installed. The section then measures the others, and fails."""
    installed = CACHE / "seaweedfs/bin/weed"
    if found := os.environ.get("WEED") or shutil.which("weed"):
        return os.path.abspath(shutil.which(found) or found)
    conda = shutil.which("micromamba") or shutil.which("mamba") or shutil.which("conda")
    if conda and not installed.exists():
        print(f"installing SeaweedFS into {installed.parents[1]}", file=sys.stderr)
        create = [conda, "create", "--quiet", "--yes", "--prefix", installed.parents[1], "--override-channels"]
        subprocess.run([*create, "--channel", "conda-forge", "seaweedfs"], stdout=sys.stderr, timeout=900, check=False)
    return str(installed) if installed.exists() else ""


def installed_servers() -> str:
    if given := os.environ.get("SERVERS"):
        return os.path.abspath(given)
    return subprocess.check_output([REPOSITORY / "tests/servers/install"], text=True).strip()


def torch_python(section: str) -> str:
    # A machine with a GPU need not have the libraries of the tests.
    if section in GPU_SECTIONS and (given := os.environ.get("PYTHON")):
        return os.path.abspath(shutil.which(given) or given)
    return subprocess.check_output([REPOSITORY / "torchfs-py/environment"], text=True).strip()


def loader_libraries(python: str) -> Path:
    """Returns a directory for PYTHONPATH with the libraries of the peers. The environment of `python` does not change."""
    pins = HERE / "loader-pins.txt"
    installed = CACHE / f"loaders-{hashlib.sha256(pins.read_bytes() + python.encode()).hexdigest()[:12]}"
    if not (installed / "complete").exists():
        print(f"installing the peers into {installed}", file=sys.stderr)
        install = [python, "-m", "pip", "install", "--quiet", "--root-user-action=ignore", "--no-deps", "--upgrade"]
        subprocess.run([*install, "--target", installed, "--requirement", pins], stdout=sys.stderr, timeout=900, check=True)
        (installed / "complete").touch()
    return installed


def prepare(name: str, torchfs: str, is_tiny: bool) -> list[str]:
    """Installs what a section needs, while there is a network. Returns its command."""
    if name == "links":
        return [str(HERE.parent / "links/run.sh"), "--binary", torchfs, *(TINY_LINKS if is_tiny else LINKS)]
    if name == "groups":
        return [str(HERE.parent / "links/groups.sh"), "--binary", torchfs, *(TINY_GROUPS if is_tiny else [])]
    if name == "dlio":
        script = str(HERE.parent / "dlio/run.sh")
        subprocess.run([script, "--help"], stdout=subprocess.DEVNULL, timeout=1800, check=True)
        flags = parse_flags()
        command = [script, "--binary", torchfs, "--quick", "--schedule", "--accelerators", "0"]
        if baseline := os.environ.get("BASELINE"):
            command += ["--baseline", baseline, os.environ["BASELINE_PACKAGE"]]
        if flags.no_compute:
            command.append("--no-compute")
        return [*command, *(flags.shapes or (["cosmoflow"] if is_tiny else []))]
    program = [str(HERE / f"{name}.py"), *sys.argv[1:]]
    if name in ("gateway", "imports"):
        return ["env", f"SERVERS={installed_servers()}", sys.executable, *program]
    if name in JOB_SECTIONS:
        python, variables = torch_python(name), ["OMP_NUM_THREADS=1"]
        if name == "bucket_mounts":
            variables.append(f"SERVERS={installed_servers()}")
        if name in GPU_SECTIONS:
            # A library that looks for a GPU at its import must not keep the forked ranks from using it.
            variables.append("PYTORCH_NVML_BASED_CUDA_CHECK=1")
        if name in ("loaders", "checkpoints", "lazy_imports", "text", "corpora", *GPU_SECTIONS):
            variables += [f"SERVERS={installed_servers()}", f"PYTHONPATH={os.environ['PYTHONPATH']}:{loader_libraries(python)}"]
            if name == "loaders" and RUST_CACHES.keys() & (parse_flags().systems or DEFAULT_SYSTEMS):
                variables.append(f"RUST_LOADER={rust_loader()}")
        if name == "ranks" and "rust" in (parse_flags().front_ends or RANK_FRONT_ENDS):
            variables.append(f"RUST_LOADER={rust_loader()}")
        if name == "index":
            variables.append(f"INDEX_GENERATOR={index_generator()}")
        return ["env", *variables, python, *program]
    weed = ["--weed", weed_program()] if name in ("mounts", "writes") else []
    return [sys.executable, *program, *weed]


def run_section(name: str, torchfs: str, is_tiny: bool) -> tuple[str, str]:
    """Returns what the section has printed, and why it failed or an empty text."""
    deadline = SECTIONS[name].deadline_seconds
    directory = tempfile.mkdtemp(prefix="bench-")
    with tempfile.TemporaryFile("w+") as output:
        # The clusters and credentials of the user stay untouched.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("TORCHFS_")}
        environment.update(TORCHFS=torchfs, TMPDIR=directory, TORCHFS_CREDENTIALS=f"{directory}/credentials")
        try:
            command = [*ISOLATED, *prepare(name, torchfs, is_tiny)]
            code = subprocess.run(command, stdout=output, env=environment, timeout=deadline, check=False).returncode
            failure = f"exit code {code}" if code else ""
        except subprocess.TimeoutExpired as error:
            failure = f"not done after {error.timeout} s"
        except (OSError, subprocess.CalledProcessError) as error:
            failure = f"could not be prepared: {error}"
        finally:
            # The processes of a section that was killed may still be ending.
            shutil.rmtree(directory, ignore_errors=True)
        output.seek(0)
        return output.read().strip(), failure


def write_part(document: Path, name: str, text: str) -> None:
    """Replaces what stands between `<!-- begin NAME -->` and `<!-- end NAME -->`."""
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    content, count = re.subn(f"(?s){begin}.*?{end}", lambda _: f"{begin}\n\n{text}\n\n{end}", document.read_text())
    if count != 1:
        sys.exit(f"{document} must have one part between {begin} and {end}")
    document.write_text(content)


def read_part(document: Path, name: str) -> str:
    return document.read_text().partition(f"<!-- begin {name} -->")[2].partition(f"<!-- end {name} -->")[0]


def mount_rows(mounts: str) -> str:
    rows = [line for line in mounts.splitlines() if line.startswith("|")]
    at = rows[0].split("|").index(" TorchFS / SeaweedFS ")
    worst = min(rows[2:], key=lambda row: float(row.split("|")[at].split()[0]))
    shown = rows[:2] + [row for row in rows if row == worst or row[2:].startswith(README_ROWS)]
    titles = rows[0].split("|")
    return "\n".join("|".join(cell for cell, title in zip(row.split("|"), titles) if "baseline" not in title) for row in shown)


def main() -> None:
    options = arguments()
    end_with_all()
    torchfs, results, failed = torchfs_program(), HERE.parent / "README.md", []
    command = shlex.join(["benches/run", *sys.argv[1:]])
    description = machine.describe(torchfs)
    print(f"Command: `{command}`\n\n{description}", flush=True)
    if options.write and set(options.sections) - GPU_SECTIONS.keys():
        write_part(results, "machine", description)
    for name in options.sections:
        began = time.monotonic()
        text, failure = run_section(name, torchfs, options.tiny)
        if failure:
            failed.append(name)
            text = f"{text}\n\n**This section failed: {failure}.**".strip()
        print(f"\n## {name}\n\n{text}", flush=True)
        print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
        if options.write and not read_part(results, name):
            print(f"{results} has no part `<!-- begin {name} -->`, so this section is only printed", file=sys.stderr)
        elif options.write:
            write_part(results, name, text)
            if not failure and name == "mounts":
                write_part(REPOSITORY / "README.md", name, mount_rows(text))
            plot.write_figures()
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
