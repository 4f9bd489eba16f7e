"""Observes a program's use of a boolean attribute, as in `if step >= 10 and not self.done: ...; self.done = True`.

    a test reads the flag ──▶ its block begins: survey ──▶ it sets the flag ──▶ it ends: survey, and compare

Comparing whole steps would not do, because every step changes the weights, the learning rate and counters. A descriptor
on the program's class reports the accesses, and a trace function on that one frame finds both ends of the block.
Invariant: the value stays in the instance's `__dict__`.

Each step that enters the block pays for the surveys, so a block with its entire condition in one `if` costs least.
"""

import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from types import CodeType, FrameType
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import Dataset

from ....base.objects.ownership import packages_of
from ....base.state.inspection import is_of
from ..program_objects import Holder
from .blocks import Block, block_after, booleans_set_by, is_predicate, writes_file
from .effects import Place, Surroundings, Survey, functions_of

log = logging.getLogger(__name__)

SURVEYS_MAX: Final = 2
"""For one flag in one step. Later blocks use the last survey, so that one in an inner loop does not slow training."""
_ABSENT: Final = object()


@dataclass(slots=True, eq=False)
class WatchedFlag:
    """A boolean attribute that a method of the program may set."""

    place: Place
    owner: Any
    initial: object
    setters: frozenset[str]
    """Its own name, and those of the methods that set it."""
    is_state: bool = False
    """Whether the program has read it other than to decide on its assignment, has set it back, or saves under it."""
    test: tuple[CodeType, Block] | None = None
    before: Survey | None = None
    surveyed_steps: list[int] = field(default_factory=list)

    @property
    def is_unset(self) -> bool:
        """Whether it has the value with which training began."""
        return vars(self.owner).get(self.place[1], self.initial) is self.initial


def flags_of(holders: Mapping[str, Holder]) -> Iterator[WatchedFlag]:
    """The attributes worth watching. Those of layers, and those that forward() uses, are state of the model."""
    outer = {
        name: holder for name, holder in holders.items() if not holder.in_model and packages_of(type(holder.thing))
    }
    own = {name: [function.__code__ for function in functions_of(type(holder.thing))] for name, holder in outer.items()}
    methods = {code for codes in own.values() for code in codes if code.co_name != "__init__"}
    for key in sorted({key for code in methods for key in booleans_set_by(code)}):
        setters = {code.co_name for code in methods if key in booleans_set_by(code)}
        setters |= {code.co_name for code in methods if setters.intersection(code.co_names)}
        for name, holder in outer.items():
            default = next((vars(base)[key] for base in type(holder.thing).__mro__ if key in vars(base)), _ABSENT)
            initial = holder.values[key].value if key in holder.values else default
            is_created = initial is _ABSENT and any(key in code.co_consts for code in own[name])  # For getattr().
            is_plain = (default is _ABSENT or type(default) is bool) and hasattr(holder.thing, "__dict__")
            in_forward = any(code.co_name == "forward" and key in code.co_names for code in own[name])
            is_hidden = is_of(holder.thing, Dataset) or (in_forward and is_of(holder.thing, nn.Module))
            if (type(initial) is bool or is_created) and is_plain and not is_hidden:
                yield WatchedFlag((name, key), holder.thing, initial, frozenset({key, *setters}))


class _Attribute:
    """Behaves as a plain attribute. `defaults` has the class's value, if any. Compiled code is not observed."""

    def __init__(self, key: str, defaults: tuple[bool, ...], watch: FlagWatch | None = None) -> None:
        self._key = key
        self._defaults = defaults
        self._watch = watch

    def __reduce__(self) -> tuple[Any, ...]:
        """dill and cloudpickle store a script's classes with their members."""
        return _Attribute, (self._key, self._defaults)

    def __get__(self, owner: Any, kind: type | None = None) -> Any:
        if not torch.compiler.is_compiling() and self._watch is not None:
            self._watch.reading(owner, self._key, sys._getframe(1))
        if owner is not None and self._key in owner.__dict__:
            return owner.__dict__[self._key]
        if not self._defaults:
            raise AttributeError(self._key)
        return self._defaults[0]

    def __set__(self, owner: Any, value: Any) -> None:
        if not torch.compiler.is_compiling() and self._watch is not None:
            self._watch.writing(owner, self._key, value, sys._getframe(1))
        owner.__dict__[self._key] = value

    def __delete__(self, owner: Any) -> None:
        if owner.__dict__.pop(self._key, _ABSENT) is _ABSENT:
            raise AttributeError(self._key)


