"""Runs the workloads of DLIO on a mount and the local disk, and prints the results. Started by run.sh."""

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(REPOSITORY / "tests" / "suites"))
from cluster import Cluster  # noqa: E402
from harness import Failed, end_with_all, run  # noqa: E402

# DLIO excludes the first step of an epoch from the utilisation, so one file per accelerator is too few.
FILES_PER_ACCELERATOR_LEAST = 4
ACCELERATORS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)


@dataclass(frozen=True)
class Shape:
    """A workload of the paper or of MLPerf Storage, with one sample per file."""

    name: str
    files_per_gb: int
    files_quick: int
    file_bytes: int
    # The compute time of an accelerator per batch, from the workloads of DLIO and MLPerf Storage.
    compute_seconds: float
    resize: int
    # The utilisation required by MLPerf Storage.
    utilisation_least: int
    batch: int = 1


SHAPES = {
    # 700 samples of 114,660 bytes to a file; 400 of them in 0.224 s.
    "resnet50": Shape("resnet50", 13, 8, 80_000_000, 0.392, 150_528, 90),
    "cosmoflow": Shape("cosmoflow", 16_384, 1024, 65_536, 0.0035, 0, 70),
    # 505 files a second.
    "retinanet": Shape("retinanet", 3096, 2400, 322_957, 0.04755, 0, 85, batch=24),
}


@dataclass
class Result:
    """The result of a run of DLIO: `first` is the first epoch, with cold caches, `later` the mean of the others."""

    shape: str
    place: str
    scheduled: bool
    computes: bool
    accelerators: int
    files: int
    first: dict
    later: dict
    epochs: list

    def row(self):
        place = self.place + (" + schedule" if self.scheduled else "")
        computes = "emulated" if self.computes else "none"
        cells = [f"{epoch[name]:,.1f}" for epoch in (self.first, self.later) for name in ("samples_s", "mb_s", "au")]
        if not self.computes:
            cells[2] = cells[5] = "-"
        return [self.shape, place, computes, str(self.accelerators), *cells]


HEAD = ["shape", "where", "compute", "accelerators", "first: samples/s", "MB/s", "AU %", "later: samples/s", "MB/s", "AU %"]


def main():
    options = arguments()
    end_with_all()
    with tempfile.TemporaryDirectory(prefix="dlio-", dir=os.environ.get("DLIO_DIR")) as disk:
        os.environ["TMPDIR"] = tempfile.tempdir = disk
        results, held = measure_program(options.binary, Path(disk), options)
        if options.baseline:
            program, options.package = options.baseline
            options.accelerators = 0
            options.on_disk = False
            results += [replace(each, place="baseline") for each in measure_program(program, Path(disk), options)[0]]
    print_all(results, held)
    if options.json:
        options.json.write_text(json.dumps({"results": [asdict(each) for each in results], "held": held}, indent=1))


def measure_program(program, disk, options):
    # Each cluster has its own certificate authority.
    os.environ["TORCHFS_CREDENTIALS"] = tempfile.mkdtemp(prefix="credentials-")
    cluster = Cluster(program)
    try:
        return measure(cluster, disk, options)
    except Failed as why:
        sys.exit(f"dlio: {why}")
    finally:
        cluster.end(keep_logs=False)


def measure(cluster, disk, options):
    cluster.wait_until_whole()
    mount = cluster.mount("mount", ["--cache-size", options.cache])
    if options.schedule and not (mount.point / ".torchfs/schedule").exists():
        raise Failed("this torchfs takes no orders: leave out --schedule")
    places = {"mount": mount.point, "disk": disk}
    results, held = [], {}
    for shape in options.shapes:
        bench = Bench(shape, make(shape, options, places, cluster), places, mount, options, results)
        bench.beside_each_other()
        if options.accelerators:
            held[shape.name] = bench.accelerators()
        for place in places.values():
            shutil.rmtree(place / shape.name)
    cluster.close()
    return results, held


