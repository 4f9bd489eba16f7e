"""Decides which of a program's boolean attributes a recovery restores.

A flag that controls a block, as `self.done` does, is restored only if the block saves a file or changes state.
Otherwise it is left alone, as by the framework's own resume, and the block runs again. That may be a step too late, so
the scalars that it has set and the hooks that it has removed are part of every later snapshot.

Any other boolean is state. It is restored unless it was set together with something that this process lacks.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from ....base.state.plain_data import SCALARS
from ....protect.frameworks.views import Training
from ..program_objects import Holder, ProgramObjects, mark_of
from .blocks import Block
from .effects import Place, Surroundings, Survey, compare
from .watch import FlagWatch, WatchedFlag, flags_of

_NEEDS_MAX: Final = 256


@dataclass(kw_only=True)
class BlockRecord:
    """What is known about a flag whose block has run. See Effects and WatchedFlag for the fields."""

    protected: bool
    outside: bool
    creates: bool
    is_state: bool
    handles: list[str]
    is_late: bool
    """Whether it changed hooks or layers after an update, so that the first resumed step runs without that."""

    @property
    def is_left(self) -> bool:
        """Whether a recovery leaves the flag alone."""
        return self.creates or not (self.protected or self.is_state)

    @property
    def harm(self) -> str:
        """Why running the block again does not give the same results; empty if no reason is known."""
        if self.protected:
            return "also changes restored state"
        return "changes the model only after a step" if self.is_late else ""


class ProgramFlags:
    """The flags among the attributes of `holders`. A flag's name is that of its holder, a space, and its key."""

    def __init__(self, objects: ProgramObjects, holders: Mapping[str, Holder], training: Training | None) -> None:
        self._objects = objects
        self._training = training
        self._setup = objects.setup(holders) if holders else set()
        self._needs: dict[str, list[str]] = {}  # For each flag that has changed, the setup that appeared with it.
        self._explained: set[str] = set()  # The setup that observed blocks have made, which other flags do not need.
        self._blocks: dict[str, BlockRecord] = {}
        self._settings: set[Place] = set()
        self._set_here: set[str] = set()
        self._watched = {" ".join(flag.place): flag for flag in flags_of(holders)} if training else {}
        self._surroundings: Surroundings | None = None
        if training and self._watched:
            things = {name: holder.thing for name, holder in holders.items()}
            sources = {name: getattr(training.loader, name, None) for name in ("dataset", "collate_fn")}
            self._surroundings = Surroundings(objects, things, sources)
            watch = FlagWatch(list(self._watched.values()), self._surroundings, training.step, self._on_set)
            watch.install(training.undo)

    def _on_set(self, flag: WatchedFlag, block: Block, before: Survey, after: Survey) -> None:
        assert self._surroundings is not None
        assert self._training is not None
        name = " ".join(flag.place)
        effects = compare(before, after, flag.place)
        self._set_here.add(name)
        self._explained |= after.facts - before.facts
        if name not in self._blocks:
            self._settings.update(effects.settings)
            self._blocks[name] = BlockRecord(
                protected=effects.protected,
                outside=effects.outside,
                creates=effects.creates,
                is_late=before.setup != after.setup and self._training.has_updated(),
                is_state=block.selects,
                handles=[" ".join(place) for place in effects.handles],
            )
        elif not flag.is_state:  # The block has run again, on settings that already had its changes.
            for place in self._settings.intersection(effects.settings):
                self._surroundings.put(place, before.outside.get(place))

    def state_dict(self, changed: Collection[str]) -> dict[str, Any]:
        """What a recovery needs to decide. `changed` are the flags that differ from their initial values."""
        if new := [flag for flag in changed if flag not in self._needs]:
            before = self._setup.union(*self._needs.values())  # After a restart, earlier setups are repeated.
            self._setup = self._objects.setup(self._objects.search())
            handles = tuple(name + end for block in self._blocks.values() for name in block.handles for end in ":[ ")
            appeared = [fact for fact in self._setup - before - self._explained if not fact.startswith(handles)]
            self._needs |= dict.fromkeys(new, sorted(appeared)[:_NEEDS_MAX])
        state: dict[str, Any] = {"needs": json.dumps({flag: self._needs[flag] for flag in changed})}
        if self._blocks and self._surroundings is not None:
            for name in self._set_here:
                self._blocks[name].is_state |= self._watched[name].is_state
            state["guards"] = json.dumps({name: vars(block) for name, block in self._blocks.items()}, sort_keys=True)
            settings = [(*place, self._surroundings.get(place)) for place in sorted(self._settings)]
            state["settings"] = [setting for setting in settings if type(setting[-1]) in SCALARS]
        return state

    def load_state_dict(self, state: Mapping[str, Any], holders: Mapping[str, Holder]) -> Decision:
        """Restore the settings, and decide on the flags."""
        self._needs = json.loads(state["needs"])
        blocks = {name: BlockRecord(**fields) for name, fields in json.loads(state.get("guards", "{}")).items()}
        self._blocks |= blocks
        if self._surroundings is not None:
            for name, key, value in state.get("settings", ()):
                self._settings.add((name, key))
                self._surroundings.put((name, key), value)
        self._setup = self._objects.setup(holders)
        unset = {flag for flag, setup in self._needs.items() if not self._setup.issuperset(setup)}
        unset -= {name for name, block in blocks.items() if block.protected or block.outside}
        left = {name for name, block in self._blocks.items() if block.is_left}
        done = {name for name in left & self._set_here if not self._watched[name].is_unset}
        unset = ((unset | left) & self._needs.keys()) - done
        mixed = [name for name, block in blocks.items() if block.outside and name not in left]
        harms = {name: block.harm for name, block in blocks.items() if name in unset and block.harm}
        of_libraries = {name for name in (*unset, *mixed) if mark_of(name, holders, is_flag=True)}
        lost = (unset - self._blocks.keys()) | of_libraries.intersection(mixed)
        return Decision(
            skipped=self._with_handles(unset | done),
            untouched=self._with_handles(done),
            lost=sorted(_shown(name) + mark_of(name, holders, is_flag=True) for name in lost),
            note=_note(unset.difference(harms, of_libraries, lost), set(mixed) - of_libraries),
            missing=[f"the flag {_shown(name)}, whose code must run again but {why}" for name, why in harms.items()],
        )

    def _with_handles(self, flags: set[str]) -> set[str]:
        return flags.union(*(self._blocks[name].handles for name in flags & self._blocks.keys()))


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """How a restore treats the flags, and the attributes in which their blocks keep objects."""

    skipped: set[str]
    """These do not get their stored values."""
    untouched: set[str]
    """These are not reset either, because this process has run their blocks."""
    lost: list[str]
    """The skipped flags that no observed block will set again, and a library's whose block is partly lost."""
    note: str
    missing: list[str]


def _shown(flag: str) -> str:
    return ".".join(flag.rsplit(" ", 1))


def _note(left: Collection[str], mixed: Collection[str]) -> str:
    parts = {
        "flags that are not restored, so that the code they guard can run again": left,
        "flags that are restored, although the code they guard also changed unprotected state": mixed,
    }
    return "; ".join(f"{text}: {', '.join(sorted(map(_shown, names)))}" for text, names in parts.items() if names)
