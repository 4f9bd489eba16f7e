"""Reads the position of an iterator without advancing it."""

import gc
import itertools
import types
from typing import Any, Final

from torch.utils.data import dataloader

from ...base.objects.parts import has_method, package_of
from ...base.objects.walk import reachable
from ...base.state.inspection import attributes_of, is_of
from .coverage import Coverage
from .digests import generator_digest, simple_digest

WRAPPERS_MAX: Final = 3


def position_of(iterator: object, coverage: Coverage) -> list[str]:
    """The counters of an iterator and of those that it reads. Empty if it passes on protected batches."""
    sources = list(reachable([iterator], _inner_iterators, depth=WRAPPERS_MAX))
    if any(_is_protected(source, coverage) for source in sources):
        return []
    counters = [part for source in sources for part in _parts(source) if type(part) in (int, str)]
    return [simple_digest(counter, sampled=True) or "" for counter in counters]


def reads_loader(iterator: object) -> bool:
    """Whether it is, or has a reference to, a DataLoader or its iterator."""
    parts = [part for source in reachable([iterator], _inner_iterators, depth=WRAPPERS_MAX) for part in _parts(source)]
    return any(is_of(part, (dataloader.DataLoader, dataloader._BaseDataLoaderIter)) for part in (iterator, *parts))


def _inner_iterators(iterator: object) -> list[Any]:
    return [part for part in _parts(iterator) if has_method(part, "__next__")]


def _is_protected(iterator: Any, coverage: Coverage) -> bool:
    if is_of(iterator, dataloader._BaseDataLoaderIter):
        held = attributes_of(iterator)
        sources = (held.get("_dataset"), *reachable([held.get("_index_sampler")], _inner_samplers))
        return any(source is not None and coverage.is_given(source) for source in sources)
    frame = iterator.gi_frame if type(iterator) is types.GeneratorType else None
    module = type(iterator).__module__ if frame is None else frame.f_globals.get("__name__")
    return str(module).startswith("holdfast.")


def _inner_samplers(sampler: object) -> list[Any]:
    held = attributes_of(sampler)
    return [held[name] for name in ("batch_sampler", "sampler") if name in held]


def _parts(iterator: Any) -> list[Any]:
    if type(iterator) is itertools.count:
        return [repr(iterator)]
    if is_of(iterator, dataloader._BaseDataLoaderIter):
        return [attributes_of(iterator).get("_num_yielded")]
    if package_of(iterator) not in ("builtins", "itertools"):
        return list(attributes_of(iterator).values())
    if has_method(iterator, "__length_hint__"):
        return [iterator.__length_hint__()]
    if type(iterator) is types.GeneratorType and iterator.gi_running:
        return []
    held = gc.get_referents(iterator)  # Unlike a generator's locals, these include the iterators of its loops.
    if type(iterator) in (zip, map):
        return [item for part in held if type(part) is tuple for item in part]
    return [generator_digest(part) or part for part in held]
