"""Finds state that training changes although no snapshot includes it, so that a failure would silently reset it.

    after updates 1, 2, 3, 4, 64, 256, ...    search the script's variables ──▶ compare with the previous search

Whatever has changed often enough in a row is reported once, by name. Changes are found from samples of the values,
because torch does not count writes through `.data`. Plain numbers outside modules are not reported, because most are
statistics; `--drill` shows which of them matter. Invariant: between two searches, none of the script's values is kept
alive.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import GeneratorType
from typing import Any, Final

import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import dataloader

from holdfast.proto.lease import Word

from ..compat.own_code import is_own
from ..rank.session import Session
from ..state.inspection import attributes_of, is_of, living
from ..state.owner import Entry
from .carried import CARRIED, CarriedTensors
from .coverage import Coverage
from .doubted import DoubtedState, may_yield_data
from .objects import parts_of
from .search import VARIABLES_MAX, Found, Search, script_roots
from .variables import digest_of

FIRST_UPDATES: Final = 4
LATER_UPDATES: Final = frozenset(4**power for power in range(3, 16))
STATISTIC_ELEMENTS: Final = 8
"""A tensor variable up to this size is taken for a sum of losses and counts."""
_HEAP: Final = "heap"
_ANY_LOADER: Final = "the position of a DataLoader (use run.batches)"
_CLEARED: Final = "cleared: "
_NOUNS: Final = {
    "weights": "the copy of the weights",
    "tensor": "the tensor",
    "generator": "the random generator",
    "iterator": "the position of the iterator",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """What a loop protects, and where its other state may be."""

    entries: Sequence[Entry] = ()
    objects: Sequence[Any] = ()
    restores: Callable[[Any, str], bool] = lambda module, attribute: False
    """Whether snapshots include this attribute of a protected module."""
    variables: bool = True
    """Whether to search the script's variables, in addition to the protected modules."""
    by_script: bool = False
    """Whether the script runs the optimizers and chooses what to protect. Otherwise a framework or a Trainer does."""
    reads: Callable[[Any], bool] = lambda dataset: False
    """Whether the loop's protected batches may come from a DataLoader over this dataset."""
    steps: Any = None
    """The iterator that run.batches() has returned."""
    optimizers: Sequence[Optimizer] = ()
    """Those whose state_dict() is not called, so that no snapshot has the tensors in their attributes."""


@dataclass(frozen=True, slots=True)
class _Seen:
    """A candidate at the last search."""

    digest: str
    identities: tuple[Any, ...]
    """Weak references to the objects, or other values, of which one must stay the same. Otherwise it is a temporary."""
    changes: int = 0


