"""`CheckpointCallback`: keeps the checkpoints of `transformers.Trainer` at a URL. Each is there whole, or not at all."""

from __future__ import annotations

import errno
import json
import os
import posixpath
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from transformers import TrainerCallback

from torchfs._client.staged import StagedDirectory, unpublish
from torchfs._client.staging_names import is_staging_name, staging_prefix
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._frameworks.stray_files import intended_url, refuse_mangled, remove_empty_directories
from torchfs._frameworks.write_checks import check_writable
from torchfs.notices import warn

if TYPE_CHECKING:
    from torchfs._frameworks.background_upload import BackgroundUpload

_CHECKPOINT = re.compile(r"checkpoint-(\d+)")
# Each stored checkpoint has this file, with a number above those of all earlier saves. Times would not survive a copy.
_SEQUENCE = ".sequence"
# The trainer writes it last.
_STATE = "trainer_state.json"
# What a killed job has left, also one of an earlier release.
_UNFINISHED = staging_prefix("checkpoint"), ".checkpoint-"
# Ranks that wait for an upload meet this often, so that a long one exceeds no timeout of a collective.
_POLL_SECONDS = 0.2
# Far more than the second within which the trainer's rotation distrusts the times of directories.
_STALE_AGE_SECONDS = 60

# The upload of each URL that the ranks have not seen end. A notebook that tries again makes a new callback.
_uploads: dict[str, BackgroundUpload] = {}
os.register_at_fork(after_in_child=_uploads.clear)


