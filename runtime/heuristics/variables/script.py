"""Chooses the variables that a snapshot has, and assigns them in a new process.

    an epoch begins          assign the values with which the restored epoch began, since its first lines run again
    a loop is passed over    assign those of the restored step, except what counts the loops
    the loop begins          assign those of the restored step

Invariant: no frame is kept, because that would keep its activations alive.
"""

import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from operator import ne
from types import FrameType, GeneratorType
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.log import terminal
from holdfast.proto.trace import variable_name

from ...base.objects.contained import Contained
from ...base.objects.protection import Protection
from ...base.repeat import launch
from ...base.state.inspection import is_of
from ...base.state.sealing import CannotUnseal, Sealer, unsealed_value
from ...protect.state.variables import Lacking, Variables
from ..attributes.flags.effects import Survey, add_protected
from ..attributes.plain_values import TooLarge
from ..experiment import program
from ..search.coverage import Coverage
from ..search.iterators import reads_loader
from . import liveness
from .baseline import Baseline, Node
from .exits import may_leave_loop
from .flags import OwnHooks, VariableFlags
from .frames import other_modules, own_frames, set_by_signals, variables_of
from .kinds import Kind, classify
from .records import Losses, Recorder, Restorer
from .trees import Context, Rebuilder, Tree
from .wrappers import continue_wrappers

EPOCH_BYTES: Final = 8 << 20
"""A larger value is not copied when an epoch begins."""
WEIGHT_COPIES: Final = 2
"""What is larger than both, and is created when an epoch begins, is taken for that epoch's data."""
TEMPORARY_BYTES: Final = 1 << 20
TEMPORARY_STEPS: Final = 3
"""A larger variable that the body assigns before it reads it, in so many steps in a row, is taken for a batch."""
TOO_LARGE: Final = "no snapshot can hold {}, so a failure will stop the job. Keep such state in a few large tensors"
COSTLY_ITEMS: Final = 2048
_MODULES: Final = "modules"
_UNREAD: Final = ":the script's variables, which could not be read"
_LOST: Final[dict[str, Any]] = {"record": None, "tensors": []}
Stored = dict[str, Any]
"""By "scope:name", as in the search for state."""


