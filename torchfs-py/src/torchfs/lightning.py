"""The callback for `lightning.pytorch`."""

from lightning.pytorch import Callback

from torchfs._frameworks.lightning_hooks import LightningHooks

__all__ = ["AnnounceCallback"]


class AnnounceCallback(LightningHooks, Callback):
    """Announces the orders of all loaders of a trainer: `Trainer(callbacks=[AnnounceCallback()])`."""