class UnprotectedState:
    """The search in one process. Main thread only."""

    def __init__(self, modules: Mapping[Any, nn.Module]) -> None:
        """`modules` are the protected ones, by layer number or by name."""
        self.names: list[str] = []
        """What has been found in this process or an earlier one, such as "layer 3: calls of gate (Gate)"."""
        self.on_trial = False
        """Whether a drill decides if what is found now is lost. It is then recorded as cleared, and not reported."""
        self.updates = 0
        self._modules = {f"layer {key}" if isinstance(key, int) else key: module for key, module in modules.items()}
        self._cleared: set[str] = set()
        self._seen: dict[str, _Seen] = {}
        self._carried = CarriedTensors()
        self._searches_heap = True  # That is too slow to repeat in every recovery.

    def stored(self) -> list[str]:
        """The findings, for a snapshot."""
        return [*self.names, *(_CLEARED + name for name in sorted(self._cleared))]

    def load(self, stored: Iterable[str]) -> None:
        """Add the result of stored()."""
        for name in stored:
            if self.on_trial or name.startswith(_CLEARED):
                self._cleared.add(name.removeprefix(_CLEARED))
            elif name not in self.names:
                self.names.append(name)

    def look(self, protection: Callable[[], Protection]) -> list[str]:
        """Call after each update. Returns what is newly found."""
        self.updates += 1
        if self.updates > FIRST_UPDATES and self.updates not in LATER_UPDATES:
            return []
        known = {*self.names, *self._cleared}
        new = [name for name in dict.fromkeys(self._search(protection())) if name not in known]
        self.load(new)
        return [] if self.on_trial else new

    def report(self, session: Session, step: int, protection: Callable[[], Protection], message: str) -> None:
        """Call look() after the update of `step`, and warn with `message`, in which the new names replace `{}`."""
        self._searches_heap = not session.identity.incarnation or step <= FIRST_UPDATES
        if found := self.look(protection):
            # State that changes in every step has also changed before a recovery, even if no process had found it.
            has_recovered = session.identity.incarnation and self.updates <= FIRST_UPDATES
            resumed_from = step - self.updates if has_recovered else 0
            session.unprotected(message.format(", ".join(found)), resumed_from=resumed_from)
        if self.names:
            session.lease.page.set(Word.UNPROTECTED, 1)

    def locate(self, protection: Protection) -> DoubtedState:
        """Find the state in `names` among the variables of this process."""
        search = Search(Coverage(protection.entries, [*self._modules.values(), *protection.objects]))
        places: dict[str, list[Found]] = {name: [] for name in self.names}
        for found in self._walk(search, protection):
            name = type(found.value).__name__ if found.kind == "scheduler" else self._described(found)
            if name in places and not found.covered:
                places[name].append(found)
        sources = [name for name in places if name.endswith(CARRIED)]
        iterators = [name for name in places if name == _ANY_LOADER or any(map(may_yield_data, places[name]))]
        # Beside another source of data, an iterator may have had no part in the compared step.
        if len(iterators) == 1 and protection.by_script and protection.steps is None:
            sources += iterators
        doubted = DoubtedState(tuple(sources), frozenset(map(id, protection.objects)))
        doubted.watch(places)
        return doubted

    def close(self) -> None:
        """Remove the search's hooks, because training has ended."""
        self._carried.close()

    def _walk(self, search: Search, protection: Protection) -> Iterator[Found]:
        yield from search.walk([Found(f"{label}:", module) for label, module in self._modules.items()], VARIABLES_MAX)
        if protection.optimizers:
            yield from _tensors_of_optimizers(protection)
        if protection.variables:
            yield from search.walk(script_roots(libraries=protection.by_script, modules=False))

    def _search(self, protection: Protection) -> Iterator[str]:
        coverage = Coverage(protection.entries, [*self._modules.values(), *protection.objects])
        search = Search(coverage)
        before = self._seen
        self._seen = {}
        everything = list(self._walk(search, protection))
        if protection.by_script and self._searches_heap and self.updates <= 2:
            everything += search.walk(_loader_iterators(protection))
        if protection.by_script:
            yield from _not_given(coverage, protection.steps) if self.updates == 1 and self._searches_heap else ()
            yield from self._carried.look(self.updates, everything, coverage, self._modules.values())
        reported: tuple[str, ...] = ()
        for found in everything:
            if found.name.startswith(reported) or not (needed := self._changes_needed(found, protection)):
                continue
            seen = _compared(before.get(found.name), digest_of(found, coverage), _identities(found))
            self._seen[found.name] = seen
            if seen.changes >= needed:
                reported += (f"{found.name}.", f"{found.name}[")
                reported += (f"{_HEAP}:",) if found.kind == "iterator" else ()  # It probably reads that loader.
                yield self._described(found)

    def _changes_needed(self, found: Found, protection: Protection) -> int:
        """How many searches in a row must see a change before this is reported; 0 if it never is."""
        in_module = is_of(found.holder, nn.Module)
        if found.covered or (found.holder is not None and _is_saved_attribute(found, protection)):
            return 0
        if type(found.value) is itertools.count:  # It is a plain number in another form.
            return 0
        is_users = found.own or is_own(type(found.value).__module__) or (in_module and found.kind == "generator")
        if found.kind == "weights":
            return 2 if is_users or is_of(found.value, nn.Module) else 0
        if found.kind in ("stateful", "generator", "iterator"):
            return 1 if is_users and not is_of(found.value, GradScaler) and self._is_comparable(found) else 0
        if self.updates > FIRST_UPDATES:
            return 0
        if in_module and not found.name.endswith("]") and type(found.value) in (int, float, torch.Tensor):
            return FIRST_UPDATES - 1  # A cache may grow in the first steps.
        if found.kind == "tensor" and found.own:
            is_small = sum(tensor.reshape(-1).shape[0] for tensor in found.tensors) <= STATISTIC_ELEMENTS
            return 0 if is_small and found.holder is None else 2
        return 0

    def _is_comparable(self, found: Found) -> bool:
        """Over many steps, an evaluation moves its own loaders and generators."""
        is_data = found.kind != "stateful" or hasattr(type(found.value), "__iter__")
        return self.updates <= FIRST_UPDATES or not is_data

    def _described(self, found: Found) -> str:
        scope, _, path = found.name.partition(":")
        if scope == _HEAP:
            return _ANY_LOADER
        if scope in self._modules:
            inner, _, attribute = path.removeprefix(".").rpartition(".")
            place = f" of {inner}" if inner else ""
            return f"{scope}: {attribute}{place} ({type(found.holder).__name__})"
        if is_of(found.value, nn.Module):
            return f"the module {path} ({type(found.value).__name__})"
        if found.kind == "stateful":
            return f"the object {path} ({type(found.value).__name__})"
        return f"{_NOUNS.get(found.kind, 'the variable')} {path}"


