"""`Rollback`: lets a sampler run, and then undoes it. So its order is known early, and the real run is not changed.

A copy of the sampler would not be enough: samplers also draw from global generators, and keep state in their dataset, their
class and their module.
"""

from __future__ import annotations

import dis
import pickle
import random
import sys
import sysconfig
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from operator import is_
from types import FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch.utils.data import Dataset, Sampler

from torchfs._datasets.attributes import codes_in
from torchfs._samplers.lookahead import current_lookahead
from torchfs._samplers.standin import StandIn, own_attributes, unwrapped
from torchfs.notices import LIBRARIES, name_of, package_of

_CONTAINERS = (list, tuple, dict, set, deque, array, bytearray)
_CONSTANTS = frozenset({int, float, bool, str, bytes, range, type(None)})

# Larger arrays are the data itself, which no sampler changes.
_ARRAY_BYTES_MAX = 256 << 20

# In longer containers, objects are descriptions of samples.
_HELPERS_MAX = 1000

# Using an object of these packages, or calling one of these functions, involves other threads or processes.
_SHARING_PACKAGES = ("ctypes", "multiprocessing", "queue", "_queue")
_COLLECTIVES = ("all_gather", "all_reduce", "barrier", "broadcast_object_list", "scatter_object_list")

# Code that names one of these may take a seed from the operating system or the clock.
_ENTROPY = frozenset(
    {"Random", "RandomState", "SystemRandom", "default_rng", "now", "secrets", "seed", "time", "time_ns", "urandom", "uuid4"}
)

_INSTALLED = tuple(sysconfig.get_path(kind) for kind in ("stdlib", "purelib", "platlib"))

# Generators that only a rehearsal runs, so that their state needs no saving.
TRIAL_GENERATORS: weakref.WeakSet[Any] = weakref.WeakSet()


class IrreversibleError(Exception):
    """Running the sampler has effects that cannot be undone."""


