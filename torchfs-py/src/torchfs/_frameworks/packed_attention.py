"""Makes the models of transformers keep packed documents apart in a call with a cache, which most have by default.

transformers finds the documents in `position_ids`, but only without a cache. An empty cache adds nothing to the attention, so
such a call gets the mask of a call without one. A mask in the batch would be quadratic, and would replace sliding windows.
"""

from __future__ import annotations

import inspect
from functools import wraps
from typing import Any

from torchfs._orders import packed_batch


def adapt(masking_utils: Any) -> None:
    prepare = masking_utils._preprocess_mask_arguments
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