class FlagWatch:
    """Calls `on_set` with the surveys from before and after each block that tests a flag and then sets it."""

    def __init__(
        self,
        flags: list[WatchedFlag],
        surroundings: Surroundings,
        step: Callable[[], int],
        on_set: Callable[[WatchedFlag, Block, Survey, Survey], None],
    ) -> None:
        self._flags = {(id(flag.owner), flag.place[1]): flag for flag in flags}
        self._surroundings = surroundings
        self._step = step
        self._on_set = on_set
        self._thread = (os.getpid(), threading.get_ident())
        self._running: list[tuple[FrameType, Callable[[bool], bool]]] = []
        self._tracing = ExitStack()

    def install(self, undo: ExitStack) -> None:
        """Watch the flags until `undo` is closed."""
        for kind, key in dict.fromkeys((type(flag.owner), flag.place[1]) for flag in self._flags.values()):
            attribute = _Attribute(key, (getattr(kind, key),) if hasattr(kind, key) else (), self)
            undo.callback(_uninstall, kind, key, attribute, vars(kind).get(key, _ABSENT))
            setattr(kind, key, attribute)

    def _flag(self, owner: Any, key: str) -> WatchedFlag | None:
        return self._flags.get((id(owner), key)) if (os.getpid(), threading.get_ident()) == self._thread else None

    def reading(self, owner: Any, key: str, frame: FrameType) -> None:
        """Note that `frame` reads an attribute."""
        if (flag := self._flag(owner, key)) is None:
            return
        if is_predicate(frame.f_code) and frame.f_back is not None:
            frame = frame.f_back
        if (block := block_after(frame.f_code, frame.f_lasti, flag.setters)) is None:
            flag.is_state = True
        elif flag.is_unset:
            if flag.test != (frame.f_code, block):
                flag.is_state |= writes_file(frame.f_code, block, flag.setters, frame.f_globals)
            flag.test = frame.f_code, block
            if not self._await_beginning(frame, flag, block, returns=False):  # It may be on the line of its test.
                self._follow(frame, partial(self._await_beginning, frame, flag, block))

    def _await_beginning(self, frame: FrameType, flag: WatchedFlag, block: Block, returns: bool) -> bool:
        if returns or frame.f_lineno not in block.acting_lines:
            return returns or (frame.f_lasti in block.after and frame.f_lineno != block.test_line)
        step = self._step()
        if flag.before is None or flag.surveyed_steps.count(step) < SURVEYS_MAX:
            flag.surveyed_steps = [*flag.surveyed_steps, step][-SURVEYS_MAX:]
            flag.before = self._survey()
        return True

    def writing(self, owner: Any, key: str, value: Any, frame: FrameType) -> None:
        """Note that `frame` sets an attribute. The effects may follow, so the rest of the block is observed."""
        if (flag := self._flag(owner, key)) is None:
            return
        if not flag.is_unset:
            flag.is_state |= value is not vars(owner)[key]
        elif value is not flag.initial and flag.test is not None and flag.before is not None:
            code, block = flag.test
            tester = next((caller for caller, _ in traceback.walk_stack(frame) if caller.f_code is code), None)
            if tester is not None and tester.f_lasti in block.inside:
                self._follow(tester, partial(self._await_end, tester, flag, block, flag.before))
            flag.before = None

    def _await_end(self, frame: FrameType, flag: WatchedFlag, block: Block, before: Survey, returns: bool) -> bool:
        has_ended = returns or frame.f_lasti in block.after
        if has_ended and (after := self._survey()) is not None:
            self._on_set(flag, block, before, after)
        return has_ended

    def _follow(self, frame: FrameType, is_done: Callable[[bool], bool]) -> None:
        """Call `is_done` before each line of `frame` until it is true. Its argument is whether the frame returns."""
        self._running.append((frame, is_done))
        self._tracing.callback(sys.settrace, sys.gettrace())
        self._tracing.callback(setattr, frame, "f_trace", frame.f_trace)
        frame.f_trace = self._trace
        sys.settrace(lambda *_: None)

    def _trace(self, frame: FrameType, event: str, _: Any) -> None:
        returns = event == "return"
        self._running = [
            (other, is_done) for other, is_done in self._running if other is not frame or not is_done(returns)
        ]
        if not self._running:
            self._tracing.close()

    def _survey(self) -> Survey | None:
        try:
            with torch.no_grad():
                return self._surroundings.survey()
        except Exception as error:  # This runs inside the program's own code, which must not fail because of it.
            log.warning("cannot observe what the program's flags guard, so a recovery restores them: %r", error)
            self._flags.clear()
            return None


def _uninstall(kind: type, key: str, attribute: _Attribute, original: object) -> None:
    if vars(kind).get(key) is attribute:
        delattr(kind, key)
        if original is not _ABSENT:
            setattr(kind, key, original)