class CheckpointCallback(TrainerCallback):
    """Copies each checkpoint from the local `output_dir` to `url`, and applies `save_total_limit` there.

    Training continues when the copy is durable. Resume with `trainer.train(resume_from_checkpoint=this.download(args))`.
    `meta` names the metadata nodes of the cluster.

    With `background`, training continues after the local save. The next save and the end of training wait for the copy.
    If it fails, all ranks raise OSError at the next step.
    """

    # A pickle of an earlier release lacks these.
    _is_background = _has_warned = False
    _stale_steps: frozenset[int] = frozenset()

    def __init__(self, url: str | os.PathLike[str], *, meta: str | None = None, background: bool = False) -> None:
        if not is_url(url):
            raise ValueError(f"torchfs: CheckpointCallback takes a URL such as 'torchfs:///run', not {url!r}")
        # `AnnounceCallback` works without fsspec.
        from torchfs.filesystem import TorchFileSystem

        self.url = url_of(url)
        self._fs = TorchFileSystem(meta=meta)
        self._is_background = background

    @property
    def _upload(self) -> BackgroundUpload | None:
        return _uploads.get(self.url)

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        refuse_urls(args)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        from torchfs._frameworks.background_upload import check_links, remove_links

        refuse_urls(args)
        # An exception may have ended the previous training.
        self._finish_upload()
        if state.is_hyper_param_search:
            raise ValueError("torchfs: CheckpointCallback keeps one run. For a search, put output_dir on a mount")
        if args.save_strategy == "no":
            return
        check_saves(args)
        if args.should_save:
            self._stale_steps = _backdate_later_checkpoints(args.output_dir, state.global_step)
        if args.process_index == 0:
            # What a killed job has left may fill the quota. If it cannot be removed, the check tells why.
            with suppress(OSError):
                left = [name for name in self._names() if name.startswith(_UNFINISHED) and is_staging_name(name)]
                self._fs.rm([f"{self.url}/{name}" for name in left], recursive=True)
        if args.local_process_index == 0:
            remove_links(args.output_dir, _uploads.values())
        _gather(None)
        with _failing_together():
            if args.local_process_index == 0:
                check_writable(self.url, meta=self._fs.meta)
                if self._is_background:
                    check_links(args.output_dir)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step in self._stale_steps:
            # A save over the old files may not renew the time of their directory.
            with suppress(OSError):
                os.utime(Path(args.output_dir, f"checkpoint-{state.global_step}"))
        self._poll_upload(0)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._finish_upload()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        from torchfs._frameworks.background_upload import BackgroundUpload, write_markers

        local = Path(args.output_dir, f"checkpoint-{state.global_step}")
        self._end_previous_upload(local, args, control)
        # This also waits until all ranks have written their files.
        _gather(None)
        listings = _gather((_files_below(local), str(local) if args.should_save else None))
        names = [files for files, _ in listings]
        if not any(names):
            raise FileNotFoundError(errno.ENOENT, "torchfs: the trainer has saved no checkpoint", str(local))
        if incomplete := [directory for files, directory in listings if directory and _STATE not in files]:
            raise FileNotFoundError(errno.ENOENT, "torchfs: the local checkpoint is incomplete", f"{incomplete[0]}/{_STATE}")
        # Ranks may or may not share a disk. Each file is stored by the first rank that has it.
        owners = {name: rank for rank in reversed(range(len(names))) for name in names[rank]}
        own = sorted(name for name, rank in owners.items() if rank == args.process_index)
        with _failing_together():
            target = path_of(self._path(state.global_step))
            staged = StagedDirectory.begin(self._fs._agent, target) if args.process_index == 0 else None
        # Only rank 0 is sure to know the best checkpoint.
        path, inode, best = _gather(staged and (staged.path, staged.inode, _best_step(vars(state))))[0]
        shared = StagedDirectory(self._fs._agent, target, path, inode)
        publish = partial(self._publish, shared, {state.global_step, best}, args.save_total_limit)
        try:
            if self._is_background:
                with _failing_together():
                    if staged:
                        write_markers(self._fs, staged, set(owners.values()))
                upload = _uploads[self.url] = BackgroundUpload(self._fs, local, shared, args.process_index)
                if own:
                    upload.start(own, publish)
                return
            with _failing_together():
                if own:
                    self._fs.put([str(local / name) for name in own], [f"{path}/{name}" for name in own])
                    self._fs.sync()
            with _failing_together():
                if staged:
                    publish()
        except OSError:
            if staged:
                staged.abort()
            raise

    def download(self, args: Any, step: int | None = None) -> str | None:
        """Copies the checkpoint of `step`, by default the one that was saved last, to `args.output_dir`. Call it on all ranks.

        Returns its local path for `resume_from_checkpoint`, or None if the URL has no checkpoint yet.
        """
        refuse_urls(args)
        self._finish_upload()
        steps = list(self._saves())
        if step is not None and step not in steps:
            raise FileNotFoundError(errno.ENOENT, f"torchfs: the stored steps are {sorted(steps)}", self._path(step))
        step = _gather(steps[-1] if step is None and steps else step)[0]
        if step is None:
            return None
        if args.local_process_index == 0:
            # `load_best_model_at_end` reads an earlier one.
            best = _best_step(json.loads(self._fs.cat_file(f"{self._path(step)}/{_STATE}")))
            if args.load_best_model_at_end and best is not None and best != step and best in steps:
                self._fetch(best, args.output_dir)
            self._fetch(step, args.output_dir)
        _gather(None)
        return os.path.join(args.output_dir, f"checkpoint-{step}")

    def _end_previous_upload(self, local: Path, args: Any, control: Any) -> None:
        upload = self._upload
        if upload and upload.local == local:
            # The trainer has saved this step again, over the files of the upload.
            self._discard_upload(upload)
            return
        self._poll_upload(0)
        if self._upload and args.process_index == 0 and not control.should_training_stop and not self._has_warned:
            self._has_warned = True
            warn(f"training waits for the upload of {self._upload.local.name}, because the next save is due: save less often")
        self._finish_upload()

    def _finish_upload(self) -> None:
        while self._upload:
            self._poll_upload(_POLL_SECONDS)

    def _poll_upload(self, wait_seconds: float) -> None:
        """All ranks forget the upload together, once it has ended on all. If it has failed on one, all raise OSError."""
        if (upload := self._upload) is None:
            return
        reports = _gather((upload.has_ended(wait_seconds), upload.failure))
        if failures := [failure for _, failure in reports if failure]:
            # The local one has its cause.
            failure = upload.failure or failures[0]
            self._discard_upload(upload)
            raise failure
        if all(has_ended for has_ended, _ in reports):
            del _uploads[self.url]

    def _discard_upload(self, upload: BackgroundUpload) -> None:
        upload.cancel()
        # A later write would create the staged directory again.
        while not all(_gather(upload.has_ended(_POLL_SECONDS))):
            pass
        del _uploads[self.url]
        if upload.rank == 0:
            upload.staged.abort()
        # A launcher ends all ranks as soon as one has raised.
        _gather(None)

    def _publish(self, staged: StagedDirectory, kept: set[int | None], limit: int | None) -> None:
        self._fs.pipe_file(f"{staged.path}/{_SEQUENCE}", b"%d\n" % (max(self._saves().values(), default=0) + 1))
        staged.publish(may_take_two_steps=True)
        self._fs.sync()
        self._remove_outdated(kept, limit)

    def _path(self, step: int) -> str:
        return posixpath.join(self.url, f"checkpoint-{step}")

    def _names(self) -> list[str]:
        return [posixpath.basename(path) for path in self._fs.ls(self.url, detail=False)] if self._fs.exists(self.url) else []

    def _saves(self) -> dict[int, int]:
        """The sequence number of each stored step, from the oldest save to the newest. Those without one are the oldest."""
        steps = [int(match[1]) for match in map(_CHECKPOINT.fullmatch, self._names()) if match]
        paths = [f"{self._path(step)}/{_SEQUENCE}" for step in steps]
        numbers = map(_sequence_number, paths, self._fs.cat_ranges(paths, None, None))
        return {step: number for number, step in sorted(zip(numbers, steps))}

    def _remove_outdated(self, kept: set[int | None], limit: int | None) -> None:
        """`kept` has the steps of the new checkpoint and of the best one, which always stay."""
        steps = self._saves()
        surplus = max(len(steps) - limit, 0) if limit and limit > 0 else 0
        outdated = [self._path(step) for step in steps if step not in kept][:surplus]
        for path in outdated:
            unpublish(self._fs._agent, path_of(path))

    def _fetch(self, step: int, output_dir: str) -> None:
        """Replaces single files, because other machines may be doing the same on a shared disk."""
        target = Path(output_dir, f"checkpoint-{step}")
        os.makedirs(output_dir, exist_ok=True)
        prefix, suffix = staging_prefix("checkpoint"), f"-{os.urandom(8).hex()}"
        with tempfile.TemporaryDirectory(suffix=suffix, prefix=prefix, dir=output_dir) as temporary:
            self._fs.get(self._path(step) + "/", temporary, recursive=True)
            names = _files_below(Path(temporary)) - {_SEQUENCE}
            for name in names:
                # Only this reports a write that the disk fails later. The trainer would resume from zeros.
                with open(Path(temporary, name), "rb") as file:
                    os.fsync(file.fileno())
            for name in _files_below(target) - names:
                (target / name).unlink(missing_ok=True)
            for name in names:
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                os.replace(Path(temporary, name), target / name)


