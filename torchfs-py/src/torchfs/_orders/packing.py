"""`PackedLoader`: workers tokenize whole documents, and the training process cuts their tokens into batches."""

from __future__ import annotations

import copy
import json
import sys
import zlib
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from torchfs._orders.document_orders import announce_documents
from torchfs._orders.packed_batch import flash_attention_bounds, has_flash_attention, note_use, packed_batch
from torchfs._orders.samples import whole
from torchfs._samplers.mix import Mix
from torchfs.resumable import ResumableSampler

_DOCUMENTS_PER_TASK = 64
# A rank fails after so many epochs in a row without a token.
_EMPTY_EPOCHS_MAX = 16

_SAVING_ADVICE = "each rank must save its own state_dict(), with torch.distributed.checkpoint or in a file of its own"
# These ask each rank for its state, and keep that of the first.
_SAVERS_OF_ONE_RANK = ("accelerate.", "lightning.fabric.", "lightning_fabric.")

# The number of a document in its pass, its tokens, and how many of those are used already.
_Document = tuple[int, "array[int]", int]


class _Cursor(NamedTuple):
    """The last document of which a rank has received tokens."""

    # The state from which the sampler yields this document first.
    sampler: dict[str, Any]
    used_tokens: int = 0
    checksum: int = 0


class _Source(NamedTuple):
    """The program's sampler, when the loader last took a position."""

    epoch: int
    loads: int
    ranks: int