class Rollback:
    """Saves the state that `sampler` can reach, and restores it at the end of a `with` block. Raises IrreversibleError.

    earlier: its objects are saved too. A running iterator may hold one that the sampler no longer has.
    with_globals: whether the global generators are saved. Restoring them also undoes the draws of other threads.
    """

    def __init__(self, sampler: Any, *, earlier: Rollback | None = None, with_globals: bool = True) -> None:
        self._undo: list[Callable[[], object]] = []
        # With the objects, so that no other object gets the same id.
        self._seen: dict[int, Any] = {}
        # The containers among them whose items are not saved.
        self._shallow: set[int] = set()
        self._names: set[str] = set()
        # The items of all saved containers, arrays and tables. Saving takes time in proportion.
        self.saved_items = 0
        self._name = name_of(sampler)
        self._globals = _global_generators() if with_globals else []
        # The classes of datasets and other helpers, and modules. Only their functions that are named can run.
        self._helpers: dict[Any, None] = {}
        # The attributes of these helpers. Only those that are named are saved with all that they hold.
        self._attributes: list[dict[str, Any]] = []
        self._save(sampler)
        if lookahead := current_lookahead():
            self._save_container(lookahead.values, nested=False)
        if earlier:
            for number, each in earlier._seen.items():
                self._save(each, nested=number not in earlier._shallow)
        while named := [each for each in chain(self._named_functions(), self._named_attributes()) if self._is_new(each)]:
            for each in named:
                self._save(each)
        for name in sorted(self._names):
            if name == "broadcast" or name.startswith(_COLLECTIVES):
                raise IrreversibleError(f"{self._name} calls {name}, which involves other ranks")

    def __enter__(self) -> Rollback:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def restore(self) -> None:
        for undo in reversed(self._undo):
            undo()
        for generator in self._globals:
            generator.restore()

    def drew_globally(self) -> bool:
        """Whether a global generator was used since the start."""
        return any(generator.changed() for generator in self._globals)

    def may_differ(self) -> bool:
        """Whether the real run may differ although all was restored: by a fresh seed, or by the draws of another thread."""
        return not self._names or not self._names.isdisjoint(_ENTROPY) or self.drew_globally()

    def _is_new(self, value: Any) -> bool:
        value = unwrapped(value)
        return type(value) not in _CONSTANTS and (id(value) not in self._seen or id(value) in self._shallow)

    def _save(self, value: Any, *, nested: bool = True) -> None:
        """Saves a sampler or something that it holds. Without `nested`, that is only generators, containers and arrays."""
        while isinstance(value, StandIn):
            self._save_container(own_attributes(value), nested=False)
            value = value._stands_for
        if not self._is_new(value) or (not nested and id(value) in self._shallow):
            return
        if isinstance(value, (type, ModuleType)):
            self._seen[id(value)], self._helpers[value] = value, None
            return
        if not (nested or _accessors(value) or _is_array(value) or isinstance(value, _CONTAINERS)):
            return
        self._seen[id(value)] = value
        self._shallow.discard(id(value))
        if accessors := _accessors(value):
            self._undo.append(_GeneratorState(*accessors).restore)
        elif _is_array(value):
            self._save_array(value)
        elif isinstance(value, _CONTAINERS):
            if not nested:
                self._shallow.add(id(value))
            self._save_container(value, nested=nested)
        elif _is_table(value):
            self._save_table(value)
        elif isinstance(value, FunctionType):
            self._save_function(value)
        elif isinstance(value, MethodType):
            self._save_container((value.__func__, value.__self__), nested=True)
        elif isinstance(value, partial):
            self._save_container((value.func, *value.args, *value.keywords.values()), nested=True)
        elif _is_irreversible(value):
            raise IrreversibleError(f"{self._name} uses a {type(value).__name__}, whose state cannot be saved")
        else:
            self._save_object(value)

    def _save_object(self, value: Any) -> None:
        classes = [each for each in type(value).__mro__ if not _is_known(each.__module__)]
        attributes = getattr(value, "__dict__", {})
        self._save_container(attributes, nested=False)
        if not _is_sampler(value):
            # A dataset or another helper. Its own helpers can be a whole trainer.
            self._helpers.update(dict.fromkeys(classes))
            self._attributes.append(attributes)
            for each in list(attributes.values()):
                self._save(each, nested=_holds_datasets(each) or (_is_sampler(each) and not isinstance(each, Iterator)))
        elif not classes:
            # The samplers of the libraries only read their datasets and weights.
            for each in list(attributes.values()):
                if _accessors(each) or _is_sampler(each):
                    self._save(each)
        else:
            for each in list(attributes.values()):
                self._save(each)
            for each in classes:
                self._save_class(each, value)

    def _named_attributes(self) -> Iterator[Any]:
        """The attributes of helpers that the saved code may use, such as the lists of each class in a dataset."""
        return (attributes[name] for attributes in self._attributes for name in self._names & attributes.keys())

    def _named_functions(self) -> Iterator[FunctionType]:
        """The functions of the program's own helpers that the saved code may call."""
        for helper in self._helpers:
            for name in self._names & vars(helper).keys():
                function = vars(helper)[name]
                function = function.__func__ if isinstance(function, (staticmethod, classmethod)) else function
                if isinstance(function, FunctionType) and not function.__code__.co_filename.startswith(_INSTALLED):
                    yield function

    def _save_class(self, kind: type, instance: Any) -> None:
        for name, value in list(vars(kind).items()):
            code = getattr(value, "__func__", None) or getattr(value, "fget", None) or value
            if isinstance(code, FunctionType):
                if name != "__init__":
                    self._save(code)
            elif type(value).__name__ == "member_descriptor":
                if hasattr(instance, name):
                    self._save_attribute(instance, name)
            elif not name.startswith(("__", "_abc")) and not hasattr(value, "__get__"):
                self._save_attribute(kind, name)

    def _save_function(self, function: FunctionType) -> None:
        """Saves the global and enclosed variables that `function` names."""
        if _is_known(function.__module__):
            return
        codes = list(codes_in(function.__code__))
        self._names.update(*(code.co_names for code in codes))
        variables = function.__globals__
        named = {each.argval for code in codes for each in dis.get_instructions(code) if each.opname.endswith("_GLOBAL")}
        for name in named & variables.keys():
            self._undo.append(partial(variables.__setitem__, name, variables[name]))
            self._save(variables[name])
        for cell in function.__closure__ or ():
            if cell != type(cell)():
                self._save_attribute(cell, "cell_contents")

    def _save_attribute(self, owner: Any, name: str) -> None:
        value = getattr(owner, name)
        self._undo.append(partial(_rebind, owner, name, value))
        self._save(value)

    def _save_container(self, container: Any, *, nested: bool) -> None:
        items = _items(container)
        self.saved_items += len(items)
        if not isinstance(container, tuple):
            self._undo.append(partial(_refill, container, items))
        if nested and not _CONSTANTS.issuperset(map(type, items)):
            for item in items:
                self._save(item, nested=len(items) <= _HELPERS_MAX or isinstance(item, _CONTAINERS))

    def _save_array(self, values: Any) -> None:
        if torch.is_tensor(values):
            if values.numel() * values.element_size() <= _ARRAY_BYTES_MAX and not (values.requires_grad or values.is_sparse):
                tensor = values.clone()
                self.saved_items += values.numel()
                self._undo.append(lambda: torch.equal(values, tensor) or values.copy_(tensor))
        elif values.nbytes <= _ARRAY_BYTES_MAX and values.flags.writeable and type(values).__name__ != "memmap":
            self._undo.append(partial(values.__setitem__, ..., values.copy()))
            self.saved_items += values.size

    def _save_table(self, table: Any) -> None:
        if table.size * 8 <= _ARRAY_BYTES_MAX:
            saved = table.copy()
            self.saved_items += table.size
            self._undo.append(lambda: table.equals(saved) or table.__init__(saved))