class ScriptVariables(Variables):
    """See Variables for the methods."""

    def __init__(self, protection: Callable[[], Protection], *, by_script: bool, rank: int, ranks: int) -> None:
        self._protection = protection
        self._by_script = by_script
        self._rank = rank
        self._ranks = ranks
        self._context: Context | None = None
        self._roots: dict[str, Node] = {}
        self._live: dict[str, frozenset[str]] = {}  # The variables that later code may read.
        self._needed: dict[str, frozenset[str]] = {}  # Those that it may read even if no loop is empty.
        self._carried: dict[str, frozenset[str]] | None = None  # Those that one epoch passes to the next.
        self._ignored: set[str] = set()
        self._skips: Callable[[Any], bool] = lambda value: False
        self._flags = VariableFlags(self._survey)
        self._hooks = OwnHooks(())
        self._first_hooks: list[str] = []
        self._sealer = Sealer()
        self._stored: Stored = {}
        self._at_epoch: Stored = {}
        self._large: dict[str, list[int]] = {}  # The last id()s of each large value that the body has created.
        self._temporaries: set[str] = set()
        self._warned: set[str] = set()
        self._items = 0
        self._loaded: Mapping[str, Any] = {}  # until the loop begins
        self._losses = Losses()
        self._wanted_hooks: list[str] | None = None
        self._until: int | None = None
        self._thread = 0  # The loop's, once it has begun.
        self._is_past_setup = False  # Whether the setup is over, so that a new value is a change.
        self._is_thorough = False
        self._is_interrupted = False

    # ---- the moments of a loop ------------------------------------------------------------------------

    def joined(self, *, announces_start: bool) -> None:
        if self._loaded and self._by_script and not announces_start:
            with self._frames(begins=True):
                values = self._loaded["values"]
                self._assign({key: one for key, one in values.items() if self._was_set_up(key)}, self._losses)

    def reads_step(self) -> bool:
        frames = list(self._own_frames().values())
        return bool(frames) and liveness.is_loop_header(frames[-1].f_code, frames[-1].f_lineno)

    def epoch_begins(self) -> None:
        with self._frames(begins=True):
            self._carried = dict(self._live)
            self._skips = lambda value: False
            if self._loaded:
                self._at_epoch = self._loaded["at_epoch"]
                self._assign(self._at_epoch, Losses())
            else:
                small = {key: one for key, one in self._look().items() if _nbytes(one) <= EPOCH_BYTES}
                self._at_epoch = {
                    key: {**one, "tensors": list(map(torch.clone, one["tensors"]))} for key, one in small.items()
                }

    def passes_over(self) -> None:
        if self._loaded:
            with self._frames(begins=True) as frames:
                counting = set[str]().union(*(liveness.loop_control(frame.f_code, frame.f_lineno) for frame in frames))
                values = self._loaded["values"]
                self._assign({key: one for key, one in values.items() if _name(key) not in counting}, Losses())

    def loop_begins(self, step: int, until: int | None, loader: object) -> Lacking:
        self._thread = threading.get_ident()
        self._until = until
        loaded = self._loaded
        self._losses = Losses()
        with self._frames(begins=True) as frames:
            self._skips = Coverage(Protection(objects=[loader])).has
            self._begin_epochs_own()
            values = loaded.get("values", {})
            if loaded and step == loaded["until"] != until:  # The script has skipped to its next round.
                renewed = liveness.renewed_by_outer_loop(frames)
                values = {key: one for key, one in values.items() if _name(key) not in renewed}
            self._assign(values, self._losses)
        self._loaded = {}
        self._is_past_setup = True
        self._wanted_hooks = loaded.get("hooks")
        flags = [
            f"the flag {name}, whose code must run again but also changes restored state"
            for name in loaded.get("harmful", ())
        ]
        return Lacking(values=self._losses.values, state=[*self._losses.state, *flags])

    def continues_after(self, done: int, total: int | None) -> Lacking:
        return Lacking(state=continue_wrappers(done, total))

    def loop_has_begun(self) -> Lacking:
        self._thread = threading.get_ident()
        loaded = self._loaded
        self._loaded = {}
        known = {f"{label}:{name}" for label, root in self._roots.items() for name in root.first}
        with self._frames(begins=True):
            late = [_shown(key) for key in loaded.get("values", ()) if key not in known]
        self._wanted_hooks = loaded.get("hooks")
        return Lacking(values=[*self._losses.values, *late], state=self._losses.state)

    def first_step_ends(self, *, is_committing: bool, has_equal_data: bool) -> Lacking:
        losses = self._losses
        lacking = Lacking()
        if not (losses.objects or losses.iterators or self._wanted_hooks is not None):
            return lacking
        assert self._context is not None
        with self._frames(begins=False):
            lacking.state += [name for name, is_back in losses.objects.items() if not is_back()]
        if self._wanted_hooks is not None:
            lacking.state += sorted({*self._wanted_hooks} ^ {*self._hooks.now()})
        losses.objects = {}
        self._wanted_hooks = None
        for name, node in list(losses.iterators.items()):
            is_read = self._context.baseline.stamp(node) != node.stamp
            if is_read or is_committing:
                del losses.iterators[name]
                if not is_read and reads_loader(node.value):  # It serves an evaluation.
                    lacking.values.append(f"the position of the iterator {name}")
                elif not (is_read and has_equal_data and _may_be_stateless(node.value)):
                    lacking.data.append(f"the position of the iterator {name}")
        return lacking

    def examine(self, *, is_interrupted: bool = False) -> None:
        self._is_thorough = True
        self._is_interrupted |= is_interrupted

    def may_leave(self) -> bool:
        return may_leave_loop()

    def close(self) -> None:
        self._flags.close()

    # ---- the frames -----------------------------------------------------------------------------------

    def _own_frames(self) -> dict[str, FrameType]:
        """Under a framework, the frames of an installed program are its trainer's."""
        return own_frames(installed=self._by_script)

    @contextmanager
    def _frames(self, *, begins: bool) -> Iterator[list[FrameType]]:
        """Give the root of each frame a copy of its variables as its value. If a loop `begins`, write those back."""
        frames = self._own_frames()
        if not begins or (self._context is not None and not self._by_script):
            frames = {label: frame for label, frame in frames.items() if label in self._roots}
        before = {label: dict(variables_of(frame)) for label, frame in frames.items()}
        if begins:
            self._follow(frames, before)
        for label, variables in before.items():
            self._roots[label].value = dict(variables) if begins else variables
        try:
            yield list(frames.values())
            for label, frame in frames.items() if begins else ():
                changed = {
                    name: one
                    for name, one in self._roots[label].value.items()
                    if before[label].get(name, before) is not one
                }
                variables_of(frame).update(changed)
        finally:
            for label in frames:
                self._roots[label].value = None

    def _follow(self, frames: Mapping[str, FrameType], variables: Mapping[str, Mapping[str, Any]]) -> None:
        """Take the variables that the setup has created as they are, and find out which ones later code reads."""
        if self._context is None:
            self._context = self._new_context()
        baseline = self._context.baseline
        self._ignored = set_by_signals()
        counters = program.loop_variables().keys()
        for label, frame in frames.items():
            code = frame.f_code
            live = liveness.shared(code)
            if self._by_script:
                live |= liveness.live_at(code, frame.f_lasti)
                self._needed[label] = liveness.live_at(code, frame.f_lasti, skips_loops=False)
            unnamed = variables[label].keys() - {*code.co_names, *code.co_varnames}  # Other code reads and sets these.
            self._live[label] = frozenset(filter(_is_variable, live | unnamed)) - counters
            is_new = label not in self._roots
            root = self._roots.setdefault(label, Node(None, Kind.OBJECT, (label,)))
            for name, value in variables[label].items() if is_new or not self._is_past_setup else ():
                is_unseen = root.first.get(name, root) is not value and name not in root.replaced
                if is_unseen and _is_variable(name):
                    baseline.follow(root, name, value)
            self._flags.watch(frame, {name: value for name, value in root.first.items() if type(value) is bool})
        if _MODULES not in self._roots:
            root = self._roots[_MODULES] = Node({}, Kind.OBJECT, (_MODULES,))
            root.value = other_modules(frames.values()) if self._protection().is_alone else {}
            for name, module in root.value.items():
                baseline.follow(root, name, module)

    def _new_context(self) -> Context:
        protection = self._protection()
        self._hooks = OwnHooks(thing for thing in protection.objects if self._by_script and is_of(thing, nn.Module))
        self._first_hooks = self._hooks.now()
        weights = {entry.name: entry.tensor for entry in protection.entries if entry.state in ("weight", "buffer")}
        return Context(baseline=Baseline(protection), weights=weights, resolve=self._resolve)

    def _resolve(self, path: Collection[Any]) -> Any:
        label, *keys = path
        node = self._roots[label]
        for key in keys:
            node = node.below[key]
        return node.value

    def _begin_epochs_own(self) -> None:
        """A new process also creates what the code before an epoch's batches creates, but from later weights."""
        assert self._context is not None
        bytes_max = max(EPOCH_BYTES, WEIGHT_COPIES * sum(tensor.nbytes for tensor in self._context.weights.values()))
        for label, root in self._roots.items() if self._carried is not None else ():
            carried = (self._carried or {}).get(label, ())
            for name, value in (root.value or {}).items() if label != _MODULES else ():
                is_new = root.first.get(name, root) is not value or name in root.replaced
                if is_new and name not in carried and _is_variable(name):
                    self._context.baseline.follow(root, name, value)
                    if name in self._live[label]:
                        self._context.baseline.count_as_changed(root, name, bytes_max)

    # ---- capture --------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Empty unless something has changed."""
        if self._loaded:
            return dict(self._loaded)
        if threading.get_ident() == self._thread:
            with self._frames(begins=False):
                self._look()
        state: dict[str, Any] = {"hooks": hooks} if (hooks := self._hooks.now()) != self._first_hooks else {}
        if self._flags.harmful:
            state["harmful"] = sorted(self._flags.harmful)
        if self._is_interrupted and any(_name(key) in self._flags.exits for key in self._stored):
            state["interrupted"] = True  # The script has not left its loop, so it still has to act on that flag.
        if not (state or self._stored or self._at_epoch):
            return {}
        return {**state, "values": self._stored, "at_epoch": self._at_epoch, "until": self._until, "ranks": self._ranks}

    def _look(self) -> Stored:
        """Describe the changed variables. A frame that has returned keeps its last ones."""
        context = self._context
        assert context is not None
        self._is_past_setup = True
        roots = {label: root for label, root in self._roots.items() if root.value is not None}
        stored = {key: one for key, one in self._stored.items() if key.partition(":")[0] not in roots}
        stored[_UNREAD] = _LOST
        with Contained():
            context.baseline.look({root: root.value for root in roots.values()}, thorough=self._is_thorough)
            stored |= self._changed(roots)
            del stored[_UNREAD]
        self._is_thorough = False
        context.sweep()
        self._sealer.sweep()
        self._stored = stored
        return stored

    def _changed(self, roots: Mapping[str, Node]) -> Stored:
        found = {}
        seen: set[Node] = set()
        self._items = 0
        for label, root in roots.items():
            read = root.replaced & self._live.get(label, frozenset()) - self._flags.left
            active = [name for name, node in root.below.items() if node.is_active]
            for name in dict.fromkeys((*active, *sorted(read))):
                key = f"{label}:{name}"
                if key not in self._temporaries and (one := self._described(key, seen, name in read)):
                    found[key] = one
        self.is_costly = self._items > COSTLY_ITEMS
        return found

    def _described(self, key: str, seen: set[Node], is_read: bool) -> dict[str, Any] | None:
        assert self._context is not None
        label, _, name = key.partition(":")
        root = self._roots[label]
        tree = Tree(self._context, key)
        try:
            record = Recorder(tree, seen, self._skips, self._ignored).slot(root, name, root.value, is_read=is_read)
        except TooLarge:
            if not (self._rank or key in self._warned):
                terminal.warning(TOO_LARGE.format(_shown(key)))
            self._warned.add(key)
            return _LOST
        except Exception:  # The state_dict() of an object that the script has not passed may raise anything.
            return _LOST
        self._items += tree.items
        if name not in root.first and name not in self._needed.get(label, ()) and tree.nbytes > TEMPORARY_BYTES:
            ids = self._large[key] = [*self._large.get(key, ())[-TEMPORARY_STEPS:], id(root.value[name])]
            if len(ids) > TEMPORARY_STEPS and all(map(ne, ids, ids[1:])):
                self._temporaries.add(key)
        record.pop("gone", None)
        if not record:
            return None
        return {"record": self._sealer.sealed_value(record) if tree.has_text else record, "tensors": tree.tensors()}

    def _survey(self, flag: str) -> Survey:
        """See VariableFlags."""
        survey = Survey(setup=set(self._hooks.now()))
        with self._frames(begins=False):
            stored = {key: one for key, one in self._look().items() if _name(key) != flag}
            for label, root in self._roots.items():
                live = root.replaced & self._live.get(label, frozenset()) & (root.value or {}).keys()
                survey.setup |= {(name, id(root.value[name])) for name in live if _is_resource(root.value[name])}
        survey.attributes = {(key, ""): repr(one["record"]) for key, one in stored.items()}
        add_protected(
            survey, [one for one in self._protection().objects if not type(one).__module__.startswith("holdfast.")], []
        )
        survey.samples += [tensor.flatten()[:64].clone() for one in stored.values() for tensor in one["tensors"]]
        return survey

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        if self._context is None or not self._thread:
            return protection
        baseline = self._context.baseline

        def follows(value: Any) -> bool:
            if is_of(value, type) and id(value) not in baseline.nodes:
                return False
            return classify(value) not in (Kind.OPAQUE, Kind.ITERATOR) and not baseline.protects(value)

        followed = {key for key, node in baseline.nodes.items() if node.kind is Kind.DECLARED}
        return replace(protection, scopes=frozenset(self._roots), followed=followed, follows=follows)

    # ---- restore --------------------------------------------------------------------------------------

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep the state until the loop begins, because the script may not have created its variables yet."""
        if not self._thread:
            self._loaded = state

    def _was_set_up(self, key: str) -> bool:
        label, _, name = key.partition(":")
        return label in self._roots and name in self._roots[label].first

    def _assign(self, stored: Stored, losses: Losses) -> None:
        assert self._context is not None
        is_resized = self._loaded.get("ranks") != self._ranks
        decided_again = self._flags.exits if launch.is_new() and "interrupted" not in self._loaded else ()
        created: dict[str, Any] = {}
        for key, one in stored.items():
            label, _, name = key.partition(":")
            root = self._roots.get(label)
            if root is None or root.value is None or name in decided_again:
                continue
            found = Losses()
            try:
                record = unsealed_value(one["record"])
            except CannotUnseal:
                record = None
            if record is None:
                losses.state.append(_shown(key))
                continue
            rebuilder = Rebuilder(self._context, one["tensors"], created)
            restorer = Restorer(rebuilder, self._context.baseline, found, is_resized=is_resized)
            restorer.slots(root, {name: record}, str)
            if name not in root.first:  # Code that needs such a variable raises an error.
                found.values.clear()
            losses.add(found, partial(_shown_in, label))


def _is_variable(name: object) -> bool:
    """Names such as `__file__` and `__getattr__` describe a module."""
    return type(name) is str and not (name.startswith("__") and name.endswith("__"))


def _name(key: str) -> str:
    return key.partition(":")[2]


def _shown(key: str) -> str:
    return _name(key) if key.startswith(f"{_MODULES}:") else variable_name(key)


def _shown_in(label: str, name: str) -> str:
    return _shown(f"{label}:{name}")


def _nbytes(stored: Mapping[str, Any]) -> int:
    return sum(tensor.nbytes for tensor in stored["tensors"])


def _may_be_stateless(iterator: Any) -> bool:
    """A file, an iterator over a container and a generator that counts have a position, even if no batch shows it."""
    if type(iterator) is not GeneratorType:
        return type(iterator).__module__ not in ("builtins", "_io")
    variables = iterator.gi_frame.f_locals if iterator.gi_frame is not None else {}
    return not any(type(variables.get(name)) in (int, float) for name in liveness.counters_of(iterator.gi_code))


def _is_resource(value: object) -> bool:
    """Whether only the script's own code can create it again."""
    kind = classify(value)
    is_value = type(value).__module__ in ("builtins", "numpy", "pathlib") and not callable(value)
    return kind in (Kind.DECLARED, Kind.ITERATOR) or is_of(value, nn.Module) or (kind is Kind.OPAQUE and not is_value)
