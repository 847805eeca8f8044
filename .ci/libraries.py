"""Keeps the compiled libraries of the gate below ~/.cache, so that a second clean clone compiles only our crates.

Usage: libraries.py restore|save

`restore` fills a target directory that has no debug build yet. Cargo still decides what is fresh, so a copy that does not fit
only costs time. Nothing of our own crates is kept.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BUILD = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug"
CACHE = Path.home() / ".cache/torchfs-libraries"
# These decide the versions, features and options of the libraries.
INPUTS = ["Cargo.lock", "Cargo.toml", ".cargo/config.toml", "tests/features/Cargo.toml"]
COPIES_MAX = 2


def key() -> str:
    compiler = subprocess.check_output(["rustc", "--version", "--verbose"], cwd=ROOT)
    return hashlib.sha256(compiler + b"".join((ROOT / name).read_bytes() for name in INPUTS)).hexdigest()[:16]


def library_files() -> list[str]:
    """Cargo keeps all units of a package in one directory."""
    return [f"build/{name}" for name in os.listdir(BUILD / "build") if not name.startswith("torchfs-")]


def copy(source: Path, names: list[str], target: Path) -> None:
    """The target appears whole or not at all. Files keep their times, which cargo compares."""
    partial = target.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    command = ["xargs", "-0", "cp", "--archive", "--parents", "--reflink=auto", "--target-directory", str(partial)]
    try:
        subprocess.run(command, input="\0".join(names).encode(), cwd=source, check=True)
        partial.rename(target)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def restore(kept: Path) -> str:
    if BUILD.exists():
        return f"{BUILD} exists, and is used as it is"
    if not kept.exists():
        return "none are kept for this compiler and Cargo.lock"
    copy(kept, os.listdir(kept), BUILD)
    os.utime(kept)
    return f"restored from {kept}"


def save(kept: Path) -> str:
    if not kept.exists():
        others = sorted((path for path in CACHE.iterdir() if path.is_dir()), key=lambda path: -path.stat().st_mtime)
        for old in others[COPIES_MAX - 1 :]:
            shutil.rmtree(old)
        copy(BUILD, library_files(), kept)
    return f"kept in {kept}"


def main(action: str) -> str:
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        with open(CACHE / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            return {"restore": restore, "save": save}[action](CACHE / key())
    except (OSError, subprocess.CalledProcessError) as error:
        return f"warning: cannot {action} them, so they will be compiled: {error}"


if __name__ == "__main__":
    if sys.argv[1:] not in (["restore"], ["save"]):
        sys.exit(__doc__)
    print(f"libraries: {main(sys.argv[1])}")