class _GeneratorState:
    """The state of a generator of random numbers at one moment."""

    def __init__(self, get: Callable[[], Any], put: Callable[[Any], object]) -> None:
        self._get, self._put = get, put
        self._state = get()

    def changed(self) -> bool:
        now = self._get()
        return not torch.equal(now, self._state) if torch.is_tensor(now) else pickle.dumps(now) != pickle.dumps(self._state)

    def restore(self) -> None:
        if self.changed():
            self._put(self._state)


def _global_generators() -> list[_GeneratorState]:
    states = [_GeneratorState(torch.get_rng_state, torch.set_rng_state), _GeneratorState(random.getstate, random.setstate)]
    if numpy := sys.modules.get("numpy"):
        states.append(_GeneratorState(partial(numpy.random.get_state, legacy=False), numpy.random.set_state))
    if torch.cuda.is_initialized():
        states.append(_GeneratorState(torch.cuda.get_rng_state, torch.cuda.set_rng_state))
    return states


def _accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """The functions that get and set the state of `value`, if it is a generator of random numbers."""
    if isinstance(value, torch.Generator):
        return value.get_state, value.set_state
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return value.getstate, value.setstate
    if numpy := sys.modules.get("numpy"):
        if isinstance(value, numpy.random.RandomState):
            return partial(value.get_state, legacy=False), value.set_state
        if isinstance(value, numpy.random.Generator):
            return partial(getattr, value.bit_generator, "state"), partial(setattr, value.bit_generator, "state")
    return None


def _is_known(module: str | None) -> bool:
    return package_of(module) in LIBRARIES | {"abc", "builtins", "collections", "numpy", "random", "typing"}


def _is_array(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    return torch.is_tensor(value) or (numpy is not None and isinstance(value, numpy.ndarray))


def _is_table(value: Any) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(value, (pandas.DataFrame, pandas.Series))


def _is_sampler(value: Any) -> bool:
    kind = type(value)
    # Lightning distributes a sampler by making a dataset of it.
    if isinstance(value, Sampler) or kind.__name__ == "_DatasetSamplerWrapper":
        return True
    return hasattr(kind, "__iter__") and not hasattr(kind, "__getitem__") and not isinstance(value, Dataset)


def _holds_datasets(value: Any) -> bool:
    """For the parts of a Subset and a ConcatDataset."""
    return isinstance(value[0] if isinstance(value, list) and value else value, Dataset)


def _is_irreversible(value: Any) -> bool:
    kind = type(value)
    if isinstance(value, Iterator) and not hasattr(value, "__dict__"):
        return value not in TRIAL_GENERATORS
    sharing = package_of(kind.__module__) in _SHARING_PACKAGES
    return sharing or isinstance(value, torch.nn.Module) or kind.__name__ == "SeedSequence"


def _items(container: Any) -> list[Any]:
    return list(chain.from_iterable(container.items()) if isinstance(container, dict) else container)


def _rebind(owner: Any, name: str, value: Any) -> None:
    if getattr(owner, name, None) is not value:
        setattr(owner, name, value)


def _refill(container: Any, items: list[Any]) -> None:
    now = _items(container)
    if len(now) == len(items) and all(map(is_, now, items)):
        return
    if isinstance(container, dict):
        container.clear()
        for key, value in zip(items[::2], items[1::2]):
            container[key] = value
    elif isinstance(container, array):
        container[:] = array(container.typecode, items)
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)
