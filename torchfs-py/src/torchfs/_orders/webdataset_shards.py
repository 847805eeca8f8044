"""Announces the shards of a webdataset pipeline, by a stage that draws them early from the stages before it.

This also works for seeds from the clock. It is done only where drawing early cannot change any result.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import Any
from urllib.parse import urlparse

from torch.utils.data import get_worker_info
from webdataset import cache, filters, shardlists, tariterators, utils

from torchfs._client.urls import is_url
from torchfs._orders.shard_reader import NotAnnounced, ShardReader

# The number of shards that are announced at a time. Resampled shards never end.
_AHEAD_SHARDS = 256

_SOURCES = (shardlists.SimpleShardList, shardlists.ResampledShards)
# Version 0.2.86, which open_clip requires, has functions in place of these classes.
_OPENERS = tuple(getattr(cache, name) for name in ("StreamingOpen", "FileCache") if hasattr(cache, name))
_OPENING_FUNCTIONS = (
    tariterators.tarfile_samples,
    tariterators.url_opener,
    *(getattr(cache, name) for name in ("cached_tarfile_samples", "cached_url_opener") if hasattr(cache, name)),
)

# These keep no state, or make a generator of their own for each pass.
_INDEPENDENT_FUNCTIONS = (
    filters._shuffle,
    get_worker_info,
    itertools.islice,
    shardlists.non_empty,
    shardlists.resampled_,
    shardlists.single_node_only,
    shardlists.split_by_node,
    shardlists.split_by_worker,
    utils.pytorch_worker_info,
)

# The attributes and built-in functions that a splitter of the user may use.
_SPLITTER_NAMES = {
    *("enumerate", "int", "iter", "len", "list", "range", "islice", "environ", "get", "getenv"),
    *("distributed", "get_rank", "get_world_size", "is_available", "is_initialized"),
    *("utils", "data", "get_worker_info", "id", "num_workers", "pytorch_worker_info", "split_by_node", "split_by_worker"),
}


class AnnouncingStage:
    """Yields exactly the shards that it receives, and announces them first."""

    def __init__(self, reader: ShardReader) -> None:
        self.reader = reader

    def __call__(self, shards: Iterable[Any]) -> Iterator[Any]:
        order = self.reader.new_order()
        source = iter(shards)
        ahead: deque[Any] = deque()
        failure = None
        more = True
        while more or ahead:
            if more and len(ahead) <= _AHEAD_SHARDS // 2:
                try:
                    ahead.extend(itertools.islice(source, _AHEAD_SHARDS - len(ahead)))
                except Exception as error:
                    # It is raised where it would be without this stage.
                    failure = error
                more = len(ahead) == _AHEAD_SHARDS
                self.reader.announce(order, _paths(ahead))
            if ahead:
                yield ahead.popleft()
        if failure is not None:
            raise failure


def attach(dataset: Any, new_reader: Callable[[Iterable[str]], ShardReader]) -> list[ShardReader]:
    """Inserts an `AnnouncingStage` before the stage that opens the shards."""
    stages = dataset.pipeline
    readers = [stage.reader for stage in stages if isinstance(stage, AnnouncingStage)]
    if readers:
        return readers
    source = stages[0]
    if not (type(source) in (*_SOURCES, list) or _is_marked(source)):
        raise _dependent(source)
    place = 1 + sum(1 for _ in itertools.takewhile(_is_independent, stages[1:]))
    # The first unknown stage opens the shards, unless a later one is known to receive shards.
    if any(map(_takes_shards, stages[place:])) and not _opens(stages[place]):
        raise _dependent(stages[place])
    reader = new_reader(_paths(source if isinstance(source, list) else getattr(source, "urls", ())))
    stages.insert(place, AnnouncingStage(reader))
    return [reader]


def _dependent(stage: Any) -> NotAnnounced:
    named = _function_of(stage)
    return NotAnnounced(
        f"drawing shards early from the stage {getattr(named, '__name__', type(named).__name__)} might change the samples; "
        "if it shares no random numbers or other state, set its attribute torchfs_draw_early = True"
    )


def _paths(shards: Iterable[Any]) -> list[str]:
    """The local files and URLs of TorchFS among shards, which are URLs or dictionaries with one."""
    paths = []
    for shard in shards:
        url = shard.get("url") if isinstance(shard, dict) else shard
        if not isinstance(url, str):
            continue
        piped = re.fullmatch(r"pipe: *cat +([\w/.+=@,-]+) *", url)
        if piped:
            paths.append(piped[1])
        elif url.startswith("file:"):
            paths.append(urlparse(url).path)
        elif is_url(url) or not re.match(r"[A-Za-z][\w+.-]*:", url):
            paths.append(url)
    return paths


def _function_of(stage: Any) -> Any:
    return stage.f if isinstance(stage, filters.FilterFunction) else stage


def _opens(stage: Any) -> bool:
    return isinstance(stage, _OPENERS) or _function_of(stage) in _OPENING_FUNCTIONS


def _takes_shards(stage: Any) -> bool:
    return _opens(stage) or stage in (shardlists.split_by_node, shardlists.split_by_worker)


def _is_marked(stage: Any) -> bool:
    return getattr(stage, "torchfs_draw_early", _is_seeded_by_open_clip(stage)) is True


def _is_seeded_by_open_clip(stage: Any) -> bool:
    """Its shufflers seed a generator of their own for each pass. The resampling one does so only if it is `deterministic`."""
    kind = type(stage)
    if kind.__module__ not in ("open_clip_train.data", "training.data"):
        return False
    return kind.__name__ == "detshuffle2" or (kind.__name__ == "ResampledShards2" and vars(stage).get("deterministic") is True)


def _is_independent(stage: Any) -> bool:
    """Whether it makes no difference when, and how far, `stage` is drawn from."""
    if _is_marked(stage) or type(stage) is filters.detshuffle or any(stage is each for each in _INDEPENDENT_FUNCTIONS):
        return True
    if isinstance(stage, filters.FilterFunction):
        return _is_independent(stage.f) and all(map(_is_constant, (*stage.args, *stage.kw.values())))
    if isinstance(stage, partial):
        return _is_independent(stage.func) and all(map(_is_constant, (*stage.args, *stage.keywords.values())))
    return isinstance(stage, FunctionType) and _only_splits(stage)


def _is_constant(value: Any) -> bool:
    return value is None or isinstance(value, (int, float, str, bytes))


def _only_splits(function: FunctionType) -> bool:
    """Whether `function` uses nothing but constants, its rank and its worker, as `nodesplitter=` does as a rule."""
    outside = {**function.__globals__, **inspect.getclosurevars(function).nonlocals}

    def harmless(name: str) -> bool:
        if name not in outside:
            return name in _SPLITTER_NAMES
        value = outside[name]
        return isinstance(value, ModuleType) or _is_constant(value) or any(value is each for each in _INDEPENDENT_FUNCTIONS)

    free = function.__code__.co_freevars
    for step in _instructions(function.__code__):
        if step.opname in ("STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR", "IMPORT_FROM"):
            return False
        if step.opname == "STORE_DEREF" and step.argval in free:
            return False
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval not in _SPLITTER_NAMES:
            return False
        if step.opname == "LOAD_GLOBAL" and not harmless(step.argval):
            return False
    defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
    return all(map(harmless, free)) and all(map(_is_constant, defaults))


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)
