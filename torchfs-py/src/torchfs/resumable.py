"""`ResumableSampler`: a DistributedSampler that resumes within an epoch, also with another number of ranks."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from multiprocessing.context import get_spawning_popen
from numbers import Integral
from typing import Any

from torch.utils.data import get_worker_info
from torch.utils.data.distributed import DistributedSampler

from torchfs._client.frozen import SnapshotRoot
from torchfs._client.libraries import SAMPLER_POSITIONS
from torchfs._datasets.bound_loaders import bind_loaders, snapshot_roots
from torchfs._datasets.fingerprints import fingerprint, is_probed, needs_probes
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.inspection import Inspection, inspect_dataset
from torchfs._datasets.snapshot_ids import find_state_ids, replace_ids, snapshot_ids
from torchfs._datasets.tree import Concatenation, Node
from torchfs._samplers import worker_copies
from torchfs._samplers.agreement import DatasetClaim, DatasetIdentity
from torchfs._samplers.calling_loader import (
    accelerate_samplers,
    called_by_pass_counter,
    called_for_workers,
    loads_finished_pass,
    prepared_loader,
    stateful_iterator,
)
from torchfs._samplers.group_order import GroupOrder, row_indexes
from torchfs._samplers.job_ranks import group_ranks, refuse_several_processes, while_alone
from torchfs._samplers.lookahead import DRAWING, Deferred
from torchfs._samplers.mix import PLACES, Mix, MixSource, identify_sources, listed_weights, sources_of
from torchfs._samplers.permutation import KeyedPermutation, stored_samples
from torchfs._samplers.ranks import refuse_divided_twice
from torchfs._samplers.row_windows import keep_windows, refuse_sorted_rows, row_orders
from torchfs._samplers.sizes import has_near_copies, mean_sample_bytes, size_in_bytes
from torchfs._samplers.state_template import SHUFFLE_COMPUTED, SHUFFLE_STORED, loadable
from torchfs._samplers.windows import RUNS_MIN, WindowOrder

__all__ = ["ResumableSampler", "is_resumable", "resume_lightning"]

# By sampler: the iterator of the StatefulDataLoader whose workers read the present pass.
_stateful_iterators: IdentityMap[weakref.ref[Any] | None] = IdentityMap()
# By sampler: the loader of Accelerate that reads the present pass.
_prepared_loaders: IdentityMap[weakref.ref[Any] | None] = IdentityMap()

# `shuffle` in a state with a window. `torch.distributed.checkpoint.load` drops the keys that the loading sampler lacks.
_SHUFFLE_IN_WINDOWS = 3
# The same in release 0.3, which gave a rank the same sections of the dataset in every window.
_SHUFFLE_WITH_FIXED_DEAL = 2
# The same with weights, by `shuffle`.
_SHUFFLE_OF_MIX = {True: 5, False: 6}

# Up to this length, a full shuffle is that of DistributedSampler, which is stored.
_STORED_SAMPLES_MAX = 1 << 21

# So many passes over a mix may end early without `set_epoch`, as looks at its first batch do.
_ABANDONED_PASSES_MAX = 3

_OVERLAP = (
    "neighbouring records overlap by more than half, so a window would repeat the same bytes: "
    "use a longer stride, or window=None"
)


def _check_loads(sampler: ResumableSampler, loads: int) -> int:
    if sampler._loads > loads:
        raise RuntimeError("torchfs: this order was drawn before its sampler loaded a state: call announce_order after the load")
    return loads


class ResumableSampler(DistributedSampler):
    """A DistributedSampler that resumes mid-epoch, also with another number of ranks. Its state is the same on all ranks.

    It yields what DistributedSampler yields, except that it shuffles more than 2,097,152 samples in another order. That one
    is computed, so it takes no memory and begins at once. After `load_state_dict`, the kind of order is that of the state.

    The state has `seed`, `epoch` and `consumed`. Its `samples`, `shuffle` and `fingerprint` tell which order that refers to.
    If the dataset is in a snapshot, `snapshot` has its id.

    All ranks take their samples in turn from one permutation, so the consumed samples are its beginning. After
    `load_state_dict`, the ranks share the rest. The length stays that of a whole epoch, because frameworks ask for it once.

    Rows of Parquet have another order: their row groups are shuffled fully, and the rows within windows of some groups. Each
    rank reads a contiguous part of that, also with `shuffle=False`. A loaded state replaces the default size of those windows.

    The first pass raises ValueError if the ranks have different datasets or seeds.

    The arguments are those of DistributedSampler. The default ranks are those of the process group when a pass begins.
    Without one, there is one rank, or ValueError if a launcher has started several processes.
    pad: whether samples are repeated at the end of an epoch, so that all ranks get equally many. `drop_last` drops the
        surplus instead. With neither, each sample is seen exactly once, and some ranks get one sample less.
    window: bytes, or a string such as "256MiB". The sampler then has another order, which is cheaper to read and mixes less.
        It shuffles runs of neighbouring samples, and then the samples within windows of this size. All ranks of the job
        share a window, and each reads its own runs. So no machine needs more than this size at a time.
        With `weights`, each rank has a window of this size for each source, except for rows of Parquet, which have their own.
    sample_bytes: the mean size of a sample, for `window`. By default, it is found from the files or records of the dataset.
    weights: one for each dataset of a `concat_dataset` or ConcatDataset. Each stretch of the order then has these proportions,
        and a source repeats no sample before it has given all. Each epoch continues the previous one, and a shuffled mix
        needs no `set_epoch`. A state can be loaded with other weights, and with more or fewer sources: each resumes at its
        saved position.
    epoch_samples: what all ranks take of such a mix in an epoch. By default, the length of the dataset.
        A larger number at a resume extends the saved epoch, even a finished one.
    any_snapshot: accepts the state of another snapshot, for data that is unchanged. Fingerprints are still compared.
    """

    # The position. `announce_order` draws ahead, and moves it only when it hands an item out.
    _loads = Deferred(_check_loads)
    epoch = Deferred()
    _mix = Deferred()
    _start = Deferred()
    _resumes = Deferred()
    _drawn = Deferred()
    _received = Deferred()
    _drawn_for_workers = Deferred(lambda _, was_drawn: was_drawn or called_for_workers())
    _requested_epoch = Deferred()
    # The epoch of the loaded state, until the program has left that position.
    _loaded_epoch = Deferred()
    # Those of this epoch since the last `set_epoch`.
    _abandoned_passes = Deferred()
    # The finished epoch that a larger `epoch_samples` has extended.
    _extended_epoch: int | None = None

    # Whether a PackedLoader trains on a copy of it.
    _is_packed = False
    _any_snapshot = False
    # Whether the program gave no ranks, and there has been no process group.
    _awaits_group = False
    # While it waits: `window` and `sample_bytes`, and the loaded state. Windows depend on the number of ranks.
    _window_arguments: tuple[int | str | None, int | str | None] = (None, None)
    _loaded_state: Mapping[str, Any] | None = None
    _claim: DatasetClaim | None = None
    _has_epoch_samples = False
    # The tree to which the fingerprint and the windows refer. A sampler from an earlier release's pickle has this value.
    _inspection = Inspection.DECLARED
    _identity: Mapping[str, int] = {}
    # The ids of the snapshots that the dataset reads.
    _snapshot = ""
    _snapshot_roots: Sequence[SnapshotRoot] = ()
    # With `window`: the keys that it adds to the state, and the order.
    _window_sizes: Mapping[str, int] = {}
    _window_order: WindowOrder | None = None
    # For each source of a mix.
    _group_orders: Sequence[GroupOrder | None] = ()
    # The epoch that release 0.3 began. It keeps that order.
    _fixed_deal_epoch: int | None = None
    # The full shuffle of the loaded state. A sampler from an earlier release's pickle has this value.
    _loaded_shuffle: int | None = SHUFFLE_STORED

    def __init__(
        self,
        dataset: Any,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        *,
        pad: bool = True,
        window: int | str | None = None,
        sample_bytes: int | str | None = None,
        weights: Iterable[float] | None = None,
        epoch_samples: int | None = None,
        any_snapshot: bool = False,
    ) -> None:
        if num_replicas is None and rank is None and group_ranks() is None:
            self._awaits_group = True
            num_replicas, rank = 1, 0
        super().__init__(dataset, num_replicas, rank, shuffle, seed, drop_last)
        self.seed: int = _plain(seed)
        self.pad = pad
        self._loaded_shuffle = None
        self._loads = 0
        self._any_snapshot = any_snapshot
        self._has_epoch_samples = epoch_samples is not None
        self._window_arguments = window, sample_bytes
        self._inspection = Inspection.FULL
        tree = inspect_dataset(dataset)
        if window is not None and not shuffle:
            raise ValueError("window= is a way to shuffle, so it conflicts with shuffle=False")
        if sample_bytes is not None and window is None:
            raise ValueError("sample_bytes= has no effect without window=")
        if weights is not None:
            if epoch_samples is not None and not (hasattr(epoch_samples, "__index__") and 0 < epoch_samples <= PLACES):
                raise ValueError(f"epoch_samples is a whole number from 1 to 2**48, not {epoch_samples!r}")
            weights = listed_weights(weights)
            # A wrapper around a concatenation may be one source.
            is_single = len(weights) == 1 and not isinstance(inspect_dataset(dataset, Inspection.DECLARED), Concatenation)
            sources = sources_of(tree, len(dataset), is_single=is_single)
            mix = Mix.of(sources, weights, epoch_samples and int(epoch_samples), any_snapshot=any_snapshot)
            self._use_mix(mix, sources, self.num_replicas)
        elif epoch_samples is not None:
            raise ValueError("epoch_samples= has no effect without weights=")
        elif row_indexes(tree) and len(dataset):
            sources = [(tree, len(dataset))]
            self._use_mix(Mix.of(sources, [1], None, any_snapshot=any_snapshot), sources, self.num_replicas)
        elif window is not None:
            self._window_sizes = _window_sizes(dataset, tree, window, sample_bytes)
        self._identify(tree)
        self._snapshot_roots = snapshot_roots(tree)
        bind_loaders(dataset, self._snapshot_roots)
        self._snapshot = self._mix.snapshots if self._mix else snapshot_ids(find_state_ids(tree, any_snapshot=any_snapshot))
        self._count_samples()
        # The samples that all ranks had consumed before this pass, and whether the next pass starts there.
        self._start = 0
        self._resumes = False
        # The number of ranks that began the window in which this pass starts.
        self._start_ranks: int = self.num_replicas
        # The samples of this pass and rank that the loader has drawn, and those that `track` has handed out.
        self._drawn = 0
        self._received = None
        self._drawn_for_workers = False
        # The argument of `set_epoch` since the last pass began.
        self._requested_epoch = None
        self._loaded_epoch = None
        self._abandoned_passes = 0
        worker_copies.watch(self, {})

        if self._awaits_group or self.num_replicas > 1:
            # A mix has only probed its sources.
            number = fingerprint(tree, probed=needs_probes(tree)) if self._mix else self._identity["fingerprint"]
            self._claim = DatasetClaim.made_here(DatasetIdentity(len(dataset), number, self.seed if shuffle else None))
            self._claim.publish(int(self.rank), int(self.num_replicas))

    def _use_mix(self, mix: Mix, sources: list[tuple[Node, int]], ranks: int) -> None:
        window, sample_bytes = self._window_arguments
        if window is not None and all(row_indexes(tree) for tree, _ in sources):
            raise ValueError("window= has no effect on rows of Parquet: pass window_groups= to parquet_records")
        trees = [tree for tree, _ in sources]
        of_rows = row_orders(trees, int(ranks), shuffle=self.shuffle)
        if self.shuffle and self._loaded_state is None:
            for tree, order in zip(trees, of_rows):
                refuse_sorted_rows(tree, order)
        self._use_orders(trees, [order or _run_order(tree, window, sample_bytes) for tree, order in zip(trees, of_rows)])
        self._mix = mix.with_windows(self._group_orders, int(ranks))

    def _use_orders(self, trees: list[Node], orders: list[GroupOrder | None]) -> None:
        keep_windows(trees, orders)
        self._group_orders = orders

    def _count_samples(self) -> None:
        if self.pad or self.drop_last:
            self.num_samples = (self._length() + (0 if self.drop_last else self.num_replicas - 1)) // self.num_replicas
            self.total_size = self.num_samples * self.num_replicas
        else:
            self.total_size = self._length()
            self.num_samples = len(range(self.rank, self.total_size, self.num_replicas))

    def _take_ranks(self) -> None:
        """Becomes the sampler that the program would have made after its process group."""
        if not self._awaits_group:
            return
        # The program may have assigned ranks of its own.
        ranks = group_ranks() if self.num_replicas == 1 else (self.rank, self.num_replicas)
        if ranks is None:
            return
        if self.num_replicas != ranks[1]:
            self._divide_among(*ranks)
        self._awaits_group = False
        self._loaded_state = None

    def _require_ranks(self) -> None:
        self._take_ranks()
        if self._awaits_group:
            refuse_several_processes()

    def _divide_among(self, rank: int, ranks: int) -> None:
        epoch = self.epoch
        start = self._next_start()
        if any(self._group_orders):
            self._replace_windows(ranks)
        if self._loaded_state is None:
            self._start_ranks = ranks
        self.rank = rank
        self.num_replicas = ranks
        self._move(epoch, start)
        self._count_samples()

    def _replace_windows(self, ranks: int) -> None:
        new_sources = (MixSource(each.id, each.samples, key, each.share) for key, each in enumerate(self._mix.sources))
        self._use_mix(replace(self._mix, sources=tuple(new_sources), since=(0, 0), absent=()), self._sources(), ranks)
        if self._loaded_state is not None:
            self._load_mix(self._loaded_state)

    def _join_job(self) -> None:
        """Takes the ranks, and compares the dataset with that of the others. Raises ValueError if the samples would be wrong."""
        self._require_ranks()
        if self._claim:
            self._claim.verify(int(self.rank), int(self.num_replicas))

    def _sources(self) -> list[tuple[Node, int]]:
        return sources_of(inspect_dataset(self.dataset), len(self.dataset), is_single=len(self._mix.sources) == 1)

    def __getstate__(self) -> dict[str, Any]:
        # A worker that is spawned has no process group.
        if get_spawning_popen() is not None and group_ranks() is not None:
            self._join_job()
        return worker_copies.pickled_attributes(self)

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        worker_copies.watch(self, attributes)
        self.__dict__.update({"_loads": 0, **attributes})
        if self._identity.get("shuffle") == _SHUFFLE_WITH_FIXED_DEAL:
            self._identity, self._fixed_deal_epoch = {**self._identity, "shuffle": _SHUFFLE_IN_WINDOWS}, self.epoch

    def __len__(self) -> int:
        self._require_ranks()
        return self.num_samples

    def __iter__(self) -> Iterator[int]:
        SAMPLER_POSITIONS.check_callers()
        # A loop over `range(len(loader))` does not draw the samples that `drop_last` drops.
        is_read = self._is_finished() or 2 * self._drawn > len(self._places())
        if self._requested_epoch is None and self._continues_by_itself() and is_read:
            self._move(self.epoch + 1, 0)
        self._take_ranks()
        return _SamplerPass(self)

    def _continues_by_itself(self) -> bool:
        """Whether to repeat an epoch would repeat a part of the samples, and not only their order."""
        mix = self._mix
        return bool(mix and self.shuffle and (len(mix.sources) > 1 or mix.epoch_samples != mix.sources[0].samples))

    def _refuse_repeats(self) -> None:
        """For a pass over a mix that begins where an earlier one did."""
        is_repeat = self._requested_epoch is None and self._drawn > 0
        self._abandoned_passes = (self._abandoned_passes or 0) + 1 if is_repeat else 0
        if self._abandoned_passes > _ABANDONED_PASSES_MAX or worker_copies.has_finished(self, self.epoch):
            raise ValueError(f"each pass over this mix would repeat the samples of epoch {self.epoch}: call set_epoch before it")

    def set_epoch(self, epoch: int) -> None:
        """Selects the epoch. A loaded position stays if it is in this epoch. Raises ValueError if it is in a later one."""
        epoch = _plain(epoch)
        if called_by_pass_counter():
            # It counts from 0, whatever the program has loaded or selected.
            epoch = max(epoch, self.epoch + self._is_finished()) if self._requested_epoch is None else self.epoch
        worker_copies.forget_finished(self)
        if self._loaded_epoch is not None and epoch < self._loaded_epoch and not self._is_finished():
            raise _repeating(self._loaded_epoch, epoch)
        if self._resumes and epoch > self.epoch == self._extended_epoch:
            # The program does not read the extension, so the next epoch gets its samples.
            self._mix = replace(self._mix, since=(self.epoch, self._length()))
        if epoch != self.epoch:
            self._move(epoch, 0)
        self._requested_epoch = epoch

    def track(self, loader: Any) -> Iterator[Any]:
        """Yields the batches of `loader`, and counts them for `state_dict`. Workers draw samples long before they are used."""
        _check_in_order(getattr(loader, "in_order", True))
        batches = loader.batch_sampler
        batch_size = 1 if batches is None else getattr(batches, "batch_size", None)
        if (loader.sampler if batches is None else getattr(batches, "sampler", None)) is not self or not batch_size:
            raise ValueError("the loader must take its samples from this sampler, in batches of one size")
        return self._counted(loader, batch_size)

    def _counted(self, loader: Any, batch_size: int) -> Iterator[Any]:
        batches = iter(loader)
        # A pass that resumes at the end of its epoch has no batch.
        self._received = 0
        for count, batch in enumerate(batches, 1):
            self._received = count * batch_size
            yield batch

    def state_dict(self) -> dict[str, Any]:
        """The position after the last batch. All ranks must have received equally many batches.

        Raises RuntimeError if that is unknown, because a DataLoader with workers is used without `track`.
        """
        if self._is_packed:
            raise RuntimeError("a PackedLoader reads a copy of this sampler, so it has no position: save the loader's state")
        if not self._drawn and worker_copies.is_left_behind(self):
            raise RuntimeError(
                "the workers of the DataLoader read copies of this sampler: "
                "return its state from state_dict of the dataset, use a StatefulDataLoader, and save the state of that"
            )
        received = self._untracked_samples() if self._received is None else self._received
        if received is None:
            raise RuntimeError(
                "the workers of the DataLoader draw samples before they are used: "
                "iterate over sampler.track(loader), or use a StatefulDataLoader and save its state"
            )
        return self._state(received)

    def _untracked_samples(self) -> int | None:
        """The samples of this pass that the program has received without `track`, if that is known."""
        yielded = self._yielded_samples()
        reference = _prepared_loaders.get(self)
        loader = reference() if reference else None
        if not yielded or loader is None or loader.end_of_dataloader or stateful_iterator() is not None:
            return yielded
        # Accelerate holds the last batch back.
        step = loader.total_batch_size
        return (yielded - 1) // step * step

    def _yielded_samples(self) -> int | None:
        """Those that PyTorch's loader has yielded."""
        if self._drawn_for_workers:
            return None
        reference = _stateful_iterators.get(self)
        # A StatefulDataLoader takes a state with each batch that it draws, and keeps it until that batch arrives.
        if reference is None or not self._drawn or stateful_iterator() is not None:
            return self._drawn
        if (iterator := reference()) is None:
            return self._drawn if self._drawn == len(self._places()) else None
        if iterator._rcvd_idx == iterator._send_idx:
            return self._drawn
        indices = iterator._index_sampler
        batch_size = 1 if isinstance(indices, ResumableSampler) else getattr(indices, "batch_size", None)
        return iterator._rcvd_idx * batch_size if batch_size else None

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next pass continue at `state`, which any rank of a job of any size may have saved.

        Raises ValueError if it is the state of other samples, of another order, or of another snapshot.
        """
        state = {key: _plain(state[key]) for key in state}
        for key in ("seed", "epoch", "consumed"):
            if not isinstance(state.get(key), int):
                raise ValueError(f"the state of a ResumableSampler has the whole number {key!r}, but this is {state!r}")
        self._take_ranks()
        if self._mix or state.get("shuffle") in _SHUFFLE_OF_MIX.values():
            self._load_mix(state)
        else:
            self._load_plain(state)
        self._loads += 1
        worker_copies.forget_finished(self)
        self._loaded_epoch = self.epoch
        self._loaded_state = state if self._awaits_group else None

    def _load_plain(self, state: Mapping[str, Any]) -> None:
        self._check_snapshot(state)
        inspection = next(self._fitting_inspections(state), None)
        self._check_identity(_comparable(state, has_fitting_fingerprint=inspection is not None))
        if not 0 <= state["consumed"] <= len(self.dataset):
            raise ValueError(f"the state has consumed {state['consumed']} samples, and the dataset has {len(self.dataset)}")
        if self._window_order:
            if not isinstance(state.get("window_ranks"), int) or state["window_ranks"] < 1:
                raise ValueError(f"a state with a window has the positive number 'window_ranks', but this is {state!r}")
            if "shuffle" not in state:
                raise ValueError(f"a state with a window names its order in 'shuffle', but this is {state!r}")
            if inspection and inspection is not self._inspection:
                # Windows depend on the tree, so the run keeps that of its state.
                self._inspection = inspection
                self._identify()
            self._start_ranks = state["window_ranks"]
            self._fixed_deal_epoch = state["epoch"] if state["shuffle"] == _SHUFFLE_WITH_FIXED_DEAL else None
        self._loaded_shuffle = state.get("shuffle", SHUFFLE_STORED)
        self.seed = state["seed"]
        self._move(state["epoch"], state["consumed"])

    def _load_mix(self, state: Mapping[str, Any]) -> None:
        trees = cache(lambda: [tree for tree, _ in self._sources()])
        try:
            if not self._mix or state.get("shuffle") not in _SHUFFLE_OF_MIX.values():
                raise ValueError(f"it was saved {'without' if self._mix else 'with'} weights or rows of Parquet")
            if state["shuffle"] != self._identity["shuffle"]:
                raise ValueError(f"it was saved with shuffle={not self.shuffle}")
            saved = Mix.parse(state.get("mix"), state.get("samples"))
            if not 0 <= state["consumed"] <= saved.epoch_samples:
                raise ValueError(f"it has consumed {state['consumed']} of {saved.epoch_samples} samples")
            if self._mix.snapshots not in ("", saved.snapshots):
                saved = saved.on_snapshots(self._mix.state_ids)
            found = self._find_sources(saved, state)
            orders = saved.resumed_orders(found, self._group_orders, trees)
        except ValueError as error:
            raise ValueError(f"the state does not fit this sampler: {error}") from None
        if orders != list(self._group_orders):
            self._use_orders(trees(), orders)
        self.seed = state["seed"]

        epoch = state["epoch"]
        has_ended = state["consumed"] == saved.epoch_samples
        # A further source makes the default epoch longer, which is no reason to return to a finished one.
        consumed = self._length() if has_ended and not self._has_epoch_samples else min(state["consumed"], self._length())
        counts = saved.counts(self.seed, saved.place(epoch, state["consumed"]))
        self._mix = self._mix.continuing(saved, found, counts, (epoch, consumed))
        self._extended_epoch = epoch if has_ended and consumed < self._length() else None
        self._move(epoch, consumed)

    def _find_sources(self, saved: Mix, state: Mapping[str, Any]) -> list[int | None]:
        any_snapshot = self._any_snapshot or (saved.version != 0 and state.get("snapshot") is None)
        ids = [source.id for source in self._mix.sources]
        if saved.version:
            return saved.find_sources(ids, any_snapshot=any_snapshot)
        for inspection in (Inspection.DECLARED, Inspection.EVALUATED):
            sources = sources_of(inspect_dataset(self.dataset, inspection), len(self.dataset), is_single=len(ids) == 1)
            if len(sources) == len(ids):
                with suppress(ValueError):
                    earlier_ids, _ = identify_sources(sources, any_snapshot=self._any_snapshot)
                    return saved.find_sources(earlier_ids, any_snapshot=any_snapshot)
        return saved.find_sources(ids, any_snapshot=any_snapshot)

    def _expect_state(self, loader_state: Any) -> bool:
        """Takes the epoch from the state of a StatefulDataLoader, which applies the rest when it starts. False if it has none."""
        if not isinstance(loader_state, Mapping):
            return False
        if "consumed" in loader_state and "epoch" in loader_state:
            # A program may have selected a later epoch already.
            if self._requested_epoch is None or self._requested_epoch < loader_state["epoch"]:
                self._move(_plain(loader_state["epoch"]), 0)
                self._requested_epoch = None
            return True
        keys = ("_snapshot", "_main_snapshot", "_sampler_iter_state", "sampler_iter_state")
        return any(self._expect_state(loader_state.get(key)) for key in keys)

    def _length(self) -> int:
        """The samples of an epoch."""
        return self._mix.epoch_samples if self._mix else len(self.dataset)

    def _identify(self, tree: Node | None = None) -> None:
        if self._mix:
            # Each source has its own fingerprint.
            self._identity = {"samples": self._length(), "shuffle": _SHUFFLE_OF_MIX[bool(self.shuffle)], "fingerprint": 0}
            return
        shuffle = _SHUFFLE_IN_WINDOWS if self._window_sizes else int(bool(self.shuffle))
        tree = inspect_dataset(self.dataset, self._inspection) if tree is None else tree
        number = fingerprint(tree, probed=needs_probes(tree))
        self._identity = {"samples": len(self.dataset), "shuffle": shuffle, "fingerprint": number}
        if self._window_sizes:
            sizes = self._window_sizes
            self._window_order = WindowOrder(tree, len(self.dataset), sizes["window"], sizes["sample_bytes"])

    def _fitting_inspections(self, state: Mapping[str, Any]) -> Iterator[Inspection]:
        """Those that give the saved fingerprint. Earlier releases saw through no wrapper, and ran properties."""
        saved = state.get("fingerprint")
        if saved is None or state.get("samples") not in (None, len(self.dataset)):
            return
        if saved == self._identity.get("fingerprint"):
            yield self._inspection
        else:
            # The program may have changed the dataset since it made the sampler.
            self._identify()
        for inspection in (Inspection.DECLARED, Inspection.FULL, Inspection.EVALUATED):
            # Only one of the two datasets may have an index.
            if saved == fingerprint(inspect_dataset(self.dataset, inspection), probed=is_probed(saved)):
                yield inspection

    def _check_snapshot(self, state: Mapping[str, Any]) -> None:
        """States of live data and of earlier releases name none."""
        saved = state.get("snapshot")
        if saved is None or self._any_snapshot:
            return
        # Another snapshot may have got the path since the sampler was made.
        snapshots = find_state_ids(inspect_dataset(self.dataset))
        self._snapshot = snapshot_ids(snapshots)
        if self._snapshot not in ("", saved):
            saved = replace_ids(str(saved), snapshots)
        if saved == self._snapshot:
            return
        # An earlier release may have found other parts of the dataset, but no other snapshot for the same part.
        saved_ids = set(str(saved).split(","))
        present_ids = set(self._snapshot.split(",")) - {""}
        earlier = (snapshot_ids(find_state_ids(inspect_dataset(self.dataset, each))) for each in self._fitting_inspections(state))
        if not ((saved_ids < present_ids or present_ids < saved_ids) and saved in earlier):
            present = f"the snapshot {self._snapshot}" if self._snapshot else "no known snapshot"
            raise ValueError(
                f"the state does not fit this sampler: it is of the snapshot {saved}, and the dataset is in {present}. "
                "If the data is unchanged, pass any_snapshot=True to the sampler, or delete 'snapshot' from the state. "
                "To begin a new epoch, call set_epoch and load no state"
            )

    def _check_identity(self, state: Mapping[str, int]) -> None:
        """States of earlier releases have none of these keys."""
        window_fits = all(state.get(key) == self._window_sizes.get(key) for key in ("window", "sample_bytes"))
        if window_fits and all(state.get(key, own) == own for key, own in self._identity.items()) and self._is_identified():
            return
        # The program may have changed the dataset since it made the sampler.
        self._identify()
        own = self._identity
        if state.get("samples", own["samples"]) != own["samples"]:
            reason = f"it is of {state['samples']} samples, and the dataset has {own['samples']}"
        elif state.get("window") != (window := self._window_sizes.get("window")):
            reason = f"it was saved with window={state.get('window')}, and the sampler has window={window}"
        elif state.get("shuffle", own["shuffle"]) != own["shuffle"]:
            known = {0: "shuffle=False", 1: "shuffle=True", _SHUFFLE_IN_WINDOWS: "a window"}
            unknown = f"the unknown order {state['shuffle']!r}, which may need a later release of torchfs"
            reason = "it was saved with " + known.get(state["shuffle"], unknown)
        elif state.get("fingerprint", own["fingerprint"]) != own["fingerprint"]:
            reason = "the dataset has other samples now, or has them in another order"
            reason += ". To keep the position anyway, delete 'fingerprint' from the state"
        elif not window_fits:
            sizes = state.get("sample_bytes"), self._window_sizes.get("sample_bytes")
            reason = f"its samples had a mean of {sizes[0]} bytes, not {sizes[1]}. To resume it, pass sample_bytes={sizes[0]}"
        else:
            return
        raise ValueError(f"the state does not fit this sampler: {reason}. To begin a new epoch, call set_epoch and load no state")

    def _is_identified(self) -> bool:
        """False for a sampler from an earlier release's pickle, and after its dataset has changed its length."""
        return self._identity.get("samples") == self._length()

    def _is_computed(self) -> bool:
        """Whether the order is a `KeyedPermutation`."""
        if not self.shuffle or self._window_order:
            return False
        if self._loaded_shuffle is None:
            return len(self.dataset) > _STORED_SAMPLES_MAX
        return self._loaded_shuffle == SHUFFLE_COMPUTED

    def _move(self, epoch: int, consumed: int) -> None:
        self.epoch, self._start, self._resumes = epoch, consumed, consumed > 0
        self._drawn, self._received, self._drawn_for_workers = 0, None, False
        worker_copies.note_move(self)

    def _is_finished(self) -> bool:
        """Whether a pass has drawn all its samples."""
        return not self._resumes and bool(self._start or self._drawn) and self._drawn >= len(self._places())

    def _next_start(self) -> int:
        """A loaded position stays until a pass has finished its epoch, so a look at one batch does not lose it."""
        return 0 if self._is_finished() else self._start

    def _state(self, own_samples: int) -> dict[str, Any]:
        consumed = min(self._start + own_samples * self.num_replicas, self._length())
        if not self._is_identified():
            self._identify()
        state: dict[str, Any] = {"seed": self.seed, "epoch": self.epoch, "consumed": consumed, **self._identity}
        if self._mix:
            state["mix"] = self._mix.text
        elif self._is_computed():
            state["shuffle"] = SHUFFLE_COMPUTED
        if self._snapshot:
            state["snapshot"] = self._snapshot
        if order := self._window_order:
            is_first_window = self._start > 0 and order.window_at(consumed - 1) == order.window_at(self._start - 1)
            state.update(self._window_sizes, window_ranks=self._start_ranks if is_first_window else self.num_replicas)
            if self.epoch == self._fixed_deal_epoch:
                state["shuffle"] = _SHUFFLE_WITH_FIXED_DEAL
        return self._loadable({key: _plain(value) for key, value in state.items()})

    def _loadable(self, state: dict[str, Any]) -> dict[str, Any]:
        """No state of a release without windows fits a sampler with a window or weights, but one of live data does."""
        return state if (self._window_order or self._mix) and not self._snapshot else loadable(state)

    def _begin(self) -> Iterator[int]:
        """Begins a pass, and returns the samples of this rank."""
        # A spawned process has a copy of the dataset.
        bind_loaders(self.dataset, self._snapshot_roots)
        # For `_check_loads`, which runs first when the sample is handed out.
        self._loads = self._loads
        self._join_job()
        for caller in accelerate_samplers():
            refuse_divided_twice(caller)
        if self._continues_by_itself():
            self._refuse_repeats()
        if self._is_finished() or self.epoch != self._loaded_epoch:
            self._loaded_epoch = None
        self._move(self.epoch, self._next_start())
        self._resumes, self._requested_epoch = False, None
        self._drawn_for_workers = called_for_workers()
        iterator = stateful_iterator()
        _check_in_order(getattr(iterator, "_in_order", True))
        # The sampler of an iterable dataset runs in the worker, which has inherited the stack.
        has_workers = getattr(iterator, "_num_workers", 0) and get_worker_info() is None
        _stateful_iterators[self] = weakref.ref(iterator) if has_workers else None
        prepared = prepared_loader(self)
        _prepared_loaders[self] = None if prepared is None else weakref.ref(prepared)
        samples = while_alone(self._samples()) if self._awaits_group else self._samples()
        return worker_copies.noting_end(self, self.epoch, samples)

    def _samples(self) -> Iterator[int]:
        if self._window_order:
            if not self._is_identified():
                self._identify()
            begun = self._window_order.window_at(self._start - 1)
            seed, fixed_deal = self.seed + self.epoch, self.epoch == self._fixed_deal_epoch
            return self._window_order.samples(seed, self._places(), begun, self._start_ranks, fixed_deal=fixed_deal)
        length, places = self._length(), self._places()
        if self._mix:
            first = self._mix.place(int(self.epoch), 0)
            in_mix = ((first + place % length) % PLACES for place in places)
            return self._mix.samples(int(self.seed), in_mix, shuffle=self.shuffle, orders=self._group_orders)
        if not self.shuffle or not places:
            return (place % length for place in places)
        if self._is_computed():
            return KeyedPermutation(length, self.seed, self.epoch).samples(places)
        return stored_samples(length, self.seed + self.epoch, places)

    def _places(self) -> range:
        """The places in the permutation that this rank reads in this pass. Padding lies beyond its end."""
        end = self._length()
        surplus = (end - self._start) % self.num_replicas
        if self.drop_last:
            end -= surplus
        elif self.pad and surplus:
            end += self.num_replicas - surplus
        return range(self._start + self.rank, end, self.num_replicas)


