"""The state of a loader's samplers, dataset and collator, as a part of the position in the data.

It is treated as rng_log.py treats the generators. A snapshot holds it as it is after all reads so far, and a *record*
holds it as it was at an earlier moment that a restarted process repeats: the opening of the epoch, the start of the
workers, or a read ahead of the loop. A DatasetObserver reads and sets the states.

Invariant: nothing is written into the user's objects unless a position is loaded or a read is repeated.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch

from ... import registry
from ...base.data.generators import CPU, Generators, States, changed, of_process
from ...base.state.inspection import attributes_of
from ...base.state.sealing import Sealer
from .dataset_observer import ONLY_DECLARED, DatasetObserver, Fetch, unpacked
from .declared_observer import DeclaredObserver
from .declared_state import DECLARED, EPOCH
from .encoded_values import decode, encode, has_value
from .introspection import SAMPLERS, DatasetObjects
from .rng_log import OPENING
from .sealed_states import sealed_states, with_workers

WORKERS: Final = OPENING - 1
"""Number of the record of the moment at which the workers have copied the dataset."""
_INLINE_BYTES: Final = 1 << 14
"""Longer values are snapshotted as tensors, which are copied and not encoded in each step."""


def observer_of(
    objects: DatasetObjects, fetch: Fetch, device: torch.device = CPU, *, in_worker: bool = False
) -> DatasetObserver:
    """`fetch` reads a batch as the loader does, and may draw from the generator of `device`."""
    return registry.dataset_attributes(objects, fetch, device, in_worker=in_worker) or DeclaredObserver(objects)


class DatasetState:
    """Restores the objects that make a loader's batches."""

    def __init__(
        self, objects: DatasetObjects, fetch: Fetch, device: torch.device = CPU, logged: Generators | None = None
    ) -> None:
        """`logged` are the generators of the loader and its samplers. See observer_of() for the rest."""
        self.observer = observer_of(objects, fetch, device)
        self._generators = Generators(of_process(device) | (logged.named if logged else {}))
        self._has_opened = True  # Whether the samplers have begun an epoch since a position was loaded.
        self._expected: States = {}  # Stored attributes of objects that now declare their state.
        self._records: dict[int, States] = {}
        self._pending: States | None = None  # What restore() will set.
        self._sources: States | None = None  # Set while the last two are still in their stored form.
        self._tensors: dict[bytes, torch.Tensor] = {}
        self._sealer = Sealer()
        self._is_loaded = False
        self._is_only_declared = False  # Whether the loaded position was taken without heuristics.
        self._left_samplers = False  # Whether the loaded position has states of samplers that do not fit.

    def _get(self, *, thoroughly: bool = False) -> States:
        self._convert()
        return self.observer.get(thoroughly=thoroughly)

    def for_workers(self) -> States:
        """What workers that start now must set in their copies, to be like the ones that they replace."""
        now = self._get()
        record = self._records.setdefault(WORKERS, now)
        return changed(now, self.observer.for_workers(now, record))

    # ---- restoring ------------------------------------------------------------------------------------

    def _convert(self) -> None:
        """Convert the loaded position. That may read, so it waits until the script's setup has ended."""
        sources = self._sources
        self._sources = None
        if sources is not None and self._pending is not None:
            self._pending, *records = self.observer.loaded([self._pending, *self._records.values()], sources)
            self._records = dict(zip(self._records, records, strict=True))

    def restore(self) -> None:
        """Set the states to those of the loaded position or of before rewind(), unless that has been done."""
        self._convert()
        pending = self._pending
        self._pending = None
        if pending is not None:
            self._return_to(pending, thoroughly=True)
            self._load_attributes()

    def _return_to(self, states: States, *, thoroughly: bool) -> None:
        self.observer.declared.note_read(of_samplers=True)
        self.observer.look(thoroughly=thoroughly)
        self.observer.go_to(states)

    def _load_attributes(self) -> None:
        """A position may be from before its object's state was stored. Pass on the attributes that it has instead."""
        objects = self.observer.objects
        for name, state in self._expected.items():
            self.observer.declared.load_entry(name, decode(state[:-1], None, in_place=False))
        differing = [
            name
            for name, state in self._expected.items()
            if encode(attributes_of(objects.holder_of(name)).get(name.rpartition(".")[2])) != state[:-1]
        ]
        self._expected = {}
        if differing:
            self.observer.on_doubt(f"load_state_dict() has not restored {', '.join(objects.titles(differing))}")

    def _prepare_samplers(self) -> None:
        """Make a sampler whose declared state has been loaded begin a new epoch when it is next read."""
        self._has_opened = True
        if any(name.startswith(SAMPLERS) for name in self.observer.declared.holders):
            states = self._get()
            with self._generators.preserved():
                if self.observer.declared.end_samplers_pass(states):
                    self._return_to(states, thoroughly=True)

    def rewind(self) -> None:
        """Go back to the opening of the epoch, until restore()."""
        self._convert()
        now = self._go_back(self._records[OPENING], thoroughly=True)
        self._prepare_samplers()
        if self._pending is None:
            self._pending = now

    def _go_back(self, states: States, *, thoroughly: bool) -> States:
        """Return the states to set afterwards. Attributes that were not stored keep what the repeated reads do."""
        now = self._get(thoroughly=thoroughly)
        self.observer.go_to(states)
        return _declared_part(now) if ONLY_DECLARED in states else now

    @contextmanager
    def _as_of(self, states: States, *, thoroughly: bool) -> Iterator[None]:
        now = self._go_back(states, thoroughly=thoroughly)
        try:
            yield
        finally:
            self._return_to(now, thoroughly=thoroughly)

    @contextmanager
    def reading(self, number: int) -> Iterator[None]:
        """Context for a read that may be repeated. A repeated one sees what the first saw, and changes nothing."""
        self._convert()
        if number in self._records:
            with self._as_of(self._records[number], thoroughly=number == OPENING):
                if number == OPENING:
                    self._prepare_samplers()
                yield
        else:
            if number == OPENING and not self._has_opened:
                self._prepare_samplers()
            self._records[number] = self._get(thoroughly=number == OPENING)
            yield

    @contextmanager
    def reading_earlier_epochs(self) -> Iterator[None]:
        """Context for repeating the samplers' earlier epochs. What that changes stays only if it is not restored."""
        if self._is_loaded:
            initial = {name: self.observer.initial(name) for name in self._get() if name.startswith(SAMPLERS)}
            states = {name: state for name, state in initial.items() if state is not None}
            with self._as_of(_declared_part(states) if self._is_only_declared else states, thoroughly=True):
                yield
        else:
            yield
        self._left_samplers = False

    # ---- the position ---------------------------------------------------------------------------------

    def has_record(self, number: int) -> bool:
        """Whether that read was done before, by this process or by the one that it replaces."""
        return number in self._records

    def forget(self, below: int) -> None:
        """Drop the records of the batches below that number."""
        self._records = {number: record for number, record in self._records.items() if not 0 <= number < below}

    def new_epoch(self, *, keeps_workers: bool) -> None:
        """Drop the records of the epoch."""
        self._records = {WORKERS: self._records[WORKERS]} if keeps_workers and WORKERS in self._records else {}
        self.observer.new_epoch()

    @property
    def loses_samplers(self) -> bool:
        """Whether the samplers have changed in a way that only repeating their earlier epochs brings back."""
        return self._left_samplers or self.observer.loses_samplers()

    def state_dict(self) -> dict[str, Any]:
        """The states as they are now, and the records."""
        self._convert()
        now = self._pending
        if now is None:
            now = self._get(thoroughly=OPENING not in self._records)  # Hooks between the epochs may change anything.
        stored = self.observer.stored
        known = self._tensors
        self._tensors = {}
        self._sealer.sweep()

        def packed(states: States) -> dict[str, bytes | torch.Tensor]:
            return {name: self._packed(state, known) for name, state in self._sealed(states).items()}

        return {
            "now": packed(stored(now)),
            "records": {number: packed(stored(self._records[number])) for number in sorted(self._records)},
            "sources": packed(self.observer.sources()),
            **self.observer.notes(),
        }

    def _sealed(self, states: States) -> States:
        return sealed_states(states, self._sealer)

    def with_sealed_workers(self, position: dict[str, Any]) -> dict[str, Any]:
        """Return a loader's position as a snapshot stores it."""
        return with_workers(position, self._sealed)

    def note_left_out(self, names: Collection[str]) -> list[str]:
        """The position that was just loaded lacks these states. Returns their titles."""
        self._left_samplers |= any(name.startswith(SAMPLERS) for name in names)
        objects = self.observer.objects
        return objects.titles([name for name in names if objects.holder_of(name) is not None])

    def _packed(self, state: bytes, known: Mapping[bytes, torch.Tensor]) -> bytes | torch.Tensor:
        if len(state) <= _INLINE_BYTES:
            return state
        if state not in self._tensors:
            is_known = state in known
            self._tensors[state] = known[state] if is_known else torch.from_numpy(np.frombuffer(state, np.uint8).copy())
        return self._tensors[state]

    def load_state_dict(
        self, state: Mapping[str, Any] | None, *, fits: bool = True, has_shard: bool = False
    ) -> list[str]:
        """Load a position for restore(), and return the titles of the states that will not come back.

        Args:
            state: The result of state_dict(). None for a position that has none, which leaves the objects alone.
            fits: Whether it is from the same layout. Otherwise its shards and cursors have no meaning here.
            has_shard: Whether this rank still reads the same shard, so that what its dataset declares does apply.
        """
        self._is_loaded = state is not None and fits
        self._has_opened = not self._is_loaded
        self._records = {}
        self._pending = None
        self._sources = None
        if state is None:
            return []
        now = unpacked(state["now"])
        self._is_only_declared = ONLY_DECLARED in now
        if not fits:
            declared = {name for name in now if has_shard and name.endswith(DECLARED) and not name.startswith(SAMPLERS)}
            if declared:
                self._pending = {ONLY_DECLARED: b""} | {name: now[name] for name in declared}
            others = {name: now[name] for name in now.keys() - declared}
            return self._leave_out(others) + self.observer.load(state, now, None)
        self._pending = now
        covered = [name for name in now if self.observer.declared.covers(name) and not name.endswith(DECLARED)]
        self._expected = {
            name: now[name] for name in covered if now[name] and has_value(now[name]) and not name.startswith(SAMPLERS)
        }
        self._records = {number: unpacked(record) for number, record in state["records"].items()}
        self._sources = unpacked(state.get("sources", {}))
        return self.observer.load(state, now, self._records)

    def _leave_out(self, states: States) -> list[str]:
        """Return the titles of those that differ from this process's. The loop sets the epoch."""
        states = {name: state for name, state in states.items() if state != self.observer.initial(name)}
        names = [name for name in changed(self.observer.get(), states) if not name.endswith(EPOCH)]
        self._left_samplers = any(name.startswith(SAMPLERS) for name in names)
        return self.observer.objects.titles(names)


def _declared_part(states: States) -> States:
    return {ONLY_DECLARED: b""} | {name: state for name, state in states.items() if name.endswith((DECLARED, EPOCH))}