def _tensors_of_optimizers(protection: Protection) -> Iterator[Found]:
    """The tensors in their attributes, unless another protected object holds them."""
    others = [thing for thing in protection.objects if not is_of(thing, Optimizer)]
    roots = [
        Found(f"optimizer:{type(optimizer).__name__}.{name}", value, holder=optimizer, depth=1)
        for optimizer in protection.optimizers
        for name, value in parts_of(optimizer).items()
        if is_of(value, (torch.Tensor, list, tuple, dict))
    ]
    walked = Search(Coverage(protection.entries, others)).walk(roots)
    return (found for found in walked if found.kind in ("tensor", "weights"))


def _not_given(coverage: Coverage, steps: Any) -> list[str]:
    """State that need not be in a variable, and may not change until an epoch ends."""
    gc.collect()  # Schedulers and optimizers form reference cycles, so discarded ones may still be alive.
    found = [
        thing for kind in (Optimizer, LRScheduler, GradScaler) for thing in living(kind) if not coverage.has(thing)
    ]
    names = sorted(type(thing).__name__ for thing in found if not isinstance(thing, GradScaler) or thing.is_enabled())
    if steps is not None and _is_enumerated(steps):
        names.append("the count of enumerate() (use run.batch)")
    return names


def _is_enumerated(steps: Any) -> bool:
    """Whether enumerate() reads the steps, or the generator that their __iter__() returns."""
    code = getattr(type(steps).__iter__, "__code__", None)
    loops = [loop for loop in gc.get_referrers(steps) if type(loop) is GeneratorType and loop.gi_code is code]
    return any(type(reader) is enumerate for reader in gc.get_referrers(steps, *loops))


def _loader_iterators(protection: Protection) -> Iterator[Found]:
    """The iterator of a `for` loop is in no variable."""
    for iterator in living(dataloader._BaseDataLoaderIter):
        if "_num_yielded" in vars(iterator) and not protection.reads(iterator._dataset):  # It is fully constructed.
            yield Found(f"{_HEAP}:{id(iterator)}", iterator)


def _is_saved_attribute(found: Found, protection: Protection) -> bool:
    declares_state = (
        is_of(found.holder, nn.Module) and type(found.holder).get_extra_state is not nn.Module.get_extra_state
    )
    return declares_state or protection.restores(found.holder, found.name.rpartition(".")[2].partition("[")[0])


def _identities(found: Found) -> tuple[Any, ...]:
    """A module's tensor that is replaced in each step is taken for an output, unless it is a buffer."""
    value = found.value
    objects = [value, *found.tensors[-1:]]
    if is_of(found.holder, nn.Module) and is_of(value, torch.Tensor):
        if any(buffer is value for buffer in attributes_of(found.holder)["_buffers"].values()):
            return (tuple(value.shape),)
    elif found.kind in ("value", "weights") or (found.kind == "tensor" and not is_of(found.holder, nn.Module)):
        objects.append(found.holder)
    references: list[Any] = []
    for thing in objects:
        with contextlib.suppress(TypeError):
            references.append(weakref.ref(thing))
    if found.kind not in ("value", "tensor") and not type(value).__weakrefoffset__:
        references.append(id(value))
    return tuple(references)


def _compared(before: _Seen | None, digest: str, identities: tuple[Any, ...]) -> _Seen:
    if before is None or before.digest == digest:
        return _Seen(digest, identities)
    persists = any(_is_same(old, new) for old in before.identities for new in identities)
    return _Seen(digest, identities, before.changes + 1 if persists else 0)


def _is_same(old: Any, new: Any) -> bool:
    if isinstance(old, weakref.ref) and isinstance(new, weakref.ref):
        return old() is new()
    return bool(old == new)