def arguments():
    parser = argparse.ArgumentParser(
        prog="run.sh",
        description="Environment: DLIO_GB size of each data set in GB (1; the paper's 4), DLIO_EPOCHS (3), DLIO_WORKERS of each "
        "accelerator (2), DLIO_DIR where cluster and data are (TMPDIR), DLIO_VENV where DLIO is installed.",
    )
    parser.add_argument("shapes", nargs="*", default=list(SHAPES), help=f"{', '.join(SHAPES)} (all)")
    parser.add_argument("--quick", action="store_true", help="little data, at most two accelerators, on the mount")
    parser.add_argument("--schedule", action="store_true", help="the mount with the order announced, too")
    parser.add_argument("--cache", default="10GiB", metavar="SIZE", help="the mount's --cache-size")
    parser.add_argument("--accelerators", type=int, default=64, metavar="N", help="raise up to N; 0 does not")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write everything, each epoch included")
    parser.add_argument("--binary", type=Path, default=REPOSITORY / "target/release/torchfs", help="the torchfs to run")
    parser.add_argument("--baseline", type=os.path.abspath, nargs=2, metavar=("PROGRAM", "PACKAGE"),
                        help="another torchfs, and the directory that contains its Python package")
    parser.add_argument("--no-compute", action="store_true", help="leave out the runs with an emulated accelerator")
    parser.set_defaults(package=REPOSITORY / "torchfs-py/src", on_disk=True)
    options = parser.parse_args()
    if unknown := set(options.shapes) - SHAPES.keys():
        parser.error(f"no such shape: {', '.join(unknown)}")
    if not options.binary.exists():
        parser.error(f"{options.binary} is missing: cargo build --release, or --binary")
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        parser.error("needs root and /dev/fuse")
    options.shapes = [SHAPES[name] for name in options.shapes]
    options.gigabytes = float(os.environ.get("DLIO_GB", 1))
    options.epochs = max(2, int(os.environ.get("DLIO_EPOCHS", 2 if options.quick else 3)))
    options.workers = int(os.environ.get("DLIO_WORKERS", 2))
    options.accelerators = min(options.accelerators, 2) if options.quick else options.accelerators
    return options


def make(shape, options, places, cluster):
    """Generates the data with DLIO on the disk and copies it to the cluster. Returns the number of files."""
    files = shape.files_quick if options.quick else round(shape.files_per_gb * options.gigabytes)
    files = max(files, FILES_PER_ACCELERATOR_LEAST * shape.batch)
    target = places["disk"] / shape.name
    dlio(shape, files, 1, target, options, ["++workload.workflow.generate_data=True", "++workload.workflow.train=False"])
    made = sum(1 for _ in target.rglob("*.npz"))
    if made != files:
        raise Failed(f"DLIO made {made} files of {shape.name} instead of {files}")
    cluster.torchfs("put", "-r", target, "/", deadline=3600)
    os.sync()
    return files


