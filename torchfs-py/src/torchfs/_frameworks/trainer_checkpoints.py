"""`CheckpointCallback`: keeps the checkpoints of `transformers.Trainer` at a URL. Each is there whole, or not at all."""

from __future__ import annotations

import errno
import json
import os
import posixpath
import shutil
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from transformers import TrainerCallback

from torchfs._client.staged import StagedDirectory, unpublish
from torchfs._client.staging_names import is_staged_for, is_staging_name
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._frameworks.ranks import POLL_SECONDS, gather, run_together
from torchfs._frameworks.stray_files import intended_url, refuse_mangled, remove_empty_directories
from torchfs._frameworks.trainer_mounts import CHECKPOINT_NAME, STATE_NAME
from torchfs._frameworks.trainer_preemption import coordinate_sigterm_save, saves_at_sigterm
from torchfs._frameworks.write_checks import check_writable
from torchfs.notices import warn

if TYPE_CHECKING:
    from torchfs._frameworks.background_upload import BackgroundUpload

# Each stored checkpoint has this file, with a number above those of all earlier saves. Times would not survive a copy.
_SEQUENCE = ".sequence"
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
    If it fails, all ranks raise OSError at the next step. In both modes, SIGTERM waits for a running copy.
    """

    _has_warned = False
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
        from torchfs._frameworks.background_upload import check_links, remove_scratch

        refuse_urls(args)
        # An exception may have ended the previous training.
        self._finish_upload()
        if state.is_hyper_param_search:
            raise ValueError("torchfs: CheckpointCallback keeps one run. For a search, put output_dir on a mount")
        if not _will_save(args):
            return
        if saves_at_sigterm(args):
            coordinate_sigterm_save()
        check_saves(args)
        if args.should_save:
            self._stale_steps = _backdate_later_checkpoints(args.output_dir, state.global_step)
        is_first_of_machine = args.local_process_index == 0
        run_together(self._remove_unfinished, is_active=args.process_index == 0)
        run_together(partial(remove_scratch, args.output_dir, _uploads.values()), is_active=is_first_of_machine)
        run_together(partial(check_writable, self.url, meta=self._fs.meta), is_active=is_first_of_machine)
        if self._is_background:
            run_together(partial(check_links, args.output_dir), is_active=is_first_of_machine)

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
        gather(None)
        listings = gather((_files_below(local), str(local) if args.should_save else None))
        names = [files for files, _ in listings]
        if not any(names):
            raise FileNotFoundError(errno.ENOENT, "torchfs: the trainer has saved no checkpoint", str(local))
        if incomplete := [directory for files, directory in listings if directory and STATE_NAME not in files]:
            raise FileNotFoundError(errno.ENOENT, "torchfs: the local checkpoint is incomplete", f"{incomplete[0]}/{STATE_NAME}")
        # Ranks may or may not share a disk. Each file is stored by the first rank that has it.
        owners = {name: rank for rank in reversed(range(len(names))) for name in names[rank]}
        own = sorted(name for name, rank in owners.items() if rank == args.process_index)
        is_first = args.process_index == 0
        target = path_of(self._path(state.global_step))
        staged = run_together(partial(StagedDirectory.begin, self._fs._agent, target), is_active=is_first)
        # Only rank 0 is sure to know the best checkpoint.
        path, inode, best = gather(staged and (staged.path, staged.inode, _best_step(vars(state))))[0]
        shared = StagedDirectory(self._fs._agent, target, path, inode)

        upload = _uploads[self.url] = BackgroundUpload(self._fs, local, shared, args.process_index)
        try:
            run_together(partial(write_markers, self._fs, shared, set(owners.values())), is_active=is_first)
        except OSError:
            self._discard_upload(upload)
            raise
        if own:
            publish = partial(self._publish, shared, {state.global_step, best}, args.save_total_limit)
            upload.start(own, publish, uses_links=self._is_background)
        if not self._is_background:
            self._finish_upload()

    def download(self, args: Any, step: int | None = None) -> str | None:
        """Copies the checkpoint of `step`, by default the one that was saved last, to `args.output_dir`. Call it on all ranks.

        Returns its local path for `resume_from_checkpoint`, or None if the URL has no checkpoint yet.
        """
        from torchfs._frameworks.background_upload import remove_scratch

        refuse_urls(args)
        self._finish_upload()
        steps = list(run_together(self._saves) or ())
        if step is not None and step not in steps:
            raise FileNotFoundError(errno.ENOENT, f"torchfs: the stored steps are {sorted(steps)}", self._path(step))
        step = gather(steps[-1] if step is None and steps else step)[0]
        if step is None:
            return None
        is_first_of_machine = args.local_process_index == 0
        run_together(partial(remove_scratch, args.output_dir, _uploads.values()), is_active=is_first_of_machine)
        run_together(partial(self._fetch_with_best, step, steps, args), is_active=is_first_of_machine)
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
            self._poll_upload(POLL_SECONDS)

    def _poll_upload(self, wait_seconds: float) -> None:
        """All ranks forget the upload together, once it has ended on all. If it has failed on one, all raise OSError."""
        if (upload := self._upload) is None:
            return
        reports = gather((upload.has_ended(wait_seconds), upload.failure))
        if failures := [failure for _, failure in reports if failure]:
            # The local one has its cause.
            failure = upload.failure or failures[0]
            self._discard_upload(upload)
            raise failure
        if all(has_ended for has_ended, _ in reports):
            _uploads.pop(self.url).close()

    def _discard_upload(self, upload: BackgroundUpload) -> None:
        upload.cancel()
        # A later write would create the staged directory again.
        while not all(gather(upload.has_ended(POLL_SECONDS))):
            pass
        try:
            # A launcher ends all ranks as soon as one has raised.
            run_together(upload.staged.abort, is_active=upload.rank == 0)
        finally:
            _uploads.pop(self.url).close()

    def _remove_unfinished(self) -> None:
        """What a killed job has left may fill the quota. If it cannot be removed, the test write tells why."""
        with suppress(OSError):
            self._fs.rm([f"{self.url}/{name}" for name in self._names() if _is_unfinished(name)], recursive=True)

    def _publish(self, staged: StagedDirectory, kept: set[int | None], limit: int | None) -> None:
        self._fs.pipe_file(f"{staged.path}/{_SEQUENCE}", b"%d\n" % (max(self._saves().values(), default=0) + 1))
        staged.publish()
        self._fs.sync()
        self._remove_outdated(kept, limit)

    def _path(self, step: int) -> str:
        return posixpath.join(self.url, f"checkpoint-{step}")

    def _names(self) -> list[str]:
        return [posixpath.basename(path) for path in self._fs.ls(self.url, detail=False)] if self._fs.exists(self.url) else []

    def _saves(self) -> dict[int, int]:
        """The sequence number of each stored step, from the oldest save to the newest. Those without one are the oldest."""
        steps = [int(match[1]) for match in map(CHECKPOINT_NAME.fullmatch, self._names()) if match]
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

    def _fetch_with_best(self, step: int, steps: list[int], args: Any) -> None:
        """`load_best_model_at_end` reads an earlier checkpoint."""
        best = _best_step(json.loads(self._fs.cat_file(f"{self._path(step)}/{STATE_NAME}")))
        if args.load_best_model_at_end and best is not None and best != step and best in steps:
            self._fetch(best, args.output_dir)
        self._fetch(step, args.output_dir)

    def _fetch(self, step: int, output_dir: str) -> None:
        """Replaces single files, because other machines may be doing the same on a shared disk."""
        from torchfs._frameworks.background_upload import new_scratch_path

        target = Path(output_dir, f"checkpoint-{step}")
        temporary = new_scratch_path(Path(output_dir))
        temporary.mkdir(parents=True)
        try:
            self._fs.get(self._path(step) + "/", str(temporary), recursive=True)
            names = _files_below(temporary) - {_SEQUENCE}
            for name in names:
                # Only this reports a write that the disk fails later. The trainer would resume from zeros.
                with open(temporary / name, "rb") as file:
                    os.fsync(file.fileno())
            for name in _files_below(target) - names:
                (target / name).unlink(missing_ok=True)
            for name in names:
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                os.replace(temporary / name, target / name)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)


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
    if _will_save(args):
        # Each rank saves the state of its random numbers.
        is_writer = args.should_save or (args.local_process_index == 0 and not args.save_only_model)
        run_together(partial(check_writable, args.output_dir), is_active=is_writer)


def _will_save(args: Any) -> bool:
    return args.save_strategy != "no" or saves_at_sigterm(args)


def _is_unfinished(name: str) -> bool:
    """Whether a killed job has left it, also one of an earlier release."""
    return is_staged_for(name, "checkpoint-") or (name.startswith(".checkpoint-") and is_staging_name(name))


def _backdate_later_checkpoints(output_dir: str, step: int) -> frozenset[int]:
    """Returns the local steps beyond `step`, as a killed job leaves them.

    The trainer's rotation would take one of them for the newest, and remove a new checkpoint before `on_save`.
    """
    matches = (CHECKPOINT_NAME.fullmatch(path.name) for path in Path(output_dir).glob("checkpoint-*"))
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
    match = CHECKPOINT_NAME.fullmatch(os.path.basename(state.get("best_model_checkpoint") or ""))
    return int(match[1]) if match else None


def _files_below(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}