class _SamplerPass:
    """One iteration. A StatefulDataLoader saves its state with each batch that it draws, and so needs no `track`."""

    def __init__(self, sampler: ResumableSampler) -> None:
        self._sampler = sampler
        # Loaders create iterators that they never use, so a pass begins with its first sample.
        self._samples: Iterator[int] | None = None

    def __iter__(self) -> _SamplerPass:
        return self

    def __next__(self) -> int:
        if self._samples is None:
            self._samples = self._sampler._begin()
        sample = next(self._samples)
        if DRAWING:
            self._sampler._drawn += 1
        else:
            # The descriptor would triple the time of a sample.
            self._sampler.__dict__["_drawn"] += 1
        return sample

    def state_dict(self) -> dict[str, Any]:
        sampler = self._sampler
        state = sampler._state(sampler._drawn)
        if self._samples is not None or sampler._resumes:
            return state
        return sampler._state(0) if sampler._next_start() else sampler._loadable({**state, "consumed": 0})

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        sampler = self._sampler
        requested = sampler._requested_epoch
        sampler.load_state_dict(state)
        # The loader applies its state only now. The program may have gone on to a later epoch since it loaded it.
        if requested is not None and requested > sampler.epoch:
            sampler.set_epoch(requested)
        elif requested is not None and requested < sampler.epoch:
            raise _repeating(sampler.epoch, requested)
        self._samples = sampler._begin()
        if loads_finished_pass() and sampler.epoch in (requested, sampler._extended_epoch):
            # Otherwise the next iterator would repeat the epoch.
            sampler._resumes = sampler._start > 0


