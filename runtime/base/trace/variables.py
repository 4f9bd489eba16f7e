"""Digests of what the search finds, by which two moments or two processes of a script are compared."""

from __future__ import annotations

import gc
import itertools
import logging
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import dataloader

from holdfast.proto.trace import Variable

from ..compat.own_code import is_own
from ..data.loaders import nested
from ..state.inspection import attributes_of, is_of
from ..state.owner import Entry
from .coverage import Coverage
from .objects import has_method, package_of, parts_of
from .search import DEPTH, ITEMS_MAX, Found, Search, script_roots
from .values import combined, container_items, generator_digest, magnitude, simple_digest

log = logging.getLogger(__name__)


def script_variables(
    entries: Sequence[Entry], protected: Iterable[Any] = (), *, libraries: bool = False
) -> dict[str, Variable]:
    """The variables of the calling script, keyed by "scope:path".

    Args:
        entries: The protected tensors.
        protected: The protected objects.
        libraries: See script_roots().
    """
    coverage = Coverage(entries, protected)
    return {
        found.name: Variable(
            digest_of(found, coverage),
            found.kind,
            own=found.own,
            covered=found.covered and not _is_alias(found),
            tensors=len(found.tensors),
            magnitude=sum(map(magnitude, found.tensors)),
            is_module=is_of(found.value, torch.nn.Module),
        )
        for found in Search(coverage).walk(script_roots(libraries=libraries, modules=True))
    }


def _is_alias(found: Found) -> bool:
    """Whether this is only a script's own name for a protected value. A restore does not set that name."""
    return found.holder is None and found.kind == "value" and is_of(found.value, torch.Tensor)


def digest_of(found: Found, coverage: Coverage) -> str:
    """A digest that changes with the value. For an ordinary object it does not, because its parts have their own."""
    try:
        value = found.value
        simple = simple_digest(value, sampled=True) or generator_digest(value)
        return simple or combined(itertools.islice(_parts(found, coverage), ITEMS_MAX))
    except Exception as error:  # For example, another thread is changing it.
        log.debug("cannot read %s: %r", found.name, error)
        return combined(())


def _parts(found: Found, coverage: Coverage) -> Iterable[str]:
    if found.tensors:
        return (simple_digest(tensor, sampled=True) or "" for tensor in found.tensors)
    match found.kind:
        case "value":
            return _flattened(found.value, coverage)
        case "container":
            return [str(length) for length, _ in filter(None, [container_items(found.value, 0)])]
        case "scheduler" | "stateful":
            held = parts_of(found.value) if found.kind == "scheduler" else attributes_of(found.value)
            return (digest for name in sorted(held) for digest in _flattened(held[name], coverage, 2))
        case "iterator":
            return _position(found.value, coverage)
    return ()


def _flattened(value: Any, coverage: Coverage, depth: int = DEPTH) -> Iterator[str]:
    """Digests of everything inside a value, in order, except what is protected by itself."""
    if depth < DEPTH and is_of(value, torch.Tensor) and coverage.is_entry(value):
        return
    if (digest := simple_digest(value, sampled=True) or generator_digest(value)) is not None:
        yield digest
    elif depth and (listed := container_items(value, ITEMS_MAX // 8)) is not None:
        yield str(listed[0])
        for key, item in listed[1]:
            yield "" if is_of(key, torch.Tensor) else simple_digest(key) or ""
            yield from _flattened(item, coverage, depth - 1)
    elif depth and is_own(type(value).__module__) and not coverage.has(value):
        for part in parts_of(value).values():
            yield from _flattened(part, coverage, depth - 1)


def _position(iterator: Any, coverage: Coverage) -> list[str]:
    """The counters of an iterator and of those that it reads. Empty if it passes on protected batches."""
    counters: list[str] = []
    level = [iterator]
    for _ in range(DEPTH):
        if any(_is_protected(source, coverage) for source in level):
            return []
        parts = [part for source in level for part in _iterator_parts(source)]
        counters += [simple_digest(part) or "" for part in parts if type(part) in (int, str)]
        level = [part for part in parts if has_method(part, "__next__")]
    return counters


def _is_protected(iterator: Any, coverage: Coverage) -> bool:
    if is_of(iterator, dataloader._BaseDataLoaderIter):
        held = attributes_of(iterator)
        sources = (held.get("_dataset"), *nested(held.get("_index_sampler")))
        return any(map(coverage.is_given, sources))
    frame = iterator.gi_frame if type(iterator) is types.GeneratorType else None
    module = type(iterator).__module__ if frame is None else frame.f_globals.get("__name__")
    return str(module).startswith("holdfast.")


def _iterator_parts(iterator: Any) -> list[Any]:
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
