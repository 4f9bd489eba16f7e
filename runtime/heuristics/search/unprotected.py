"""Finds state that training changes although no snapshot includes it, so that a failure would silently reset it.

    before the first step, after updates 1 to 4, then at growing intervals    search ──▶ compare with the last search

A module, tensor, generator or iterator that has changed often enough in a row is reported once. A module, an optimizer
or a scheduler is *essential*, so a recovery without it stops the job. Anything else may only feed a log, so it is just
reported as lost, like the values of changed_values.py. What a library keeps outside modules gets no warning.

Changes are found from samples of the values, because torch does not count writes through `.data`. Invariants: between
two searches, none of the script's values is kept alive, and no error of a search reaches the script.
"""

import contextlib
import gc
import itertools
import math
import re
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import GeneratorType
from typing import Any, Final

import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.utils.data import dataloader

from holdfast.ckpt.util.gc_pause import uncollected
from holdfast.proto.log import terminal
from holdfast.proto.phrases import listed
from holdfast.proto.trace import IN_LIBRARY, UNREAD, users_names

from ...base.objects.contained import Contained
from ...base.objects.findings import VARIABLE, Findings
from ...base.objects.ownership import place_mark
from ...base.objects.parts import declares_state, parts_of, transient_buffers
from ...base.objects.protection import Protection
from ...base.objects.walk import Place
from ...base.observer import ObservedRank
from ...base.state.inspection import attributes_of, is_of, living
from ..attributes.accumulators import is_used_by_forward, set_for_layers
from ..experiment.program import loop_targets, running_code
from ..limits import STATISTIC_ELEMENTS
from .changed_values import Change, ChangedValues
from .not_given import NotGiven
from .places import Inventory, root, variable_names
from .unverified import UnverifiedState, may_yield_data

FIRST_UPDATES: Final = 4
"""A search follows each of these updates. next_search() gives the later ones."""
CHANGED: Final = "training has changed {}, which a restart loses. If later steps depend on that, {}"
STOPS: Final = "a failure will stop the job, unless the script restores this state itself"
RESETS: Final = "this state resets after a failure, which can change the results"
_POSITION: Final = "the position of "
_FLOAT: Final = re.compile(r"-?\d+[.e][-+e\d]*")
_HEAP: Final = "heap"
_ANY_LOADER: Final = "the position of a DataLoader (use run.batches)"
_UNSEARCHED: Final = f"any state that a failed search has missed{IN_LIBRARY}"
_CHANGED: Final = "changed: "
_NOUNS: Final = {
    "weights": "the copy of the weights",
    "tensor": "the tensor",
    "generator": "the random generator",
    "iterator": "the position of the iterator",
}