class Bench:
    """The runs of one workload."""

    def __init__(self, shape, files, places, mount, options, results):
        self.shape, self.files, self.places, self.mount = shape, files, places, mount
        self.options, self.results = options, results
        # (storage, whether orders are announced)
        self.rows = [(place, False) for place in places if options.on_disk or place == "mount"]
        self.rows += [("mount", True)] if options.schedule else []

    def beside_each_other(self):
        for computes in (False,) if self.options.no_compute else (False, True):
            for place, scheduled in self.rows:
                self.train(place, scheduled, computes, 1)

    def accelerators(self):
        """The number of accelerators that each storage keeps at the target utilisation, as far as there is enough data."""
        held = {}
        most = min(self.options.accelerators, self.files // (FILES_PER_ACCELERATOR_LEAST * self.shape.batch))
        counts = [count for count in ACCELERATORS if count <= most]
        for place, scheduled in self.rows:
            if self.options.quick and place != "mount":
                continue
            name = place + (" + schedule" if scheduled else "")
            held[name] = "0"
            for count in counts:
                known = [each for each in self.results if (each.shape, each.place, each.scheduled, each.computes,
                         each.accelerators) == (self.shape.name, place, scheduled, True, count)]
                result = known[0] if known else self.train(place, scheduled, True, count)
                if result.later["au"] < self.shape.utilisation_least:
                    break
                held[name] = f"{count} or more" if count == counts[-1] else f"{count}"
        return held

    def train(self, place, scheduled, computes, accelerators):
        """Runs DLIO with empty caches."""
        if place == "mount":
            self.mount.remount()
        Path("/proc/sys/vm/drop_caches").write_text("3")
        # DLIO gives each accelerator the same number of files.
        files = self.files // accelerators * accelerators
        settings = [] if computes else ["++workload.train.computation_time=0"]
        if scheduled:
            settings += ["++workload.reader.data_loader_classname=scheduled_loader.ScheduledDataLoader",
                         "++workload.reader.data_loader_sampler=index"]
        found = dlio(self.shape, files, accelerators, self.places[place] / self.shape.name, self.options, settings)
        if not found:
            raise Failed(f"DLIO left no summary of {self.shape.name}")
        counted = json.loads((self.mount.point / ".torchfs/stats").read_text())["epochs"]
        if scheduled and all(epoch["epoch"] is None for epoch in counted):
            raise Failed("the mount was told no order")
        speeds = found["metric"]["train_throughput_samples_per_second"]
        busy = found["metric"]["train_au_percentage"]
        epochs = [{"samples_s": speed, "mb_s": speed * self.shape.file_bytes / 1e6, "au": au} for speed, au in zip(speeds, busy)]
        later = {name: statistics.fmean(epoch[name] for epoch in epochs[1:]) for name in epochs[0]}
        result = Result(self.shape.name, place, scheduled, computes, accelerators, files, epochs[0], later, epochs)
        self.results.append(result)
        print("  ".join(result.row()), file=sys.stderr, flush=True)
        return result


def dlio(shape, files, accelerators, folder, options, settings):
    """Runs DLIO and returns the summary that it writes after the training."""
    with tempfile.TemporaryDirectory(prefix="run-") as output:
        dataset = {"data_folder": folder, "num_files_train": files, "record_length": shape.file_bytes,
                   "record_length_stdev": 0, "record_length_resize": shape.resize}
        train = {"epochs": options.epochs, "computation_time": shape.compute_seconds}
        command = ["mpirun", "-np", accelerators, "--oversubscribe", "--bind-to", "none",
                   f"{os.environ['DLIO_VENV']}/bin/dlio_benchmark", "workload=unet3d_h100",
                   f"++workload.model={shape.name}", "++workload.workflow.checkpoint=False",
                   *(f"++workload.dataset.{name}={value}" for name, value in dataset.items()),
                   *(f"++workload.train.{name}={value}" for name, value in train.items()),
                   f"++workload.reader.batch_size={shape.batch}", f"++workload.reader.read_threads={options.workers}",
                   f"++hydra.run.dir={output}", *settings]
        # DLIO creates a directory for checkpoints in its working directory.
        run(*command, deadline=7200, env=environment(options.package), cwd=output)
        summary = Path(output, "summary.json")
        return json.loads(summary.read_text()) if summary.exists() else None


def environment(package):
    packages = os.pathsep.join([str(Path(__file__).parent), str(package)])
    return {**os.environ, "PYTHONPATH": packages, "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_btl": "self,vader", "DFTRACER_ENABLE": "0", "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "default"}


def print_all(results, held):
    for row in [HEAD, ["---"] * len(HEAD), *(each.row() for each in results)]:
        print(f"| {' | '.join(row)} |")
    print()
    for shape, places in held.items():
        shown = ", ".join(f"{place} {count}" for place, count in places.items())
        print(f"{shape}: accelerators at {SHAPES[shape].utilisation_least} % or more: {shown}")
    print("AU is the utilisation of the accelerator. The first epoch is cold; *later* is the mean of the others.")


if __name__ == "__main__":
    main()
