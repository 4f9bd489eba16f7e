"""Gives a script's flags the rule of a callback's (../attributes/flags/decision.py), and notices lost hooks and layers.

    a line of the block that a flag guards ──▶ survey ──▶ the block has ended ──▶ survey, and compare

A flag is restored if its block has changed state or saved a file, or if other code reads it. Otherwise it is left
alone, and the block runs again. sys.monitoring reports the block's lines, and costs nothing on others.
"""

import dis
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.cpython import ContainerWatch

from ...base.objects.contained import Contained
from ...base.objects.ownership import Program
from ..attributes.flags.blocks import Block, block_after, leaves_loop, writes_file
from ..attributes.flags.effects import Survey
from ..attributes.plain_values import kind_of
from ..attributes.program_objects import hooks_of

_TOOLS: Final = (3, 4)
"""Python assigns the other numbers to debuggers, coverage, profilers and optimizers."""
_READS: Final = ("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL", "LOAD_DEREF", "STORE_FAST_LOAD")


@dataclass(frozen=True, slots=True)
class _Running:
    name: str
    frame: FrameType
    block: Block
    before: Survey


class VariableFlags:
    """The boolean variables of one process. `survey` describes the state without the flag that it is given."""

    def __init__(self, survey: Callable[[str], Survey]) -> None:
        self.left: set[str] = set()
        """The flags whose blocks must run again."""
        self.harmful: set[str] = set()
        """Those of them whose blocks have also changed protected state."""
        self.exits: set[str] = set()
        """The flags that end a loop. A new launch decides again when to stop, unless the loop was interrupted."""
        self._survey = survey
        self._initial: dict[str, bool] = {}
        self._restored: set[str] = set()  # Also if their blocks change nothing here.
        self._blocks: dict[CodeType, list[tuple[str, Block]]] = {}
        self._running: _Running | None = None
        self._tool: int | None = None
        self._undo = ExitStack()

    def watch(self, frame: FrameType, flags: dict[str, bool]) -> None:
        """Watch these variables, which have these values now, in a frame's code and in its inner functions."""
        flags = {name: value for name, value in flags.items() if name not in self._initial}
        self._initial |= flags
        for inner in _with_inner(frame.f_code) if flags else ():
            for name, offset in _reads(inner, flags):
                if leaves_loop(inner, offset):
                    self.exits.add(name)
                block = block_after(inner, offset, frozenset({name}), of_variables=True)
                if block is None or block.selects or writes_file(inner, block, flags, frame.f_globals):
                    self._restored.add(name)
                if block is not None and self._monitor(inner):
                    self._blocks.setdefault(inner, []).append((name, block))

    def _monitor(self, code: CodeType) -> bool:
        monitoring = sys.monitoring
        if self._tool is None:
            self._tool = next((tool for tool in _TOOLS if monitoring.get_tool(tool) is None), None)
            if self._tool is None:
                return False
            monitoring.use_tool_id(self._tool, "holdfast")
            self._undo.callback(monitoring.free_tool_id, self._tool)
            monitoring.register_callback(self._tool, monitoring.events.LINE, torch.compiler.disable(self._on_line))
            monitoring.register_callback(
                self._tool, monitoring.events.PY_RETURN, torch.compiler.disable(self._on_return)
            )
        monitoring.set_local_events(self._tool, code, monitoring.events.LINE | monitoring.events.PY_RETURN)
        return True

    def close(self) -> None:
        """Stop watching."""
        self._undo.close()
        self._tool = self._running = None

    def _on_line(self, code: CodeType, line: int) -> object:
        frame = _frame_of(code)
        running = self._running
        if running is not None and running.frame is frame and frame.f_lasti in running.block.after:
            self._end(running)
        if self._running is not None:
            return None
        blocks = [(name, block) for name, block in self._blocks.get(code, ()) if line in block.acting_lines]
        for name, block in blocks:
            if self._is_unset(frame, name) and self._running is None:
                with Contained():
                    self._running = _Running(name, frame, block, self._survey(name))
                    sys.monitoring.restart_events()
        return None if blocks else sys.monitoring.DISABLE

    def _on_return(self, code: CodeType, *_: object) -> None:
        if self._running is not None and self._running.frame is _frame_of(code):
            self._end(self._running)

    def _is_unset(self, frame: FrameType, name: str) -> bool:
        return frame.f_locals.get(name, frame.f_globals.get(name)) is self._initial[name]

    def _end(self, running: _Running) -> None:
        self._running = None
        name = running.name
        if self._is_unset(running.frame, name):
            return
        with Contained():
            before = running.before
            after = self._survey(name)
            is_written = before.protected != after.protected or not all(map(torch.equal, before.samples, after.samples))
            if before.setup != after.setup:
                self.left.add(name)
                self.harmful |= {name} if is_written else set()
            elif not (is_written or before.attributes != after.attributes or name in self._restored):
                self.left.add(name)


def _frame_of(code: CodeType) -> FrameType:
    frame: Any = sys._getframe(1)
    while frame.f_code is not code:
        frame = frame.f_back
    return frame  # type: ignore[no-any-return]


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _with_inner(constant)


def _reads(code: CodeType, names: Collection[str]) -> Iterator[tuple[str, int]]:
    for instruction in dis.get_instructions(code):
        if instruction.opname.startswith(_READS):
            operands = instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)
            loaded = operands[1:] if instruction.opname.startswith("STORE") else operands
            yield from ((name, instruction.offset) for name in loaded if name in names)


class OwnHooks:
    """The program's hooks on some modules, and the layers that it has put into them. Only its code can repeat that."""

    def __init__(self, models: Iterable[nn.Module]) -> None:
        self._modules = list({id(part): part for model in models for part in model.modules()}.values())
        self._next_id = -1
        self._tables: list[Any] = []
        self._lengths: list[int] = []
        self._found: list[str] = []
        self._first_layers = [dict(module._modules) for module in self._modules]
        self._layer_watch = self._watch_layers()

    def _new_layers(self) -> set[str]:
        return {
            f"the layer {key} ({type(layer).__name__}) of module {number}"
            for number, (module, first) in enumerate(zip(self._modules, self._first_layers, strict=True))
            for key, layer in module._modules.items()
            if type(layer) is not type(first.get(key))
        }

    def _watch_layers(self) -> ContainerWatch:
        return ContainerWatch([module._modules for module in self._modules if module._modules], [])

    def now(self) -> list[str]:
        """A description of each. It is cheap unless one has been added or removed."""
        next_id = torch.utils.hooks.RemovableHandle.next_id
        has_same_hooks = next_id == self._next_id and list(map(len, self._tables)) == self._lengths
        if not (has_same_hooks and self._layer_watch.is_unchanged()):
            self._layer_watch = self._watch_layers()
            self._next_id = next_id
            own = [
                (number, table, hook)
                for number, module in enumerate(self._modules)
                for table, _, hook in hooks_of(module)
                if Program().defines(hook if hasattr(hook, "__qualname__") else type(hook))
            ]
            self._tables = [table for _, table, _ in own]
            self._lengths = list(map(len, self._tables))
            hooks = {f"the hook {kind_of(hook)} on module {number}" for number, _, hook in own}
            self._found = sorted(hooks | self._new_layers())
        return self._found
