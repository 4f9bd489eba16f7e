"""Follows the attributes of a loader's samplers, dataset and collator, together with their declared states.

attributes.py   sees what changes, and sets it
caches.py       tells caches from progress
reads.py        stores a state without the data and settings in it
"""

import json
import os
from collections.abc import Mapping
from typing import Any, Final

import torch

from holdfast.proto.log import terminal
from holdfast.proto.phrases import listed

from ....base.data.generators import States
from ....base.repeat import launch
from ....protect.data.dataset_observer import ONLY_DECLARED, DatasetObserver, Fetch
from ....protect.data.declared_state import DECLARED
from ....protect.data.encoded_values import ASSIGNED, IN_PLACE
from ....protect.data.introspection import SAMPLERS, DatasetObjects
from .attributes import DatasetAttributes
from .reads import RepeatedReads

_NOTES: Final = "notes"
"""The key, among a worker's states, of what it reports about the attributes that they lack."""
_LOST: Final = "lost"
"""The key with which a worker of version 0.6.0 has withdrawn all its attributes."""


class AttributeObserver(DatasetObserver):
    """The observer of a job with heuristics."""

    def __init__(self, objects: DatasetObjects, fetch: Fetch, device: torch.device, *, in_worker: bool) -> None:
        """`fetch` reads a batch as the loader does, and may draw from the generator of `device`."""
        super().__init__(objects)
        self._attributes = DatasetAttributes(objects.without(self.declared.covers), in_worker=in_worker)
        self._fetch = fetch
        self._reads = RepeatedReads(self._attributes, fetch, device)
        self._in_worker = in_worker
        self._lost_in_workers: set[str] = set()
        self._asked: set[str] = set()  # The titles that a warning has named.
        self._has_differed = False
        self._losses: list[str] = []  # Those that a worker has found, or that the workers have reported.
        if in_worker:
            self.on_loss = self._losses.append
        self._returned: set[str] = set()  # The names of the states that this worker has ever returned.

    def get(self, *, thoroughly: bool = False) -> States:
        """See DatasetObserver."""
        self._attributes.look(thoroughly=thoroughly)
        return self._attributes.now | self.declared.get()

    def initial(self, name: str) -> bytes | None:
        """See DatasetObserver."""
        return self.declared.first.get(name) if name.endswith(DECLARED) else self._attributes.initial(name)

    def go_to(self, states: States) -> None:
        """See DatasetObserver."""
        set_attributes = self._attributes.put if ONLY_DECLARED in states else self._attributes.go_to
        set_attributes(_undeclared(states))
        self.declared.put(states)

    def look(self, *, thoroughly: bool) -> None:
        """See DatasetObserver."""
        self._attributes.look(thoroughly=thoroughly)

    def read(self, fetch: Fetch, indices: Any, *, has_looked: bool = False) -> Any:
        """See DatasetObserver."""
        if not has_looked:
            self._attributes.look()
        batch = self._reads.read(fetch, indices)
        self.declared.note_read(of_samplers=False)
        if not self._in_worker and (titles := self._attributes.unrestored(to_ask=True)):
            self._ask(titles)
        return batch

    def _ask(self, titles: list[str]) -> None:
        """Warn once of each class, before a failure."""
        known = {title.rpartition(".")[0] for title in self._asked}
        new = [title for title in titles if title.rpartition(".")[0] not in known]
        self._asked.update(new)
        if new and os.environ.get("RANK", "0") == "0":
            terminal.warning(
                f"a restart will not restore {listed(new)}, so a failure will stop the job if its samples depend on "
                "that. Give the class a state_dict() and a load_state_dict(); a mere cache needs no entry"
            )

    def for_workers(self, now: States, record: States) -> States:
        """See DatasetObserver."""
        if ONLY_DECLARED in record:
            return record
        initial = {name: self._attributes.initial(name) for name in _undeclared(now)}
        states = {name: state for name, state in initial.items() if state is not None} | record
        withheld = self._attributes.withheld()
        return {name: state for name, state in states.items() if name not in withheld}

    def of_worker(self) -> States:
        """See DatasetObserver."""
        attributes = self._attributes
        states = self._reads.stored(attributes.now) | self._reads.sources() | self.declared.get()
        self._returned |= states.keys()
        notes = {
            "withheld": sorted(attributes.withheld() | self._returned - states.keys()),
            "unrestored": self._unrestored(),
            "ask": attributes.unrestored(to_ask=True),
            "differing": self.objects.titles(self._reads.differing),
            "losses": self._losses,
        }
        if attributes.now or any(notes.values()):
            states[_NOTES] = json.dumps(notes).encode()
        return states

    def note_worker(self, states: States) -> States:
        """See DatasetObserver."""
        if _NOTES not in states:
            return states
        notes = json.loads(states[_NOTES])
        self._lost_in_workers.update(notes["unrestored"])
        self._ask(notes["ask"])
        self._doubt(notes["differing"])
        if notes.get("losses") and not self._losses:
            self._losses = notes["losses"]
            self.on_loss(self._losses[0])
        return {name: state for name, state in states.items() if name not in (_NOTES, *notes["withheld"])}

    def put(self, states: States) -> None:
        """See DatasetObserver."""
        if _LOST in states:
            states = {name: state for name, state in states.items() if self._attributes.is_generator(name, state)}
        self._attributes.put(*self.loaded([_undeclared(states)], states))
        self.declared.put(states)

    def _doubt(self, titles: list[str]) -> None:
        """Report the attributes that repeated reads have filled differently. A later launch may have other data."""
        if not titles or self._has_differed or self._in_worker:
            return
        self._has_differed = True
        if not launch.is_new():
            self.on_doubt(f"reading has filled {listed(titles)} with other values than before")
        elif os.environ.get("RANK", "0") == "0":
            terminal.info(f"changed since the checkpoint: the data in {listed(titles)}")

    def _unrestored(self) -> list[str]:
        return self._attributes.unrestored() + self.objects.titles(self.declared.failed)

    def stored(self, states: States) -> States:
        """See DatasetObserver."""
        return self._reads.stored(states)

    def sources(self) -> States:
        """See DatasetObserver."""
        return self._reads.sources()

    def loaded(self, stored: list[States], sources: States) -> list[States]:
        """See DatasetObserver."""
        self._attributes.look(thoroughly=True)
        states = self._reads.loaded(stored, sources)
        self._doubt(self.objects.titles(self._reads.differing))
        if titles := self.objects.titles(self._reads.drawn):
            self.on_loss(f"{listed(titles)} holds random numbers, and cannot be rebuilt: put it into a state_dict()")
        return states

    def notes(self) -> dict[str, Any]:
        """See DatasetObserver."""
        attributes = self._attributes
        self._ask(attributes.unrestored(to_ask=True))
        return {
            "busy": sorted(attributes.busy),
            "lost": dict(attributes.lost),
            "unrestored": [*self._unrestored(), *sorted(self._lost_in_workers)],
            "asked": sorted(self._asked),
            **({"replaced": dict(attributes.replaced)} if attributes.replaced else {}),
        }

    def load(self, stored: Mapping[str, Any], now: States, records: Mapping[int, States] | None) -> list[str]:
        """See DatasetObserver."""
        attributes = self._attributes
        attributes.lost |= {name: title for name, title in stored["lost"].items() if attributes.has(name)}
        self._asked.update(stored.get("asked", ()))
        if records is None:
            return []
        attributes.busy = set(stored["busy"])
        attributes.replaced.update(stored.get("replaced", {}))
        self.known_losses = attributes.known_losses(stored.get("replaced", {}))
        for record in records.values():  # No copy of a large value was kept, but this process has its first.
            for name in now.keys() - record.keys():
                if attributes.initial(name) is None and (data := attributes.unchanged_value(name)):
                    record[name] = data + (IN_PLACE if now[name].endswith(IN_PLACE) else ASSIGNED)
        return list(dict.fromkeys([*stored["unrestored"], *attributes.unrestored()]))

    def loses_samplers(self) -> bool:
        """See DatasetObserver."""
        return any(name.startswith(SAMPLERS) for name in self._attributes.lost)

    def follow(self, earlier: DatasetObserver) -> None:
        """See DatasetObserver."""
        assert isinstance(earlier, AttributeObserver)
        self._attributes.follow(earlier._attributes)
        if self._attributes.caches is earlier._attributes.caches:
            self._reads = earlier._reads
            self._reads.follow(self._attributes, self._fetch)
        self._asked = earlier._asked

    def new_epoch(self) -> None:
        """See DatasetObserver."""
        self._attributes.new_epoch()


def _undeclared(states: States) -> States:
    return {name: state for name, state in states.items() if not name.endswith(DECLARED)}