class PackedLoader:
    """Packs the documents of a sampler into batches of sequences, for pretraining. It announces their order.

    A batch has three tensors of shape `(batch_size, length)`: `input_ids`; `position_ids`, which restart at 0 with each
    document and sequence; and `labels`, which are the tokens, with -100 at those starts.
    In `model(**batch)`, a model of transformers keeps the documents apart, unless it ignores `position_ids`.

    sampler: the order of the documents. The loader begins at its position, and continues through the epochs by itself.
        Save and load the loader's state.
    tokenize: returns the token ids of a sample, with any separator. It must be deterministic. None if samples are ids.
    steps: the batches of each rank in the whole run. `step` counts those that were yielded, also before a resume.
    validation: in place of `steps`. Each loop then has each document once, and all ranks take `len(loader)` steps. Batches end
        with padding, whose labels are -100. All ranks must make this loader together, because they count their tokens.
    flash_attention: whether a batch also has `cu_seq_lens_q`, `cu_seq_lens_k`, `max_length_q` and `max_length_k`, without which
        flash attention joins the documents of several sequences. By default, if `batch_size` is above 1 and transformers has
        loaded such a kernel.
    options: for the DataLoader of the documents, such as `num_workers`. They do not change the tokens.
        `pin_memory=True` pins the batches, which are on the CPU with any default device.
    """

    def __init__(
        self,
        sampler: ResumableSampler,
        tokenize: Callable[[Any], Sequence[int]] | None = None,
        *,
        length: int,
        batch_size: int,
        steps: int | None = None,
        validation: bool = False,
        flash_attention: bool | None = None,
        **options: Any,
    ) -> None:
        if not isinstance(sampler, ResumableSampler):
            raise TypeError(f"PackedLoader takes a ResumableSampler, not a {type(sampler).__name__}")
        if (steps is None) != bool(validation):
            raise TypeError("PackedLoader takes either steps= to train, or validation=True to read each document once")
        if validation and sampler._mix and (len(sampler._mix.sources) > 1 or sampler._length() != len(sampler.dataset)):
            raise ValueError("validation=True reads each document once, so its sampler takes neither weights nor epoch_samples")
        if options.get("drop_last") or not options.get("in_order", True):
            raise ValueError("drop_last=True and in_order=False would lose documents")
        self._length = _positive("length", length)
        self._batch_size = _positive("batch_size", batch_size)
        self._steps = 0 if validation else _positive("steps", steps)
        self._flash_attention = flash_attention
        self.step = 0
        self._is_validation = bool(validation)
        # The tokens of this rank in a loop, once a validation has counted them.
        self._validation_tokens: int | None = None
        # Whether a batch or a loaded state has given the loader a position of its own.
        self._has_position = False
        self._has_looped_over_all = False

        # A rank may receive its batches from another one.
        note_use()
        sampler._take_ranks()
        self._original = sampler
        self._sampler = _unpacked_copy(sampler)
        # The ranks need not end an epoch together.
        self._sampler.pad = self._sampler.drop_last = False
        self._take_position()
        if not validation:
            sampler._is_packed = True
        # It changes when a running iterator becomes invalid.
        self._generation = 0

        # With its own generator, the start of an epoch does not change the random numbers of the model.
        options = {"generator": torch.Generator(), "persistent_workers": bool(options.get("num_workers")), **options}
        collate = partial(_tokenized, tokenize)
        self._loader = DataLoader(sampler.dataset, _DOCUMENTS_PER_TASK, sampler=self._sampler, collate_fn=collate, **options)
        announce_documents(self._loader)
        if validation and not sampler._awaits_group:
            self._count_steps(is_together=True)

    def __len__(self) -> int:
        if self._is_validation:
            self._follow_sampler()
            if self._validation_tokens is None:
                self._count_steps(is_together=False)
        return self._steps

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        self._generation += 1
        yield from self._validation_batches() if self._is_validation else self._training_batches()

    def state_dict(self) -> dict[str, str]:
        """The position of this rank, under a key of its own. Each rank must save it, as `torch.distributed.checkpoint` does.

        With `validation`, it is empty.
        """
        if self._is_validation:
            return {}
        self._follow_sampler()
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.startswith(_SAVERS_OF_ONE_RANK) and self._sampler.num_replicas > 1:
            raise RuntimeError(f"{caller} saves the PackedLoader of only one rank, which cannot resume it: {_SAVING_ADVICE}")
        fields = {"ranks": self._sampler.num_replicas, "step": self.step, "cursor": self._cursor._asdict()}
        return {self._key: json.dumps(fields)}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        """Takes the state of this rank, or the union of all. Raises ValueError for another number of ranks or other data."""
        if self._is_validation:
            if state:
                raise ValueError("with validation=True, each loop begins at the first document, so there is no position to load")
            return
        try:
            fields = json.loads(state.get(self._key) or next(iter(state.values())))
            cursor = _Cursor(**fields["cursor"])
            ranks = int(fields["ranks"])
            step = int(fields["step"])
        except (KeyError, StopIteration, TypeError, ValueError):
            raise ValueError(f"this is no state of a PackedLoader: {state!r:.200}") from None
        self._sampler._take_ranks()
        if ranks != self._sampler.num_replicas:
            raise ValueError(f"the state is of {ranks} ranks, and cannot resume with {self._sampler.num_replicas}")
        if self._key not in state:
            raise ValueError(f"the state lacks {self._key}: {_SAVING_ADVICE}")

        trial = copy.copy(self._sampler)
        trial.load_state_dict(cursor.sampler)
        if trial._mix and not trial._mix.continues(Mix.parse(cursor.sampler["mix"], cursor.sampler["samples"])):
            raise ValueError("each rank is inside of another document, so sources, weights and epoch_samples cannot change")
        self._cursor = cursor
        self._source = self._present_source()
        self._has_position = True
        self._has_looped_over_all = False
        self.step = step
        self._generation += 1

    @property
    def _key(self) -> str:
        return f"rank {self._sampler.rank}"

    def _is_finished(self) -> bool:
        return not self._is_validation and self.step >= self._steps

    def _present_source(self) -> _Source:
        return _Source(self._original.epoch, self._original._loads, self._sampler.num_replicas)

    def _take_position(self) -> None:
        sampler = self._sampler
        if sampler._length() < sampler.num_replicas:
            raise ValueError(f"an epoch has {sampler._length()} documents, which is too few for {sampler.num_replicas} ranks")
        self._cursor = _Cursor(dict(_unpacked_copy(self._original).state_dict()))
        self._source = self._present_source()

    def _follow_sampler(self) -> None:
        """Takes the ranks of a process group that is newer than the loader, and a position that the sampler has got since."""
        self._original._take_ranks()
        self._sampler._take_ranks()
        present = self._present_source()
        if present.ranks != self._source.ranks:
            self._validation_tokens = None
        if present == self._source:
            return
        if not self._has_position:
            self._take_position()
        elif present.ranks != self._source.ranks:
            raise RuntimeError(
                "the PackedLoader has begun as a single rank, before the process group: "
                "call init_process_group first, or pass num_replicas= and rank= to the sampler"
            )
        elif present.loads != self._source.loads:
            raise RuntimeError(
                "the sampler has loaded a state, but its PackedLoader has its own position: call load_state_dict of the loader"
            )

    def _training_batches(self) -> Iterator[dict[str, torch.Tensor]]:
        self._follow_sampler()
        if self._has_looped_over_all:
            raise RuntimeError(
                f"this loop would be empty, because the last one had all {self._steps} steps of the PackedLoader. "
                "To train further, raise steps=. To read the same documents in each loop, pass validation=True"
            )
        first_step = self.step
        generation = self._generation
        packer = _Packer(self._documents(self._cursor))
        while self.step < self._steps:
            self._check_generation(generation)
            self._follow_sampler()
            tokens, starts = packer.take(self._batch_size * self._length)
            self._cursor = _Cursor(dict(self._sampler._state(packer.number)), packer.used_tokens, packer.checksum)
            self._has_position = True
            self.step += 1
            self._has_looped_over_all = first_step == 0 and self.step == self._steps
            yield self._batch(tokens, starts)

    def _validation_batches(self) -> Iterator[dict[str, torch.Tensor]]:
        steps = len(self)
        total_tokens = self._validation_tokens or 0
        generation = self._generation
        packer = _Packer((0, array("q", content), 0) for content in self._whole_epoch())
        self.step = 0
        while self.step < steps:
            self._check_generation(generation)
            # The steps get equally many tokens, because a batch without a label has the loss NaN.
            first, end = (total_tokens * step // steps for step in (self.step, self.step + 1))
            tokens, starts = packer.take(end - first)
            self.step += 1
            if len(tokens) < end - first or (self.step == steps and packer.take(1)[0]):
                raise ValueError("the documents have other tokens than the loader has counted: tokenize must be deterministic")
            yield self._batch(tokens, starts)

    def _check_generation(self, generation: int) -> None:
        if generation != self._generation:
            raise RuntimeError("torchfs: the loader has loaded a state or begun another loop: iterate over it again")

    def _batch(self, tokens: array[int], starts: list[int]) -> dict[str, torch.Tensor]:
        batch = packed_batch(tokens, starts, (self._batch_size, self._length))
        is_needed = self._batch_size > 1 and has_flash_attention()
        if is_needed if self._flash_attention is None else self._flash_attention:
            batch.update(flash_attention_bounds(batch["position_ids"]))
        # Without an accelerator, the DataLoader has warned.
        if self._loader.pin_memory and torch.accelerator.is_available():
            return {name: tensor.pin_memory() for name, tensor in batch.items()}
        return batch

    def _count_steps(self, *, is_together: bool) -> None:
        """The rank with the most tokens decides. Each counts for all, unless their process group calls this together."""
        sampler = self._sampler
        sampler._join_job()
        own_rank = sampler.rank
        counts = [0] * sampler.num_replicas
        is_group = is_together and dist.is_available() and dist.is_initialized() and dist.get_world_size() == len(counts) > 1
        for rank in [own_rank] if is_group else range(len(counts)):
            sampler.rank = rank
            counts[rank] = sum(map(len, self._whole_epoch())) // array("q").itemsize
        sampler.rank = own_rank
        if sampler._awaits_group:
            # Lightning may still fork the ranks, which cannot use the workers of this process.
            self._loader._iterator = None
        if is_group:
            dist.all_gather_object(counts, counts[own_rank])
        if not max(counts):
            raise ValueError("the documents have no token, so there is nothing to validate")
        self._validation_tokens = counts[own_rank]
        self._steps = -(-max(counts) // (self._batch_size * self._length))

    def _whole_epoch(self) -> Iterator[bytes]:
        self._sampler._move(self._sampler.epoch, 0)
        return self._tokenized_documents()

    def _tokenized_documents(self) -> Iterator[bytes]:
        # A DataLoader draws the seed of its workers on the default device, which must be that of its generator.
        with torch.device(self._loader.generator.device if self._loader.generator else "cpu"):
            return chain.from_iterable(iter(self._loader))

    def _documents(self, cursor: _Cursor) -> Iterator[_Document]:
        self._sampler.load_state_dict(cursor.sampler)
        used = cursor.used_tokens
        empty_epochs = 0
        while empty_epochs < _EMPTY_EPOCHS_MAX:
            empty_epochs += 1
            for number, content in enumerate(self._tokenized_documents()):
                if used and zlib.crc32(content) != cursor.checksum:
                    raise ValueError("the document at the saved position has other tokens now: the tokenizer or the data differs")
                if content:
                    empty_epochs = 0
                yield number, array("q", content), used
                used = 0
            self._sampler.set_epoch(self._sampler.epoch + 1)
        raise ValueError(f"the documents of {self._key} had no token in {_EMPTY_EPOCHS_MAX} epochs")


class _Packer:
    """Cuts documents into stretches of tokens. Its attributes describe the last document of which it has given tokens."""

    def __init__(self, documents: Iterator[_Document]) -> None:
        self._documents = documents
        self._document = array("q")
        self.number = self.used_tokens = self.checksum = 0

    def take(self, count: int) -> tuple[array[int], list[int]]:
        """So many tokens, or all that remain, and where each document begins among them."""
        tokens = array("q")
        starts: list[int] = []
        while missing := count - len(tokens):
            while self.used_tokens == len(self._document):
                if (following := next(self._documents, None)) is None:
                    return tokens, starts
                self.number, self._document, self.used_tokens = following
                self.checksum = zlib.crc32(self._document)
            starts.append(len(tokens))
            tokens += self._document[self.used_tokens : self.used_tokens + missing]
            self.used_tokens = min(self.used_tokens + missing, len(self._document))
        return tokens, starts


def _unpacked_copy(sampler: ResumableSampler) -> ResumableSampler:
    copied = copy.copy(sampler)
    copied._is_packed = False
    return copied


def _positive(name: str, number: Any) -> int:
    if (checked := whole(name, number, 1)) is None:
        raise TypeError(f"{name} is a whole number, not None")
    return checked


def _tokenized(tokenize: Callable[[Any], Sequence[int]] | None, samples: list[Any]) -> list[bytes]:
    if tokenize is None and any(isinstance(sample, (bytes, bytearray)) for sample in samples):
        raise TypeError("a sample is bytes, not token ids: decode it in tokenize=, or pass tokenize=list for a token per byte")
    documents = []
    for sample in samples:
        tokens: Any = sample if tokenize is None else tokenize(sample)
        try:
            documents.append(array("q", tokens.tolist() if hasattr(tokens, "tolist") else list(tokens)).tobytes())
        except TypeError:
            raise TypeError(f"tokenize must return a flat sequence of token ids, not {tokens!r:.80}") from None
    return documents
