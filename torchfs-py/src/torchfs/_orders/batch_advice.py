"""`advised`: makes the process that loads a batch advise its pages first. The dataset gets the same indices."""

from __future__ import annotations

from multiprocessing.queues import Queue
from typing import Any

from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.page_advice import PageSpan, advise
from torchfs._datasets.record_orders import RecordLines
from torchfs._orders.advice_trial import AdviceTrial
from torchfs._orders.samples import SampleFiles
from torchfs._samplers.rehearsal import Draw
from torchfs.notices import package_of

# By loader.
_trials: IdentityMap[AdviceTrial] = IdentityMap()


def begin_advice(loader: Any) -> AdviceTrial:
    """Call it for each pass of a loader."""
    trial = _trials[loader] = _trials.get(loader) or AdviceTrial()
    trial.begin_pass()
    return trial


def advised(item: Any, files: SampleFiles, iterator: Any, trial: AdviceTrial) -> Any:
    """What the `iterator` of a loader passes on for an item of its sampler."""
    if not isinstance(files.lines, RecordLines) or not files.lines.has_pages or files.mount is None:
        return item
    try:
        spans = list(dict.fromkeys(files.lines.take_pages(Draw([item]).indices)))
    except (IndexError, OverflowError, TypeError):
        # The order has warned of an item that is no index.
        return item
    spans = trial.advisable(files.mount.point, spans, _batches_ahead(iterator))
    if not spans:
        return item

    # Workers may be threads, whose queues pickle nothing. The iterator of another library may look at the item.
    queues = getattr(iterator, "_index_queues", None)
    if queues and isinstance(queues[0], Queue) and package_of(type(iterator).__module__) in ("torch", "torchdata"):
        return _AdvisedItem(item, files.mount.point, spans)
    return advise_before(item, files.mount.point, spans)


def _batches_ahead(iterator: Any) -> int:
    """A batch is loaded once the iterator has drawn so many further ones."""
    outstanding = getattr(iterator, "_num_workers", 0) * (getattr(iterator, "_prefetch_factor", None) or 0)
    return max(outstanding, 1) * (1 if getattr(iterator, "_in_order", True) else 4)


class _AdvisedItem:
    """A worker unpickles it just before it loads the batch, and gets the plain item."""

    def __init__(self, item: Any, point: str, spans: list[PageSpan]) -> None:
        self._arguments = item, point, spans

    def __reduce__(self) -> tuple[Any, ...]:
        return advise_before, self._arguments


def advise_before(item: Any, point: str, spans: list[PageSpan]) -> Any:
    advise(point, spans)
    return item
