"""The tensors of a packed batch, in the forms by which transformers keeps documents apart."""

from __future__ import annotations

import sys
from array import array

import torch

# The default `ignore_index` of PyTorch's losses.
_NO_LABEL = -100

# Whether this process has made a loader or a batch. Until then, the masks of transformers are left alone.
is_in_use = False


def note_use() -> None:
    global is_in_use
    is_in_use = True


def packed_batch(tokens: array[int], starts: list[int], shape: tuple[int, int]) -> dict[str, torch.Tensor]:
    """`starts` has the first token of each document. Any room behind the tokens becomes a document of zeros without labels."""
    note_use()

    size = shape[0] * shape[1]
    input_ids = torch.frombuffer(tokens + array("q", [0]) * (size - len(tokens)), dtype=torch.int64).view(shape).clone()
    is_start = torch.zeros_like(input_ids)
    is_start.view(-1)[starts if len(tokens) == size else [*starts, len(tokens)]] = 1
    columns = torch.arange(shape[1], device="cpu")
    position_ids = columns - (is_start * columns).cummax(1).values

    labels = input_ids.masked_fill(position_ids == 0, _NO_LABEL)
    labels.view(-1)[len(tokens) :] = _NO_LABEL
    return {"input_ids": input_ids, "position_ids": position_ids, "labels": labels}


def flash_attention_bounds(position_ids: torch.Tensor) -> dict[str, torch.Tensor]:
    """transformers derives these from `position_ids` only for a single sequence. As tensors, all can move to a device."""
    starts = (position_ids.flatten() == 0).nonzero().flatten()
    bounds = torch.cat([starts, starts.new_tensor([position_ids.numel()])]).int()
    longest = bounds.diff().max()
    return {"cu_seq_lens_q": bounds, "cu_seq_lens_k": bounds, "max_length_q": longest, "max_length_k": longest}


def has_flash_attention() -> bool:
    """Whether transformers has loaded such a kernel in this process. It does so when it makes a model that uses one."""
    return getattr(sys.modules.get("transformers.modeling_flash_attention_utils"), "_flash_varlen_fn", None) is not None
