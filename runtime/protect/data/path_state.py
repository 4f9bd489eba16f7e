"""The state of a loader's samplers, dataset and collator, as a part of the position in the data.

It is treated as rng_log.py treats the generators. A snapshot holds it as it is after all reads so far, and a *record*
holds it as it was at an earlier moment that a restarted process repeats: the opening of the epoch, the start of the
workers, or a read ahead of the loop.

    path_attributes.py   sees what changes, and sets it
    path_caches.py       tells caches from progress
    path_reads.py        stores a state without the data and settings in it

Invariant: nothing is written into the user's objects unless a position is loaded or a read is repeated.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch

from holdfast.proto.log import terminal
from holdfast.proto.messages.drill import listed

from ...base.data.generators import States, changed
from ...base.data.stream import CPU
from ...base.repeat import launch
from .declared_state import DECLARED
from .introspection import SAMPLERS, PathObjects
from .path_attributes import PathAttributes
from .path_reads import Fetch, PathReads
from .path_values import ASSIGNED, IN_PLACE
from .rng_log import OPENING

WORKERS: Final = OPENING - 1
"""Number of the record of the moment at which the workers have copied the dataset."""
_INLINE_BYTES: Final = 1 << 14
"""Longer values are snapshotted as tensors, which are copied and not encoded in each step."""
_NOTES: Final = "notes"
"""The key, among a worker's states, of what it reports about the attributes that they lack."""
_LOST: Final = "lost"
"""The key with which a worker of version 0.6.0 has withdrawn all its attributes."""


