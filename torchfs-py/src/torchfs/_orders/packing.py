"""`PackedLoader`: workers tokenize whole documents, and the training process cuts their tokens into batches."""

from __future__ import annotations

import copy
import json
import zlib
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from torchfs._orders.loaders import announce
from torchfs._orders.samples import whole
from torchfs._samplers.mix import Mix
from torchfs.resumable import ResumableSampler

_DOCUMENTS_PER_TASK = 64
# A rank fails after so many epochs in a row without a token.
_EMPTY_EPOCHS_MAX = 16
# The default `ignore_index` of PyTorch's losses.
_NO_LABEL = -100


class _Cursor(NamedTuple):
    """The last document of which a rank has received tokens."""

    # The state from which the sampler yields this document first.
    sampler: dict[str, Any]
    used_tokens: int = 0
    checksum: int = 0


class PackedLoader:
    """Packs the documents of a sampler into batches of sequences, without padding. It announces their order.

    A batch has three tensors of shape `(batch_size, length)`: `input_ids`; `position_ids`, which restart at 0 with each
    document and sequence; and `labels`, which are the tokens, with -100 at those starts.

    sampler: the order of the documents. The loader uses a copy, and continues through its epochs.
    tokenize: returns the token ids of a sample, with any separator. It must be deterministic. None if samples are tokens.
    steps: the batches of each rank in the whole run. `step` counts those that were yielded, also before a resume.
    options: for the DataLoader of the documents, such as `num_workers`. They do not change the batches.
    """

    def __init__(
        self,
        sampler: ResumableSampler,
        tokenize: Callable[[Any], Sequence[int]] | None = None,
        *,
        length: int,
        batch_size: int,
        steps: int,
        **options: Any,
    ) -> None:
        if not isinstance(sampler, ResumableSampler):
            raise TypeError(f"PackedLoader takes a ResumableSampler, not a {type(sampler).__name__}")
        if sampler._length() < sampler.num_replicas:
            raise ValueError(f"an epoch has {sampler._length()} documents, which is too few for {sampler.num_replicas} ranks")
        if options.get("drop_last") or not options.get("in_order", True):
            raise ValueError("drop_last=True and in_order=False would lose documents")
        self._length = _positive("length", length)
        self._batch_size = _positive("batch_size", batch_size)
        self._steps = _positive("steps", steps)
        self.step = 0

        self._cursor = _Cursor(dict(sampler.state_dict()))
        self._sampler = copy.copy(sampler)
        # The ranks need not end an epoch together.
        self._sampler.pad = self._sampler.drop_last = False
        self._key = f"rank {sampler.rank}"
        # It changes when a running iterator becomes invalid.
        self._generation = 0

        # With its own generator, the start of an epoch does not change the random numbers of the model.
        options = {"generator": torch.Generator(), "persistent_workers": bool(options.get("num_workers")), **options}
        collate = partial(_tokenized, tokenize)
        self._loader = announce(
            DataLoader(sampler.dataset, _DOCUMENTS_PER_TASK, sampler=self._sampler, collate_fn=collate, **options)
        )

    def __len__(self) -> int:
        return self._steps

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        self._generation += 1
        generation = self._generation
        documents = self._documents(self._cursor)
        document = array("q")
        number = used = checksum = 0
        while self.step < self._steps:
            if generation != self._generation:
                raise RuntimeError("torchfs: the loader has loaded a state or begun another loop: iterate over it again")
            tokens = array("q")
            starts = []
            while missing := self._batch_size * self._length - len(tokens):
                while used == len(document):
                    number, document, used = next(documents)
                    checksum = zlib.crc32(document)
                starts.append(len(tokens))
                tokens += document[used : used + missing]
                used = min(used + missing, len(document))

            self._cursor = _Cursor(dict(self._sampler._state(number)), used, checksum)
            self.step += 1
            yield _batch(tokens, starts, self._length)

    def state_dict(self) -> dict[str, str]:
        """The position of this rank, under a key of its own. Each rank must save it, as `torch.distributed.checkpoint` does."""
        fields = {"ranks": self._sampler.num_replicas, "step": self.step, "cursor": self._cursor._asdict()}
        return {self._key: json.dumps(fields)}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        """Takes the state of this rank, or the union of all. Raises ValueError for another number of ranks or other data."""
        try:
            fields = json.loads(state.get(self._key) or next(iter(state.values())))
            cursor = _Cursor(**fields["cursor"])
            ranks = int(fields["ranks"])
            step = int(fields["step"])
        except (KeyError, StopIteration, TypeError, ValueError):
            raise ValueError(f"this is no state of a PackedLoader: {state!r:.200}") from None
        if ranks != self._sampler.num_replicas:
            raise ValueError(f"the state is of {ranks} ranks, and cannot resume with {self._sampler.num_replicas}")
        if self._key not in state:
            raise ValueError(f"the state lacks {self._key}: each rank must save its own, as with torch.distributed.checkpoint")

        trial = copy.copy(self._sampler)
        trial.load_state_dict(cursor.sampler)
        if trial._mix and not trial._mix.continues(Mix.parse(cursor.sampler["mix"], cursor.sampler["samples"])):
            raise ValueError("each rank is inside of another document, so sources, weights and epoch_samples cannot change")
        self._cursor = cursor
        self.step = step
        self._generation += 1

    def _documents(self, cursor: _Cursor) -> Iterator[tuple[int, array[int], int]]:
        """Yields the number of each document in its pass, its tokens, and how many of those are used already."""
        self._sampler.load_state_dict(cursor.sampler)
        used = cursor.used_tokens
        empty_epochs = 0
        while empty_epochs < _EMPTY_EPOCHS_MAX:
            empty_epochs += 1
            for number, content in enumerate(each for task in self._loader for each in task):
                if used and zlib.crc32(content) != cursor.checksum:
                    raise ValueError("the document at the saved position has other tokens now: the tokenizer or the data differs")
                if content:
                    empty_epochs = 0
                yield number, array("q", content), used
                used = 0
            self._sampler.set_epoch(self._sampler.epoch + 1)
        raise ValueError(f"the documents of {self._key} had no token in {_EMPTY_EPOCHS_MAX} epochs")


def _positive(name: str, number: Any) -> int:
    if (checked := whole(name, number, 1)) is None:
        raise TypeError(f"{name} is a whole number, not None")
    return checked


def _tokenized(tokenize: Callable[[Any], Sequence[int]] | None, samples: list[Any]) -> list[bytes]:
    documents = []
    for sample in samples:
        tokens: Any = sample if tokenize is None else tokenize(sample)
        try:
            documents.append(array("q", tokens.tolist() if hasattr(tokens, "tolist") else list(tokens)).tobytes())
        except TypeError:
            raise TypeError(f"tokenize must return a flat sequence of token ids, not {tokens!r:.80}") from None
    return documents


def _batch(tokens: array[int], starts: list[int], length: int) -> dict[str, torch.Tensor]:
    input_ids = torch.frombuffer(tokens, dtype=torch.int64).view(-1, length).clone()
    is_start = torch.zeros_like(input_ids)
    is_start.view(-1)[starts] = 1
    columns = torch.arange(length, device="cpu")
    position_ids = columns - (is_start * columns).cummax(1).values
    return {"input_ids": input_ids, "position_ids": position_ids, "labels": input_ids.masked_fill(position_ids == 0, _NO_LABEL)}
