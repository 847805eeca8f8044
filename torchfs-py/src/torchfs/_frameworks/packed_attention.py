"""Makes the models of transformers keep packed documents apart in a call with a cache, which most have by default.

transformers finds the documents in `position_ids`, but only without a cache. An empty cache adds nothing to the attention, so
such a call gets the mask of a call without one. A mask in the batch would be quadratic, and would replace sliding windows.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from torchfs._client.libraries import OLDEST_RELEASES, UnsupportedRelease, changed_release, is_older, require_release
from torchfs._orders import packed_batch

_PURPOSE = "keeping the documents of a PackedLoader apart"
# From this release on, no model has an `_update_causal_mask` of its own.
_SHARED_MASKS_RELEASE = "5.5"


def adapt(masking_utils: Any) -> None:
    try:
        prepare = masking_utils._preprocess_mask_arguments
    except AttributeError as error:
        for name, create_mask in list(vars(masking_utils).items()):
            if name.startswith("create_"):
                setattr(masking_utils, name, _refusing(create_mask, str(changed_release(masking_utils, _PURPOSE, error))))
        return

    names = list(inspect.signature(prepare).parameters)
    cache_name = "cache" if "cache" in names else "past_key_values"

    @wraps(prepare)
    def prepare_with_documents(*args: Any, **kwargs: Any) -> Any:
        prepared = prepare(*args, **kwargs)
        if not packed_batch.is_in_use:
            return prepared
        arguments = dict(zip(names, args), **kwargs)
        positions = arguments.get("position_ids")
        cache = arguments.get(cache_name)
        if cache is None or positions is None or positions.shape[-1] == 1 or getattr(cache, "is_compileable", True):
            return prepared
        # Both have whether to stop, the mask and the documents, and then the lengths and offsets of queries and keys.
        uncached = prepare(**{**arguments, cache_name: None})
        return uncached if uncached[3:] == prepared[3:] else prepared

    masking_utils._preprocess_mask_arguments = prepare_with_documents


def refuse_own_masks(modeling_utils: Any) -> None:
    """In older releases, some models make masks of their own, which ignore the documents."""
    if not is_older("transformers", _SHARED_MASKS_RELEASE):
        return
    is_old = is_older("transformers", OLDEST_RELEASES["transformers"])
    call = modeling_utils.PreTrainedModel.__call__

    @wraps(call)
    def call_or_refuse(model: Any, *args: Any, **kwargs: Any) -> Any:
        has_own_mask = hasattr(model, "_update_causal_mask") and "flash" not in str(model.config._attn_implementation)
        if (is_old or has_own_mask) and _has_documents(kwargs):
            require_release("transformers", _PURPOSE)
            needs = f"transformers {_SHARED_MASKS_RELEASE} or newer, or attn_implementation='flash_attention_2'"
            raise UnsupportedRelease(f"torchfs: {_PURPOSE} in {type(model).__name__} needs {needs}")
        return call(model, *args, **kwargs)

    modeling_utils.PreTrainedModel.__call__ = call_or_refuse


def _refusing(create_mask: Callable[..., Any], refusal: str) -> Callable[..., Any]:
    @wraps(create_mask)
    def create_unless_packed(*args: Any, **kwargs: Any) -> Any:
        if _has_documents(kwargs):
            raise UnsupportedRelease(refusal)
        return create_mask(*args, **kwargs)

    return create_unless_packed


def _has_documents(arguments: dict[str, Any]) -> bool:
    """Whether only its positions separate the documents of a call."""
    positions = arguments.get("position_ids")
    if not packed_batch.is_in_use or positions is None or arguments.get("attention_mask") is not None:
        return False
    return bool((positions[..., 1:] == 0).any())
