"""How busy a training job stays on a distant bucket: through a lazy import, and with LitData's StreamingRawDataset."""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Callable
from functools import partial
from importlib.metadata import version as library_version
from typing import Any

# PyTorch comes first: its libstdc++ is newer than the one that the other libraries find.
from torch.utils.data import DataLoader  # isort: skip

import jobs
import litdata.raw.indexer
from distant_bucket import BUCKET, Conditions, DistantBucket
from jobs import BATCH, LOADER_OPTIONS, FrontEnd, Samples, Version, in_job, mark
from minio_server import ENDPOINT, use_local_endpoint
from options import SAMPLES_MIN, parse_flags
from runs import Figures, alternate, column, median, with_spread
from work import print_head, print_row, start_cluster

SAMPLES = 5120
SAMPLE_BYTES = 110_000
STEP_SECONDS = 0.1
URL = f"s3://{BUCKET}/files"
CASES = {
    "steady": Conditions(latency_seconds=0.03),
    "1 % late": Conditions(latency_seconds=0.03, late_share=0.01),
    "5 % refused": Conditions(latency_seconds=0.03, refused_share=0.05),
}
LITDATA_OPTIONS: dict[str, dict[str, float]] = {
    "LitData": {},
    "LitData, tuned": {"hedge_delay": 0.1, "max_concurrent_downloads": BATCH, "max_prefetch": 0},
}


class ReadyIndex:
    """Gives LitData the keys, as the import has given them to TorchFS. Its own indexer would write to the bucket."""

    def __init__(self, samples: Samples) -> None:
        self.files = [litdata.raw.indexer.FileMetadata(f"s3://{BUCKET}/{path}", samples.sample_bytes) for path in samples.paths]

    def build_or_load_index(self, *_: object) -> list[Any]:
        return self.files


def litdata_loader(cache: str, samples: Samples, options: dict[str, float]) -> Any:
    # LitData has no setting for a server without TLS.
    litdata.streaming.downloader._OBSTORE_CLIENT_OPTIONS["allow_http"] = True
    dataset = litdata.StreamingRawDataset(URL, cache, ReadyIndex(samples), {"endpoint_url": ENDPOINT}, **options)
    return DataLoader(dataset, shuffle=True, **{**LOADER_OPTIONS, "collate_fn": lambda batch: list(map(mark, batch))})


def first_epoch(loader: Any, samples: Samples) -> Figures:
    return jobs.busy_epoch(loader, samples.sum_of_marks, STEP_SECONDS)


def run_torchfs(version: Version, samples: Samples) -> Figures:
    """Each run has a new cluster, because a cluster stores what was read."""
    cluster = start_cluster(version.program, meta_count=1)
    try:
        cluster.torchfs("import", "--lazy", URL, f"/{samples.sample_bytes}/files")
        with jobs.agent(cluster, samples.cache_bytes, version) as agent:
            return in_job(agent, lambda: first_epoch(jobs.announced_files(agent.root, samples), samples))
    finally:
        cluster.end(keep_logs=False)


def run_litdata(options: dict[str, float], samples: Samples) -> Figures:
    with tempfile.TemporaryDirectory(prefix="cache-") as cache:
        return in_job(FrontEnd(cache), lambda: first_epoch(litdata_loader(cache, samples, options), samples))


def run(system: Callable[[Samples], Figures], samples: Samples, conditions: Conditions) -> Figures:
    bucket = DistantBucket(samples.paths, samples.sample_bytes, samples.directory)
    with bucket.serving(conditions):
        return {**system(samples), "gets_per_sample": bucket.gets.value / len(samples.paths)}


def main() -> None:
    flags = parse_flags(default_runs=3)
    flags.samples = flags.samples or (SAMPLES_MIN if flags.tiny else SAMPLES)
    samples = Samples.create(SAMPLE_BYTES, flags, multiple_of=BATCH)
    use_local_endpoint()
    systems = {name: partial(run_torchfs, version) for name, version in jobs.VERSIONS.items()}
    systems.update({name: partial(run_litdata, options) for name, options in LITDATA_OPTIONS.items()})

    print(f"Runs of each: {flags.runs}. {samples.title}. LitData {library_version('litdata')}.\n")
    print_head("GETs", "loader", "busy, %", "first batch, s", "longest later wait, s", "GETs per sample")
    for case, conditions in CASES.items():
        results = alternate(flags, case, {name: partial(run, system, samples, conditions) for name, system in systems.items()})
        for name, runs in results.items():
            waits = [median(column(runs, wait)) for wait in ("first_batch_seconds", "longest_wait_seconds")]
            gets = statistics.median(column(runs, "gets_per_sample"))
            print_row(case, name, with_spread(column(runs, "busy_percent")), *waits, f"{gets:.2f}")


if __name__ == "__main__":
    main()