def is_resumable(loader: Any) -> bool:
    """Whether `loader` saves and loads the state of a ResumableSampler."""
    return isinstance(getattr(loader, "sampler", None), ResumableSampler) and hasattr(loader, "load_state_dict")


def resume_lightning(trainer: Any) -> None:
    """Raises TypeError unless the training loader of a Lightning Trainer is a single one with a ResumableSampler.

    A resumed Trainer reads exactly the rest of the epoch with or without this call.
    """
    if not isinstance(getattr(trainer.train_dataloader, "sampler", None), ResumableSampler):
        raise TypeError("the training loader must be a single DataLoader with sampler=ResumableSampler(...)")


def _repeating(loaded_epoch: int, requested_epoch: int) -> ValueError:
    return ValueError(
        f"the loaded state is in epoch {loaded_epoch}, so set_epoch({requested_epoch}) would repeat samples: "
        "after load_state_dict, begin the loop at `sampler.epoch`"
    )


def _plain(value: Any) -> Any:
    """Converts an integer of NumPy, which JSON and `torch.load` refuse."""
    return int(value) if isinstance(value, Integral) else value


def _comparable(state: Mapping[str, Any], *, has_fitting_fingerprint: bool) -> dict[str, Any]:
    """`state` as a new sampler would have saved it, where the two may differ for the same samples."""
    comparable = dict(state)
    if state.get("shuffle") == _SHUFFLE_WITH_FIXED_DEAL:
        comparable["shuffle"] = _SHUFFLE_IN_WINDOWS
    elif state.get("shuffle") == SHUFFLE_COMPUTED:
        comparable["shuffle"] = SHUFFLE_STORED
    if has_fitting_fingerprint:
        del comparable["fingerprint"]
    return comparable


