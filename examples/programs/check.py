"""check.py TORCHFS [PROGRAM...]: runs each program on a local disk, and on a new mount whose cache holds a quarter of its data.

The batches must be equal, and 95 % of the opens must be hits, in the epochs that read from the mount.
It needs the packages of requirements.txt.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from layouts import boxes, classes, flows, speech, volumes

LAYOUTS = {
    "timm": classes, "ultralytics": boxes, "coco": boxes, "monai": volumes, "lhotse": speech, "grain": classes,
    "sintel": flows, "torchio": volumes, "mmengine": boxes,
}  # fmt: skip
PORT = 27300


def last_line(*command: Any, **variables: str) -> str:
    text = subprocess.check_output(list(map(str, command)), env={**os.environ, **variables}, text=True, timeout=1800)
    return text.strip().rpartition("\n")[2]


@contextmanager
def mounted(point: Path, cache_bytes: int) -> Iterator[None]:
    with tempfile.TemporaryDirectory() as cache:
        last_line(sys.argv[1], "-q", "mount", "--background", "--cache-dir", cache, "--cache-size", cache_bytes, point)
        try:
            yield
        finally:
            last_line(sys.argv[1], "-q", "umount", point)


def check(name: str, point: Path) -> bool:
    local, program = Path(LAYOUTS[name].__name__), [sys.executable, Path(__file__).with_name("programs.py"), name]
    if not local.exists():
        LAYOUTS[name](local)
        last_line(sys.argv[1], "-q", "sync", local, f"/{local}")
    quarter = sum(path.stat().st_size for path in local.rglob("*")) // 4
    if name == "ultralytics":
        # Its first job opens all files before it has a loader, and stores what it found beside them.
        with mounted(point, quarter):
            last_line(*program, point / local, PLAIN="1")
    with mounted(point, quarter):
        digest = last_line(*program, point / local)
        epochs = json.loads((point / ".torchfs/stats").read_text())["epochs"]
    is_equal = digest == last_line(*program, local.absolute(), PLAIN="1")
    # Prefetching backs off while the page cache serves all reads.
    epochs = [epoch for epoch in epochs if epoch["traffic"]["used_bytes"] > 0]
    opens, hits, late = (sum(epoch[field] for epoch in epochs) for field in ("opens", "hits", "late"))
    print(f"{name}: {'equal' if is_equal else 'OTHER'} batches, {opens} opens, {hits / opens:.1%} hits, {late / opens:.1%} late")
    return is_equal and hits >= 0.95 * opens


if __name__ == "__main__":
    sys.argv[1] = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        os.mkdir("mount")
        os.environ.update(TORCHFS_META=f"127.0.0.1:{PORT}", OMP_NUM_THREADS="1", YOLO_OFFLINE="true", YOLO_CONFIG_DIR=scratch)
        os.environ["TORCHFS_CREDENTIALS"] = f"{scratch}/credentials"
        words = [sys.argv[1], "up", "--data", "cluster", "--metas", "1", "--port", str(PORT)]
        with subprocess.Popen(words, stdout=subprocess.PIPE) as cluster:
            try:
                assert cluster.stdout and cluster.stdout.readline()
                failed = [name for name in sys.argv[2:] or LAYOUTS if not check(name, Path(scratch, "mount"))]
            finally:
                cluster.terminate()
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