def refuse_urls(args: Any) -> None:
    """Raises ValueError for `TrainingArguments` with a URL that the trainer would take for a local path."""
    if url := intended_url(args.output_dir):
        remove_empty_directories(args.output_dir)
        raise ValueError(
            f"torchfs: transformers.Trainer takes output_dir={url!r} for a local path, and would save to ./torchfs:/. Set "
            f"output_dir to a directory on a mount. Or set it to a local one, and add the callback "
            f"torchfs.transformers.CheckpointCallback({url!r})"
        )
    if url := intended_url(getattr(args, "resume_from_checkpoint", None)):
        raise ValueError(
            f"torchfs: transformers.Trainer takes resume_from_checkpoint={url!r} for a local path. Pass a directory on a "
            "mount, or the result of torchfs.transformers.CheckpointCallback(url).download(args)"
        )
    # TensorBoard uses fsspec.
    refuse_mangled("logging_dir", getattr(args, "logging_dir", None))
    refuse_mangled("TENSORBOARD_LOGGING_DIR", os.environ.get("TENSORBOARD_LOGGING_DIR"))


def check_saves(args: Any) -> None:
    """Raises OSError on all ranks if the trainer will save checkpoints to a mount that does not take them."""
    if args.save_strategy == "no":
        return
    with _failing_together():
        # Each rank saves the state of its random numbers.
        if args.should_save or (args.local_process_index == 0 and not args.save_only_model):
            check_writable(args.output_dir)


def _backdate_later_checkpoints(output_dir: str, step: int) -> frozenset[int]:
    """Returns the local steps beyond `step`, as a killed job leaves them.

    The trainer's rotation would take one of them for the newest, and remove a new checkpoint before `on_save`.
    """
    matches = (_CHECKPOINT.fullmatch(path.name) for path in Path(output_dir).glob("checkpoint-*"))
    later = frozenset(int(match[1]) for match in matches if match and int(match[1]) > step)
    for each in later:
        # If this fails and matters, `on_save` raises.
        with suppress(OSError):
            path = Path(output_dir, f"checkpoint-{each}")
            status = path.stat()
            os.utime(path, (status.st_atime, min(status.st_mtime, time.time() - _STALE_AGE_SECONDS)))
    return later


def _sequence_number(path: str, content: bytes | OSError) -> int:
    if isinstance(content, (FileNotFoundError, NotADirectoryError)):
        return 0
    if isinstance(content, OSError):
        raise content
    if not content.strip().isdigit():
        raise ValueError(f"torchfs: {path} must have a whole number, not {content[:40]!r}. Without it, its save counts as old")
    return int(content)


def _best_step(state: dict[str, Any]) -> int | None:
    match = _CHECKPOINT.fullmatch(os.path.basename(state.get("best_model_checkpoint") or ""))
    return int(match[1]) if match else None


def _files_below(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


@contextmanager
def _failing_together() -> Iterator[None]:
    """Waits for all ranks. If the block has raised OSError on one of them, all raise it, so that none waits for the others."""
    failure = None
    try:
        yield
    except OSError as error:
        failure = error
    failures = [each for each in _gather(failure and (failure.errno, failure.strerror or str(failure), failure.filename)) if each]
    if failures:
        raise failure or OSError(*failures[0])


def _gather(value: Any) -> list[Any]:
    """The value of each rank. No rank returns before all have called."""
    from accelerate.utils import gather_object

    return gather_object([value])