def _mean_bytes(dataset: Any, tree: Node) -> int:
    """Declared paths come first, because saved states have their mean."""
    with suppress(TypeError, FileNotFoundError):
        return mean_sample_bytes(inspect_dataset(dataset, Inspection.DECLARED), len(dataset))
    with suppress(TypeError):
        return mean_sample_bytes(tree, len(dataset))
    return mean_sample_bytes(inspect_dataset(dataset, Inspection.EVALUATED), len(dataset))


def _window_sizes(dataset: Any, tree: Node, window: int | str, sample_bytes: int | str | None) -> dict[str, int]:
    window_bytes = size_in_bytes("window", window)
    if has_near_copies(tree):
        raise ValueError(_OVERLAP)
    mean = _mean_bytes(dataset, tree) if sample_bytes is None else size_in_bytes("sample_bytes", sample_bytes)
    _check_window(window, mean, sample_bytes)
    return {"window": window_bytes, "sample_bytes": mean}


def _run_order(source: Node, window: int | str | None, sample_bytes: int | str | None) -> GroupOrder | None:
    if window is None:
        return None
    if has_near_copies(source):
        raise ValueError(_OVERLAP)
    mean = mean_sample_bytes(source, len(source)) if sample_bytes is None else size_in_bytes("sample_bytes", sample_bytes)
    _check_window(window, mean, sample_bytes)
    return GroupOrder.of_runs(source, size_in_bytes("window", window), mean)


def _check_window(window: int | str, mean: int, sample_bytes: int | str | None) -> None:
    window_bytes = size_in_bytes("window", window)
    if window_bytes < RUNS_MIN * mean:
        estimate = " (an estimate of their mean, which sample_bytes= replaces)" if sample_bytes is None else ""
        raise ValueError(
            f"window={window!r} is {window_bytes} bytes, and must hold at least {RUNS_MIN} samples of {mean} bytes{estimate}: "
            f'pass "{-(-RUNS_MIN * mean // 2**20)}MiB" or more, or window=None'
        )


def _check_in_order(in_order: bool) -> None:
    if not in_order:
        raise ValueError("with in_order=False, the batches so far are not the first of the epoch, so no state can resume it")