class PathState:
    """Restores the objects that make a loader's batches."""

    def __init__(
        self, objects: PathObjects, fetch: Fetch, device: torch.device = CPU, *, in_worker: bool = False
    ) -> None:
        """`fetch` reads a batch as the loader does, and may draw from the generator of `device`."""
        self._attributes = PathAttributes(objects, in_worker=in_worker)
        self._reads = PathReads(self._attributes, fetch, device)
        self.on_doubt: Callable[[str], None] = lambda reason: None
        """Called with the reason if a repeated read does not fill an attribute as it did before."""
        self._in_worker = in_worker
        self._lost_in_workers: set[str] = set()
        self._records: dict[int, States] = {}
        self._pending: States | None = None  # What restore() will set.
        self._sources: States | None = None  # Set while the last two are still in their stored form.
        self._tensors: dict[bytes, torch.Tensor] = {}
        self._asked: set[str] = set()  # The titles that a warning has named.
        self._has_differed = False
        self._is_loaded = False
        self._left_samplers = False  # Whether the loaded position has attributes of samplers that do not fit.

    # ---- reading --------------------------------------------------------------------------------------

    def _get(self, *, thoroughly: bool = False) -> States:
        self._convert()
        self._attributes.look(thoroughly=thoroughly)
        self._attributes.ask_for_states(thoroughly=thoroughly)
        return dict(self._attributes.now)

    def read(self, fetch: Fetch, indices: Any, *, has_looked: bool = False) -> Any:
        """Return fetch(indices), and see what that changes. `has_looked` is true directly inside reading()."""
        if not has_looked:
            self._attributes.look()
        batch = self._reads.read(fetch, indices)
        if not self._in_worker:
            self._ask(self._attributes.unrestored(to_ask=True))
        return batch

    def _ask(self, titles: list[str]) -> None:
        """Warn once of each class, before a failure."""
        known = {title.rpartition(".")[0] for title in self._asked}
        new = [title for title in titles if title.rpartition(".")[0] not in known]
        self._asked.update(new)
        if new and os.environ.get("RANK", "0") == "0":
            terminal.warning(
                f"a restart will not restore {listed(new)}: Holdfast cannot store that, or tell it from a cache. Give "
                "the class a state_dict() and a load_state_dict() for what the samples depend on; a mere cache "
                "needs no entry"
            )

    # ---- workers --------------------------------------------------------------------------------------

    def for_workers(self) -> States:
        """What workers that start now must set in their copies, to be like the ones that they replace."""
        now = self._get()
        record = self._records.setdefault(WORKERS, now)
        initial = {name: self._attributes.initial(name) for name in now if not name.endswith(DECLARED)}
        states = {name: state for name, state in initial.items() if state is not None} | record
        withheld = self._attributes.withheld()
        return {name: state for name, state in changed(now, states).items() if name not in withheld}

    def of_worker(self) -> States:
        """The stored states after a read. The loop's process adds them to the earlier ones of this worker."""
        attributes = self._attributes
        attributes.ask_for_states()
        notes = {
            "withheld": sorted(attributes.withheld()),
            "unrestored": attributes.unrestored(),
            "ask": attributes.unrestored(to_ask=True),
            "differing": attributes.titles(self._reads.differing),
        }
        states = self._reads.stored(attributes.now) | self._reads.sources()
        if attributes.now or any(notes.values()):
            states[_NOTES] = json.dumps(notes).encode()
        return states

    def note_worker(self, states: States) -> States:
        """Take note of all that a worker has returned so far, and return what its successor needs."""
        if _NOTES not in states:
            return states
        notes = json.loads(states[_NOTES])
        self._lost_in_workers.update(notes["unrestored"])
        self._ask(notes["ask"])
        self._doubt(notes["differing"])
        return {name: state for name, state in states.items() if name not in (_NOTES, *notes["withheld"])}

    def put(self, states: States) -> None:
        """In a worker, set the states from for_workers() or note_worker()."""
        if _LOST in states:
            states = {name: state for name, state in states.items() if self._attributes.is_generator(name, state)}
        self._attributes.put(*self._reads.loaded([states], states))

    # ---- restoring ------------------------------------------------------------------------------------

    def _doubt(self, titles: list[str]) -> None:
        """Report the attributes that repeated reads have filled differently. A later launch may have other data."""
        if not titles or self._has_differed:
            return
        self._has_differed = True
        if not launch.is_new():
            self.on_doubt(f"reading has filled {listed(titles)} with other values than before")
        elif os.environ.get("RANK", "0") == "0":
            terminal.info(f"changed since the checkpoint: the data in {listed(titles)}")

    def _convert(self) -> None:
        """Convert the loaded position. That may read, so it waits until the script's setup has ended."""
        sources = self._sources
        self._sources = None
        if sources is not None and self._pending is not None:
            self._attributes.look(thoroughly=True)
            self._pending, *records = self._reads.loaded([self._pending, *self._records.values()], sources)
            self._records = dict(zip(self._records, records, strict=True))
            self._doubt(self._attributes.titles(self._reads.differing))

    def restore(self) -> None:
        """Set the attributes to those of the loaded position or of before rewind(), unless that has been done."""
        self._convert()
        pending = self._pending
        self._pending = None
        if pending is not None:
            self._attributes.look(thoroughly=True)
            self._attributes.go_to(pending)

    def rewind(self) -> None:
        """Go back to the opening of the epoch, until restore()."""
        now = self._get(thoroughly=True)
        if self._pending is None:
            self._pending = now
        self._attributes.go_to(self._records[OPENING])

    @contextmanager
    def _as_of(self, states: States, *, thoroughly: bool) -> Iterator[None]:
        now = self._get(thoroughly=thoroughly)
        self._attributes.go_to(states)
        try:
            yield
        finally:
            self._attributes.look(thoroughly=thoroughly)
            self._attributes.go_to(now)

    @contextmanager
    def reading(self, number: int) -> Iterator[None]:
        """Context for a read that may be repeated. A repeated one sees what the first saw, and changes nothing."""
        self._convert()
        if number in self._records:
            with self._as_of(self._records[number], thoroughly=number == OPENING):
                yield
        else:
            self._records[number] = self._get(thoroughly=number == OPENING)
            yield

    @contextmanager
    def reading_earlier_epochs(self) -> Iterator[None]:
        """Context for repeating the samplers' earlier epochs. What that changes stays only if it is not restored."""
        if self._is_loaded:
            declared = {name: self._attributes.initial(name) for name in self._get() if name.startswith(SAMPLERS)}
            with self._as_of({name: state for name, state in declared.items() if state is not None}, thoroughly=True):
                yield
        else:
            yield
        self._left_samplers = False

    # ---- the position ---------------------------------------------------------------------------------

    def follow(self, earlier: PathState) -> None:
        """Continue after another loader."""
        self._attributes.follow(earlier._attributes)
        self._asked = earlier._asked

    def has_record(self, number: int) -> bool:
        """Whether that read was done before, by this process or by the one that it replaces."""
        return number in self._records

    def forget(self, below: int) -> None:
        """Drop the records of the batches below that number."""
        self._records = {number: record for number, record in self._records.items() if not 0 <= number < below}

    def new_epoch(self, *, keeps_workers: bool) -> None:
        """Drop the records of the epoch."""
        self._records = {WORKERS: self._records[WORKERS]} if keeps_workers and WORKERS in self._records else {}
        self._attributes.new_epoch()

    @property
    def loses_samplers(self) -> bool:
        """Whether the samplers have changed in a way that only repeating their earlier epochs brings back."""
        lost = [name for name in self._attributes.lost if not self._attributes.is_declared(name)]
        return self._left_samplers or any(name.startswith(SAMPLERS) for name in lost)

    def state_dict(self) -> dict[str, Any]:
        """The attributes as they are now, and the records."""
        self._convert()
        attributes = self._attributes
        now = self._pending
        if now is None:
            now = self._get(thoroughly=OPENING not in self._records)  # Hooks between the epochs may change anything.
        self._ask(attributes.unrestored(to_ask=True))
        known = self._tensors
        self._tensors = {}

        def packed(states: States) -> dict[str, bytes | torch.Tensor]:
            return {name: self._packed(state, known) for name, state in states.items()}

        return {
            "now": packed(self._reads.stored(now)),
            "records": {number: packed(self._reads.stored(self._records[number])) for number in sorted(self._records)},
            "sources": packed(self._reads.sources()),
            "busy": sorted(attributes.busy),
            "lost": dict(attributes.lost),
            "unrestored": [*attributes.unrestored(), *sorted(self._lost_in_workers)],
            "asked": sorted(self._asked),
        }

    def _packed(self, state: bytes, known: Mapping[bytes, torch.Tensor]) -> bytes | torch.Tensor:
        if len(state) <= _INLINE_BYTES:
            return state
        if state not in self._tensors:
            is_known = state in known
            self._tensors[state] = known[state] if is_known else torch.from_numpy(np.frombuffer(state, np.uint8).copy())
        return self._tensors[state]

    def load_state_dict(self, state: Mapping[str, Any] | None, *, fits: bool = True) -> list[str]:
        """Load a position for restore(), and return the titles of the attributes that will not come back.

        Args:
            state: The result of state_dict(). None for a position that has none, which leaves the attributes alone.
            fits: Whether it is from the same layout. Otherwise its shards and cursors have no meaning here.
        """
        attributes = self._attributes
        self._is_loaded = state is not None and fits
        self._records = {}
        self._pending = None
        self._sources = None
        if state is None:
            return []
        now = _unpacked(state["now"])
        attributes.lost |= {name: title for name, title in state["lost"].items() if not attributes.is_declared(name)}
        self._asked.update(state.get("asked", ()))
        if not fits:
            now = {name: state for name, state in now.items() if state != attributes.initial(name)}
            names = [name for name in changed(attributes.now, now) if not name.endswith(".epoch")]  # The loop sets it.
            self._left_samplers = any(name.startswith(SAMPLERS) for name in names)
            return attributes.titles(names)
        self._pending = now
        self._records = {number: _unpacked(record) for number, record in state["records"].items()}
        self._sources = _unpacked(state.get("sources", {}))
        attributes.busy = set(state["busy"])
        for record in self._records.values():  # No copy of a large value was kept, but this process has its first.
            for name in now.keys() - record.keys():
                if attributes.initial(name) is None and (data := attributes.unchanged_value(name)):
                    record[name] = data + (IN_PLACE if now[name].endswith(IN_PLACE) else ASSIGNED)
        return list(dict.fromkeys([*state["unrestored"], *attributes.unrestored()]))


def _unpacked(stored: Mapping[str, bytes | torch.Tensor]) -> States:
    return {name: state if isinstance(state, bytes) else state.numpy().tobytes() for name, state in stored.items()}