def next_search(step: int) -> int:
    """The step of the search after that of `step`: 8, 16, 32, 64, 128, 192, ..., and then eight in each doubling.

    It depends only on the step, so that all ranks pause together.
    """
    power = 1 << max(step, FIRST_UPDATES).bit_length() - 1
    interval = max(min(power, 64), power // 8)
    return max((step // interval + 1) * interval, 2 * FIRST_UPDATES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Advice:
    """What an API tells its user."""

    unprotected: str
    """A warning, in which the names of the state and the consequence replace `{}`."""
    values: str
    """Where to keep plain values."""


@dataclass(frozen=True, slots=True)
class _Seen:
    """A candidate at the last search."""

    digest: str
    identities: tuple[Any, ...]
    """Weak references to the objects, or other values, of which one must stay the same. Otherwise it is a temporary."""
    changes: int = 0


class UnprotectedState(Findings):
    """The searches of one process. Main thread only."""

    def __init__(self, modules: Mapping[Any, nn.Module]) -> None:
        """`modules` are the protected ones, by layer number or by name."""
        super().__init__()
        self.updates = 0
        self.late_values: list[str] = []
        """The values whose first change the last search has seen, if that came after the first updates."""
        self._modules = {f"layer {key}" if isinstance(key, int) else key: module for key, module in modules.items()}
        self._not_given = NotGiven()
        self._seen: dict[str, _Seen] = {}
        self._values = ChangedValues()
        self._stored_values: list[str] = []
        self._lost: list[str] = []
        self._has_begun = False
        self._is_announced = False
        self._older_variables: set[str] = set()
        self._next_search = 0
        self._has_waited = False
        self._follows_epoch = False
        self._searches_heap = True  # That is too slow to repeat in every recovery.

    def stored(self) -> list[str]:
        """See Findings."""
        return [*super().stored(), *self._stored_values]

    def load(self, stored: Iterable[str]) -> None:
        """See Findings."""
        super().load(stored)
        self._store_values()

    def _add(self, text: str) -> None:
        if text.startswith(_CHANGED):
            change = Change.decode(text.removeprefix(_CHANGED))
            self._values.changes.setdefault(change.place, change)
        else:
            super()._add(text)

    def _store_values(self) -> None:
        self._stored_values = [_CHANGED + change.encode() for change in self._values.changes.values()]

    # ---- the moments of a loop ------------------------------------------------------------------------

    def setup_ends(self) -> None:
        """Call from a script's protect(). If its loop announces no start, these variables are known to precede it."""
        self._older_variables = variable_names(libraries=True)

    def epochs_begin(self) -> None:
        """Call before a loop over epochs."""
        self._values.outer = variable_names(libraries=True)

    def epoch_ended(self, epoch: int) -> None:
        """Search after the next update, if this is the first, second, fourth, ... epoch."""
        self._follows_epoch |= (epoch + 1).bit_count() == 1

    def begin(self, protection: Callable[[], Protection]) -> list[str]:
        """Call before the first step. The first call returns the names of the plain values that a restart has lost."""
        if self._has_begun:
            return []
        self._is_announced = True
        with self._searching():
            inventory = Inventory(protection(), self._modules)
            self._begin(inventory, inventory.places())
        return self.take_lost()

    @contextlib.contextmanager
    def _searching(self) -> Iterator[None]:
        """After an error, no recovery is called verified until another search has finished."""
        with Contained():
            yield
            self.names = [name for name in self.names if name != _UNSEARCHED]
            return
        self.load([VARIABLE + _UNSEARCHED])

    def _begin(self, inventory: Inventory, places: Sequence[Place]) -> None:
        self._has_begun = True
        self._store_values()
        self._lost = self._values.begin(inventory, places, loop_targets() if inventory.protection.by_script else ())
        self._store_values()

    def lost_floats(self, lost: Collection[str]) -> set[str]:
        """The places of those of the `lost` values that were floats."""
        return {one.place for one in self._values.changes.values() if one.name in lost and _FLOAT.fullmatch(one.last)}

    def lost_settings(self, protection: Callable[[], Protection], lost: Collection[str]) -> list[str]:
        """Those of the `lost` values that the script's loop sets for a forward pass, and has not set again."""
        with Contained():
            inventory = Inventory(protection(), self._modules)
            found = self._values.lost_settings(inventory, inventory.places(), set_for_layers(running_code()))
            return [name for name in found if name in lost]
        return []

    def take_lost(self) -> list[str]:
        """The result of begin(), for a loop that has not called it before its first search."""
        lost = self._lost
        self._lost = []
        return lost

    def look(self, protection: Callable[[], Protection], step: int = 0) -> list[str]:
        """Call after each update. Returns what is newly found."""
        self.updates += 1
        self.late_values = []
        step = step or self.updates
        return self._look_now(protection, step) if self._is_due(step) else []

    def _is_due(self, step: int) -> bool:
        return self.updates <= FIRST_UPDATES or step >= self._next_search or self._follows_epoch

    @uncollected()  # Its many objects would survive into the oldest generation, and bring on a full collection.
    def _look_now(self, protection: Callable[[], Protection], step: int) -> list[str]:
        self._next_search = next_search(step)
        new: list[str] = []
        with self._searching():
            inventory = Inventory(protection(), self._modules)
            places = self._places(inventory)
            new = [name for name in dict.fromkeys(self._search(inventory, places)) if name not in self.names]
            self.load(new)
            self._follow_values(inventory, places)
        self._follows_epoch = False
        return new

    def report(self, rank: ObservedRank, step: int, protection: Callable[[], Protection], advice: Advice) -> None:
        """Call look() after the update of `step`, and warn of what it finds."""
        self._searches_heap = not rank.identity.incarnation or step <= FIRST_UPDATES
        self._has_waited = False
        self._warn(rank, step, self.look(protection, step), advice)

    def postpone(self) -> None:
        """Call instead of report() after an update from which no recovery can resume."""
        self.updates += 1
        self._has_waited = True

    def catch_up(self, rank: ObservedRank, step: int, protection: Callable[[], Protection], advice: Advice) -> None:
        """Search before the state after `step` is captured, if postpone() has been called since the last search."""
        if self._has_waited:
            self._has_waited = False
            self._warn(rank, step, self._look_now(protection, step), advice)

    def _warn(self, rank: ObservedRank, step: int, found: list[str], advice: Advice) -> None:
        if found:
            # State that changes in every step has also changed before a recovery, even if no process had found it.
            has_recovered = rank.identity.incarnation and self.updates <= FIRST_UPDATES
            resumed_from = step - self.updates if has_recovered else 0
            essential = [name for name in found if name not in self._variables]
            variables = [name for name in found if name in self._variables]
            positions = [name for name in users_names(variables) if name.startswith(_POSITION)]
            if names := [*essential, *self._shown(rank, variables)]:
                stops = (essential and not rank.allows("all")) or (positions and not rank.allows("data"))
                line = advice.unprotected.format(", ".join(names), STOPS if stops else RESETS)
                rank.unprotected(line, resumed_from=resumed_from if essential else 0)
            rank.lost_values(resumed_from, variables)
        if names := self._shown(rank, self.late_values):
            terminal.warning(CHANGED.format(listed(names), advice.values))
        if self._lost:
            rank.lost_values(step - 1, self.take_lost())
        if users_names(self.names):
            rank.mark_unprotected()

    def _shown(self, rank: ObservedRank, names: Sequence[str]) -> list[str]:
        """Those of which this rank warns. All ranks run one script, but those of a Trainer have their own layers."""
        if not rank.identity.rank:
            return users_names(names)
        if rank.identity.own_loop:
            return []
        return [name for name in users_names(names) if name.startswith(tuple(self._modules))]

    def locate(self, protection: Protection) -> UnverifiedState:
        """See Findings."""
        with Contained():
            return self._locate(protection)
        return UnverifiedState()

    def _locate(self, protection: Protection) -> UnverifiedState:
        inventory = Inventory(protection, self._modules)
        located: dict[str, list[Place]] = {name: [] for name in self.names}
        for place in self._places(inventory):
            described = self._described(place)
            for name in (described, described + IN_LIBRARY):
                if name in located and not place.covered and place.same_as is None:
                    located[name].append(place)
        iterators = [name for name in located if name == _ANY_LOADER or any(map(may_yield_data, located[name]))]
        # Beside another source of data, an iterator may have had no part in the compared step.
        is_source = len(iterators) == 1 and protection.by_script and protection.steps is None
        unverified = UnverifiedState(
            tuple(iterators) if is_source else (), frozenset(map(id, protection.objects)), protection.program
        )
        unverified.watch(located)
        return unverified

    def restarted_loader(self, protection: Callable[[], Protection]) -> list[str]:
        """Call in the first step after a restore. Names a DataLoader of a `for` loop that is at its first batch."""
        iterators = _loader_iterators(protection()) if _ANY_LOADER in self.names else ()
        return [_ANY_LOADER] if any(place.value._num_yielded == 1 for place in iterators) else []

    # ---- one search -----------------------------------------------------------------------------------

    def _places(self, inventory: Inventory) -> list[Place]:
        places = inventory.places(self._values.roots)
        if inventory.protection.optimizers:
            places += _tensors_of_optimizers(inventory.protection)
        return places

    def _follow_values(self, inventory: Inventory, places: Sequence[Place]) -> None:
        if not self._has_begun:
            self._begin(inventory, places)
        if not self._is_announced and self.updates <= FIRST_UPDATES:
            self._values.drop_temporaries(places, self._older_variables)
        reported = {place.name for place in places if self._is_among(place, self.names)}
        changes = self._values.look(inventory, places, reported)
        if self.updates > FIRST_UPDATES or self._follows_epoch:
            self.late_values = [change.name for change in changes]
        self._store_values()

    def _is_among(self, place: Place, names: Collection[str]) -> bool:
        if not names:
            return False
        described = self._described(place)
        return described in names or described + IN_LIBRARY in names

    def _search(self, inventory: Inventory, places: Sequence[Place]) -> Iterator[str]:
        protection = inventory.protection
        before = self._seen
        self._seen = {}
        places = [place for place in places if place.same_as is None]
        if protection.by_script and self._searches_heap and self.updates <= 2:
            places += inventory.below(_loader_iterators(protection))
        if protection.by_script:
            yield from self._search_own_loop(inventory)
        reported: tuple[str, ...] = ()
        for place in places:
            if place.name.startswith(reported) or not (needed := self._changes_needed(place, inventory)):
                continue
            seen = _compared(before.get(place.name), inventory.digest(place), _identities(place))
            self._seen[place.name] = seen
            if seen.changes >= needed and not inventory.is_frameworks(place):
                reported += (f"{place.name}.", f"{place.name}[")
                reported += (f"{_HEAP}:",) if place.kind == "iterator" else ()  # It probably reads that loader.
                name = self._described(place)
                yield name if _is_essential(place, places) else self._as_variable(name + place_mark(place))

    def _search_own_loop(self, inventory: Inventory) -> Iterator[str]:
        yield from self._not_given.active_again(inventory)
        if self.updates == 1 and self._searches_heap:
            yield from self._not_given.search_heap(inventory)
            if (steps := inventory.protection.steps) is not None and _is_enumerated(steps):
                yield self._as_variable("the count of enumerate() (use run.batch)")

    def _as_variable(self, name: str) -> str:
        self._variables.add(name)
        return name

    def _changes_needed(self, place: Place, inventory: Inventory) -> int:
        """How many searches in a row must see a change before this is reported; 0 if it never is."""
        if place.covered or type(place.value) is itertools.count:  # That is a plain number in another form.
            return 0
        in_module = is_of(place.holder, nn.Module)
        if place.kind in ("stateful", "generator", "iterator"):
            is_users = place.own or inventory.protection.program.defines(type(place.value))
            is_users |= in_module and place.kind == "generator"
            is_users &= place.kind != "generator" or not inventory.is_restored(place)
            if not is_users or is_of(place.value, GradScaler) or declares_state(place.holder):
                return 0
            return 1 if self._is_comparable(place) else 0
        if place.kind == "weights" and is_of(place.value, nn.Module):
            return 0 if declares_state(place.holder) else 2
        if inventory.is_restored(place):
            return 0
        if place.kind == "weights":
            return 2 if place.own else 0
        return self._changes_of_value(place) if self.updates <= FIRST_UPDATES else 0

    @staticmethod
    def _changes_of_value(place: Place) -> int:
        is_attribute = is_of(place.holder, nn.Module) and not place.name.endswith("]")
        if is_attribute and type(place.value) in (int, float, torch.Tensor):
            return FIRST_UPDATES - 1  # A cache may grow in the first steps.
        if place.kind == "tensor" and place.own:
            is_small = sum(math.prod(tensor.shape) for tensor in place.tensors) <= STATISTIC_ELEMENTS
            return 0 if is_small and place.holder is None else 2
        return 0

    def _is_comparable(self, place: Place) -> bool:
        """Over many steps, an evaluation moves its own loaders and generators."""
        is_data = place.kind != "stateful" or hasattr(type(place.value), "__iter__")
        return self.updates <= FIRST_UPDATES or not is_data

    def _described(self, place: Place) -> str:
        scope, _, expression = place.name.partition(":")
        if scope == _HEAP:
            return _ANY_LOADER
        if place.kind == "scheduler":
            return type(place.value).__name__
        if scope in self._modules:
            inner, _, attribute = expression.removeprefix(".").rpartition(".")
            where = f" of {inner}" if inner else ""
            return f"{scope}: {attribute}{where} ({type(place.holder).__name__})"
        if expression.startswith("."):
            expression = scope + expression
        if is_of(place.value, nn.Module):
            return f"the module {expression} ({type(place.value).__name__})"
        if place.kind == "stateful":
            return f"the object {expression} ({type(place.value).__name__})"
        return f"{_NOUNS.get(place.kind, 'the variable')} {expression}"


def _tensors_of_optimizers(protection: Protection) -> list[Place]:
    """The tensors in their attributes, unless another protected object holds them."""
    others = [thing for thing in protection.objects if not is_of(thing, Optimizer)]
    roots = [
        Place(f"optimizer:{type(optimizer).__name__}.{name}", value, depth=1, holder=optimizer, key=name)
        for optimizer in protection.optimizers
        for name, value in parts_of(optimizer).items()
        if is_of(value, (torch.Tensor, list, tuple, dict))
    ]
    places = Inventory(Protection(entries=protection.entries, objects=others)).below(roots)
    return [place for place in places if place.kind in ("tensor", "weights")]


def _is_essential(place: Place, places: Sequence[Place]) -> bool:
    """Whether it is a module, an optimizer or a scheduler, a part of one, or an object that does the job of one."""
    if place.kind in ("weights", "optimizer", "scheduler") or is_of(place.holder, Optimizer):
        return True
    is_input = is_of(place.holder, nn.Module) and is_used_by_forward(type(place.holder), place.key)
    if is_input and set_for_layers(running_code()).get(place.key):  # as in `layer.temperature *= 0.99`
        return True
    if place.kind == "generator" and is_of(place.root.value, nn.Module) and place.root.covered:
        return True
    if place.kind != "stateful":
        return place.key in transient_buffers(attributes_of(place.holder))
    if any(is_of(part, Optimizer) for part in parts_of(place.value).values()):
        return True
    return any(part.parent is place and part.kind == "weights" and not part.covered for part in places)


def _is_enumerated(steps: Any) -> bool:
    """Whether enumerate() reads the steps, or the generator that their __iter__() returns."""
    code = getattr(type(steps).__iter__, "__code__", None)
    loops = [loop for loop in gc.get_referrers(steps) if type(loop) is GeneratorType and loop.gi_code is code]
    return any(type(reader) is enumerate for reader in gc.get_referrers(steps, *loops))


def _loader_iterators(protection: Protection) -> Iterator[Place]:
    """The iterator of a `for` loop is in no variable."""
    for iterator in living(dataloader._BaseDataLoaderIter):
        if "_num_yielded" in vars(iterator) and not protection.reads(iterator._dataset):  # It is fully constructed.
            yield root(f"{_HEAP}:{id(iterator)}", iterator)


def _identities(place: Place) -> tuple[Any, ...]:
    """A module's tensor that is replaced in each step is taken for an output, unless it is a buffer."""
    value = place.value
    objects = [value, *place.tensors[-1:]]
    if is_of(place.holder, nn.Module) and is_of(value, torch.Tensor):
        if any(buffer is value for buffer in attributes_of(place.holder)["_buffers"].values()):
            return (tuple(value.shape),)
    elif place.kind in ("value", "weights") or (place.kind == "tensor" and not is_of(place.holder, nn.Module)):
        objects.append(place.holder)
    references: list[Any] = []
    for thing in objects:
        with contextlib.suppress(TypeError):
            references.append(weakref.ref(thing))
    if place.kind not in ("value", "tensor") and not type(value).__weakrefoffset__:
        references.append(id(value))
    return tuple(references)


def _compared(before: _Seen | None, digest: str, identities: tuple[Any, ...]) -> _Seen:
    if before is None or before.digest == digest or UNREAD in (before.digest, digest):
        return _Seen(digest, identities)
    persists = any(_is_same(old, new) for old in before.identities for new in identities)
    return _Seen(digest, identities, before.changes + 1 if persists else 0)


def _is_same(old: Any, new: Any) -> bool:
    if isinstance(old, weakref.ref) and isinstance(new, weakref.ref):
        return old() is new()
    return bool(old == new)
