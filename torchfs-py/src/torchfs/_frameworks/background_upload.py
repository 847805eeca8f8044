"""`BackgroundUpload`: a thread that stores one rank's files of a checkpoint. The last rank to finish publishes it.

The threads use no collective, which would mix with those of the training, and none waits for another. The staged directory has
a marker for each rank that uploads. A rank removes its marker when its files are durable, and then tries to remove the directory
of the markers. That succeeds once.
"""

from __future__ import annotations

import atexit
import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from fsspec.callbacks import Callback

from torchfs._client.job import fail_job
from torchfs._client.staged import StagedDirectory
from torchfs.filesystem import TorchFileSystem
from torchfs.notices import warn

_MARKERS = ".uploading"
# The trainer's rotation ignores this name, and `push_to_hub` all that begin with `_`.
_LINKS_PREFIX = "_torchfs-upload-"


class BackgroundUpload:
    """Reads the files through hard links, so they may be removed meanwhile. Python waits for its thread at exit."""

    def __init__(self, fs: TorchFileSystem, local: Path, staged: StagedDirectory, rank: int) -> None:
        self.local = local
        self.staged = staged
        self.rank = rank
        self._fs = fs
        self._links = _new_links_path(local.parent)
        self._thread: threading.Thread | None = None
        self._cancelled = threading.Event()
        # A `join` that Ctrl-C interrupts can mark a running thread as ended.
        self._ended = threading.Event()
        self._is_exit_reported = False
        # The name and the version of the file of each link.
        self._files: dict[Path, tuple[str, tuple[int, int]]] = {}
        self.failure: OSError | None = None

    def start(self, names: Sequence[str], publish: Callable[[], None]) -> None:
        """Errors go to `failure`. `publish` is called on one rank, when the files of all are durable."""
        try:
            self._links.mkdir()
            for number, name in enumerate(names):
                link = self._links / str(number)
                os.link((self.local / name).resolve(), link)
                self._files[link] = name, _version(link)
            thread = threading.Thread(target=self._run, args=(publish,), name="torchfs-upload", daemon=False)
            thread.start()
            self._thread = thread
        except (OSError, RuntimeError) as error:
            self._fail(error)
            shutil.rmtree(self._links, ignore_errors=True)

    def has_ended(self, wait_seconds: float) -> bool:
        """The thread ends without a further limit, because each of its requests has a deadline."""
        if self._thread is None:
            return True
        if has_ended := self._ended.wait(wait_seconds):
            self._thread.join()
        return has_ended

    def cancel(self) -> None:
        """The thread fails with ECANCELED before its next block."""
        self._cancelled.set()

    def _run(self, publish: Callable[[], None]) -> None:
        try:
            try:
                self._store()
            finally:
                # NFS and FUSE keep a file that a forked worker has open. The next training removes it.
                shutil.rmtree(self._links, ignore_errors=True)
            if self._is_last():
                publish()
        except Exception as error:
            self._fail(error)
        finally:
            self._ended.set()

    def _store(self) -> None:
        targets = [f"{self.staged.path}/{name}" for name, _ in self._files.values()]
        self._fs.put(list(map(str, self._files)), targets, callback=_BlockCallback(self._between_blocks))
        for link, (name, version) in self._files.items():
            if _version(link) != version:
                raise OSError(errno.ESTALE, "a file has changed during the upload", str(self.local / name))
        self._fs.sync()

    def _between_blocks(self) -> None:
        if self._cancelled.is_set():
            raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
        if not threading.main_thread().is_alive() and not self._is_exit_reported:
            self._is_exit_reported = True
            warn(f"the program ends after the upload of {self.local.name}")

    def _is_last(self) -> bool:
        markers = f"{self.staged.path}/{_MARKERS}"
        with self._fs._agent.durable():
            self._fs.rm_file(f"{markers}/{self.rank}")
        try:
            self._fs.rmdir(markers)
        except OSError as error:
            if error.errno in (errno.ENOTEMPTY, errno.ENOENT):
                return False
            raise
        return True

    def _fail(self, error: Exception) -> None:
        message = f"the upload of {self.local.name} has failed on rank {self.rank}"
        if isinstance(error, OSError) and error.errno:
            self.failure = OSError(error.errno, f"torchfs: {message}: {error.strerror}", error.filename)
        else:
            self.failure = OSError(errno.EIO, f"torchfs: {message}: {type(error).__name__}: {error}")
        self.failure.__cause__ = error
        atexit.register(self._fail_job)

    def _fail_job(self) -> None:
        """No step is left that could raise it. One that has raised it has cancelled the upload."""
        if self.failure and not self._cancelled.is_set():
            fail_job(str(self.failure.strerror).removeprefix("torchfs: "))


class _BlockCallback(Callback):
    """Calls a function for each file and each block of a transfer."""

    def __init__(self, function: Callable[[], None]) -> None:
        super().__init__()
        self._function = function

    def call(self, *_: object, **__: object) -> None:
        self._function()

    def branched(self, *_: object, **__: object) -> _BlockCallback:
        return self


def write_markers(fs: TorchFileSystem, staged: StagedDirectory, ranks: Iterable[int]) -> None:
    """Call it once, before any of these ranks starts its upload."""
    with fs._agent.durable():
        fs.pipe({f"{staged.path}/{_MARKERS}/{rank}": b"" for rank in ranks})


def remove_links(output_dir: str, running: Iterable[BackgroundUpload]) -> None:
    """Frees the space that a killed job still holds. Other machines may be doing the same on a shared disk."""
    # The other ranks of a running upload have links there too.
    if any(upload.local.parent.resolve() == Path(output_dir).resolve() for upload in running):
        return
    for links in Path(output_dir).glob(f"{_LINKS_PREFIX}*"):
        shutil.rmtree(links, ignore_errors=True)


def check_links(output_dir: str) -> None:
    """Raises OSError if the directory takes no hard link."""
    links = _new_links_path(Path(output_dir))
    links.mkdir(parents=True)
    try:
        (links / "file").touch()
        os.link(links / "file", links / "link")
    except OSError as error:
        message = f"torchfs: CheckpointCallback with background=True needs hard links in output_dir: {error.strerror}"
        raise OSError(error.errno, message, output_dir) from error
    finally:
        shutil.rmtree(links, ignore_errors=True)


def _new_links_path(output_dir: Path) -> Path:
    return output_dir.absolute() / f"{_LINKS_PREFIX}{os.urandom(8).hex()}"


def _version(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
