"""Makes Lightning save and resume the positions of our samplers and loaders."""

from __future__ import annotations

from typing import Any

from torchfs.resumable import is_resumable, resume_lightning


def resume(loop: Any) -> None:
    """Lightning restores its count of batches, which ends the epoch too early or too late with another number of ranks."""
    trainer = loop.trainer
    if trainer.ckpt_path is None or not any(map(is_resumable, loop._combined_loader.flattened)):
        return
    resume_lightning(trainer)
    loader = trainer.train_dataloader
    sampler = loader.sampler
    batches, partial = divmod(len(sampler._places()), loader.batch_size or 1)
    done = len(loader) - batches - (partial > 0 and not loader.drop_last)
    epoch, limit = loop.epoch_progress.current.processed, trainer.num_training_batches
    if limit < len(loader):
        # Lightning notices `limit_train_batches` only when a batch reaches it exactly.
        done = min(done, limit - 1 if sampler.epoch == epoch else limit)
    progress = loop.epoch_loop.batch_progress.current
    # A checkpoint is saved before its batch counts as completed.
    incomplete = progress.processed - progress.completed
    progress.ready = progress.started = progress.processed = done
    progress.completed = done - incomplete
    if sampler.epoch != epoch:
        # The checkpoint is from the end of an epoch, and Lightning has started the loader before it sets the next one.
        sampler._resumes = sampler.epoch == sampler._extended_epoch
        sampler.set_epoch(epoch)
        iter(loop._data_fetcher)
