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
from torchfs._frameworks.sigterm_delay import SigtermDelay
from torchfs.filesystem import TorchFileSystem
from torchfs.notices import warn

_MARKERS = ".uploading"
# The trainer's rotation ignores this name, and `push_to_hub` all that begin with `_`.
_SCRATCH_PREFIX = "_torchfs-upload-"


class BackgroundUpload:
    """Python waits for its thread at exit. From its creation until `close`, SIGTERM waits for the publication."""

    def __init__(self, fs: TorchFileSystem, local: Path, staged: StagedDirectory, rank: int) -> None:
        self.local = local
        self.staged = staged
        self.rank = rank
        self._fs = fs
        self._links = new_scratch_path(local.parent)
        self._thread: threading.Thread | None = None
        self._cancelled = threading.Event()
        # A `join` that Ctrl-C interrupts can mark a running thread as ended.
        self._ended = threading.Event()
        self._is_exit_reported = False
        # The path to read, the name and the version of each file.
        self._files: list[tuple[Path, str, tuple[int, int]]] = []
        self.failure: OSError | None = None
        self._sigterm_delay = SigtermDelay(self._is_settled)

    def start(self, names: Sequence[str], publish: Callable[[], None], *, uses_links: bool) -> None:
        """Errors go to `failure`. `publish` is called on one rank, when the files of all are durable.

        With `uses_links`, it reads through hard links, so the files may be removed meanwhile.
        """
        try:
            if uses_links:
                self._links.mkdir()
            for number, name in enumerate(names):
                source = (self.local / name).resolve()
                if uses_links:
                    os.link(source, self._links / str(number))
                    source = self._links / str(number)
                self._files.append((source, name, _version(source)))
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

    def close(self) -> None:
        """Call it when the upload has ended on all ranks. It does not return if SIGTERM has arrived."""
        self._sigterm_delay.release()

    def _is_settled(self) -> bool:
        """A rank that ends before the publication may take the others along, through the launcher or NCCL."""
        return self.has_ended(0) and (self.failure is not None or not self._fs.exists(self.staged.path))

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
        sources = [str(source) for source, _, _ in self._files]
        targets = [f"{self.staged.path}/{name}" for _, name, _ in self._files]
        self._fs.put(sources, targets, callback=_BlockCallback(self._between_blocks))
        for source, name, version in self._files:
            if _version(source) != version:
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


def remove_scratch(output_dir: str, running: Iterable[BackgroundUpload]) -> None:
    """Frees the space that a killed job still holds. Other machines may be doing the same on a shared disk."""
    # The other ranks of a running upload have links there too.
    if any(upload.local.parent.resolve() == Path(output_dir).resolve() for upload in running):
        return
    for scratch in Path(output_dir).glob(f"{_SCRATCH_PREFIX}*"):
        shutil.rmtree(scratch, ignore_errors=True)


def check_links(output_dir: str) -> None:
    """Raises OSError if the directory takes no hard link."""
    links = new_scratch_path(Path(output_dir))
    links.mkdir(parents=True)
    try:
        (links / "file").touch()
        os.link(links / "file", links / "link")
    except OSError as error:
        message = f"torchfs: CheckpointCallback with background=True needs hard links in output_dir: {error.strerror}"
        raise OSError(error.errno, message, output_dir) from error
    finally:
        shutil.rmtree(links, ignore_errors=True)


def new_scratch_path(output_dir: Path) -> Path:
    """A name for the directory of an upload's links, or of a download's unfinished files."""
    return output_dir.absolute() / f"{_SCRATCH_PREFIX}{os.urandom(8).hex()}"


def _version(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
