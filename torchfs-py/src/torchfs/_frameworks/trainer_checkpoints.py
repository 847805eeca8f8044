"""`CheckpointCallback`: keeps the checkpoints of `transformers.Trainer` at a URL. Each is there whole, or not at all."""

from __future__ import annotations

import errno
import json
import os
import posixpath
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from torchfs._client.staged import StagedDirectory, unpublish
from torchfs._client.staging_names import is_staging_name, staging_prefix
from torchfs._client.urls import is_url, path_of, url_of
from torchfs._frameworks.stray_files import intended_url, refuse_mangled, remove_empty_directories
from torchfs._frameworks.write_checks import check_writable

_CHECKPOINT = re.compile(r"checkpoint-(\d+)")
# Each stored checkpoint has this file, with a number above those of all earlier saves. Times would not survive a copy.
_SEQUENCE = ".sequence"
# What a killed job has left, also one of an earlier release.
_UNFINISHED = staging_prefix("checkpoint"), ".checkpoint-"


class CheckpointCallback(TrainerCallback):
    """Copies each checkpoint from the local `output_dir` to `url`, and applies `save_total_limit` there.

    Training continues when the copy is durable. Resume with `trainer.train(resume_from_checkpoint=this.download(args))`.
    `meta` names the metadata nodes of the cluster.
    """

    def __init__(self, url: str | os.PathLike[str], *, meta: str | None = None) -> None:
        if not is_url(url):
            raise ValueError(f"torchfs: CheckpointCallback takes a URL such as 'torchfs:///run', not {url!r}")
        # `AnnounceCallback` works without fsspec.
        from torchfs.filesystem import TorchFileSystem

        self.url = url_of(url)
        self._fs = TorchFileSystem(meta=meta)

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        refuse_urls(args)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        refuse_urls(args)
        if state.is_hyper_param_search:
            raise ValueError("torchfs: CheckpointCallback keeps one run. For a search, put output_dir on a mount")
        if args.save_strategy == "no":
            return
        check_saves(args)
        if args.process_index == 0:
            # What a killed job has left may fill the quota. If it cannot be removed, the check tells why.
            with suppress(OSError):
                left = [name for name in self._names() if name.startswith(_UNFINISHED) and is_staging_name(name)]
                self._fs.rm([f"{self.url}/{name}" for name in left], recursive=True)
        _gather(None)
        with _failing_together():
            if args.local_process_index == 0:
                check_writable(self.url, meta=self._fs.meta)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        local = Path(args.output_dir, f"checkpoint-{state.global_step}")
        # This also waits until all ranks have written their files.
        _gather(None)
        names = _gather(_files_below(local))
        if not any(names):
            raise FileNotFoundError(errno.ENOENT, "torchfs: the trainer has saved no checkpoint", str(local))
        # Ranks may or may not share a disk. Each file is stored by the first rank that has it.
        own = sorted(names[args.process_index].difference(*names[: args.process_index]))
        with _failing_together():
            target = path_of(self._path(state.global_step))
            staged = StagedDirectory.begin(self._fs._agent, target) if args.process_index == 0 else None
        partial = _gather(staged and staged.path)[0]
        try:
            with _failing_together():
                if own:
                    self._fs.put([str(local / name) for name in own], [f"{partial}/{name}" for name in own])
                    self._fs.sync()
            with _failing_together():
                if staged:
                    self._fs.pipe_file(f"{partial}/{_SEQUENCE}", b"%d\n" % (max(self._saves().values(), default=0) + 1))
                    staged.publish(may_take_two_steps=True)
                    self._fs.sync()
                    self._remove_outdated(state, args.save_total_limit)
        except OSError:
            if staged:
                staged.abort()
            raise

    def download(self, args: Any, step: int | None = None) -> str | None:
        """Copies the checkpoint of `step`, by default the one that was saved last, to `args.output_dir`. Call it on all ranks.

        Returns its local path for `resume_from_checkpoint`, or None if the URL has no checkpoint yet.
        """
        refuse_urls(args)
        steps = list(self._saves())
        if step is not None and step not in steps:
            raise FileNotFoundError(errno.ENOENT, f"torchfs: the stored steps are {sorted(steps)}", self._path(step))
        step = _gather(steps[-1] if step is None and steps else step)[0]
        if step is None:
            return None
        if args.local_process_index == 0:
            # `load_best_model_at_end` reads an earlier one.
            best = _best_step(json.loads(self._fs.cat_file(f"{self._path(step)}/trainer_state.json")))
            if args.load_best_model_at_end and best is not None and best != step and best in steps:
                self._fetch(best, args.output_dir)
            self._fetch(step, args.output_dir)
        _gather(None)
        return os.path.join(args.output_dir, f"checkpoint-{step}")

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

    def _remove_outdated(self, state: Any, limit: int | None) -> None:
        """The new checkpoint and the best one always stay."""
        steps, kept = self._saves(), {state.global_step, _best_step(vars(state))}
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
