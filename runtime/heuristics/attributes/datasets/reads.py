"""Carries the states of a loader's attributes into another process, without the data and settings among them.

What a few reads have filled, such as lazily loaded data, is stored as a reference to those reads. The next process
repeats them, with the indices, random numbers and attributes that they had, and so loads its own files. For a cache,
it then reads the other samples again, by their indices alone. A container is stored with its first value, so that a
later launch takes over only the leaves that have changed.
"""

import json
import time
from itertools import starmap
from numbers import Integral
from typing import Any, Final

import torch

from ....base.data.generators import CPU, Generators, States, changed, of_process
from ....base.objects.contained import Contained
from ....base.repeat import launch
from ....protect.data.dataset_observer import Fetch
from ....protect.data.encoded_values import IN_PLACE, STEP_COST_MAX, decode, encode
from ....protect.data.introspection import SAMPLERS
from ...limits import FILLS_MAX, REBUILD_BYTES_MAX, REBUILD_MAX_S
from .attributes import DatasetAttributes
from .caches import REFERENCE, reference
from .changes import is_container_state, merged, value_of

_READ: Final = "read "
_FIRST: Final = "first "
_CHECK: Final = "check "
_LOG: Final = "read indices"
"""The name of a source with lines of JSON: the digests that check a cache, and the indices of each further read."""


class RepeatedReads:
    """Attributes the changes to the reads that make them, and converts states to their stored form and back."""

    def __init__(self, attributes: DatasetAttributes, fetch: Fetch, device: torch.device) -> None:
        self._attributes = attributes
        self._fetch = fetch
        self._generators = Generators(of_process(CPU))
        self._all_generators = Generators(of_process(device))
        self._has_read = False
        self._log = bytearray()
        self._logged: set[int] = set()
        self._log_s = 0.0
        self._log_length = 0
        self._probes: dict[str, list[tuple[int, int | None]]] = {}  # A cache's digests, by the length of the log.
        self.differing: set[str] = set()
        """The attributes that repeated reads have not filled as they did the first time."""
        self.drawn: set[str] = set()
        """The caches that differ only where the reads have had other random numbers."""

    def read(self, fetch: Fetch, indices: Any) -> Any:
        """Return the batch. The caller has just looked at the attributes."""
        attributes = self._attributes
        caches = attributes.caches
        before = dict(attributes.now)
        generators = self._generators.get()
        described = len(caches.reads)
        began = time.perf_counter()
        batch = fetch(indices)
        seconds = time.perf_counter() - began
        updates = attributes.updates(is_due=not self._has_read, in_read=True)
        self._has_read = True
        drawn = changed(self._generators.get(), generators) if updates else {}
        if updates:
            caches.note(updates, lambda: self._describe(indices, drawn, before))
        if attributes.can_rebuild and (len(caches.reads) == described or caches.left):
            self._log_read(indices, seconds)
        if updates and (drawn or any(starmap(attributes.is_generator, changed(before, attributes.now).items()))):
            for name in updates.keys() & caches.left.keys():
                if len(probes := self._probes.setdefault(name, [])) < FILLS_MAX:
                    probes.append((self._log_length, attributes.digest_of(name)))
        return batch

    def follow(self, attributes: DatasetAttributes, fetch: Fetch) -> None:
        """Continue the log with the attributes of another loader over the same dataset."""
        self._attributes = attributes
        self._fetch = fetch

    def _log_read(self, indices: Any, seconds: float) -> None:
        """Log every read of a new sample, because a large cache does not show each of its changes."""
        numbers = indices if type(indices) is list else [indices]
        if not all([issubclass(kind, Integral) for kind in set(map(type, numbers)) - {int}]):
            self._attributes.can_rebuild = False
        elif not self._logged.issuperset(numbers):
            self._logged.update(numbers)
            self._log += (b"[%b]\n" if numbers is indices else b"%b\n") % b",".join(map(b"%d".__mod__, numbers))
            self._log_length += 1
            self._log_s += seconds
            self._attributes.can_rebuild = len(self._log) <= REBUILD_BYTES_MAX and self._log_s <= REBUILD_MAX_S

    def _describe(self, indices: Any, generators: States, before: States) -> bytes | None:
        states = self.stored({name: state for name, state in before.items() if not name.startswith(SAMPLERS)})
        if sum(map(len, states.values())) > STEP_COST_MAX:
            return None
        return encode([indices, generators, states])

    def stored(self, states: States) -> States:
        """The states that come back, in their stored form."""
        refills = self._attributes.caches.refills
        names = sorted(states.keys() - self._attributes.withheld())
        return {name: refills.get(name, {}).get(states[name], states[name]) for name in names}

    def sources(self) -> States:
        """The reads and the first values that stored states and caches depend on."""
        attributes = self._attributes
        caches = attributes.caches
        reads = caches.reads if caches.refills or caches.left else []
        sources = {f"{_READ}{number}": read for number, read in enumerate(reads)}
        sources |= {_CHECK + name: check for name, check in caches.left.items() if check}
        if caches.left and attributes.can_rebuild:
            sources[_LOG] = (
                json.dumps({name: own[-1] for name, own in self._probes.items()}).encode() + b"\n" + self._log
            )
        for name in sorted(attributes.now.keys() - caches.refills.keys() - attributes.withheld()):
            first = attributes.initial(name)
            if first and is_container_state(first):
                sources[_FIRST + name] = first
        return sources

    def loaded(self, stored: list[States], sources: States) -> list[States]:
        """Convert the results of stored() back. That repeats the reads that this process has not made."""
        attributes = self._attributes
        checks = {key.removeprefix(_CHECK): state for key, state in sources.items() if key.startswith(_CHECK)}
        checks = {name: state for name, state in checks.items() if name not in attributes.caches.left}
        is_unread = not attributes.caches.reads
        filled = {
            (name, own): state for name, states in attributes.caches.refills.items() for state, own in states.items()
        }
        wanted = {item for states in (*stored, checks) for item in states.items() if self._is_reference(*item)}
        wanted -= filled.keys()
        after: list[States] = []

        def converted(states: States) -> States:
            result = {}
            for name, state in states.items():
                if not self._is_reference(name, state):
                    result[name] = self._merged(name, state, sources.get(_FIRST + name))
                elif refilled := filled.get((name, state)) or after[_number_in(state)].get(name):
                    result[name] = refilled
            return result

        while (wanted or _LOG in sources) and (read := sources.get(f"{_READ}{len(after)}")):
            description: Any = decode(read, None, in_place=False)
            indices, generators, states = description
            if not after:
                attributes.go_to({})
            attributes.put(converted(states))
            with self._all_generators.preserved():
                self._generators.put(generators)
                self._repeat(indices)
            after.append(dict(attributes.now))
        for name, own in wanted:
            if reference(_number_in(own), after[_number_in(own)].get(name, b"")) != own:
                self.differing.add(name)
        for name in checks:
            attributes.caches.note_cache(name)
        if _LOG in sources:
            self._rebuild(sources[_LOG], compares=is_unread)
        return [converted(states) for states in stored]

    def _repeat(self, indices: Any) -> None:
        with Contained():  # A read that fails now is in the past, and leaves its attributes among the differing ones.
            self.read(self._fetch, indices)

    def _rebuild(self, log: bytes, *, compares: bool) -> None:
        probes, *reads = map(json.loads, log.splitlines())
        with self._all_generators.preserved():
            for count, indices in enumerate(reads, 1):
                self._repeat(indices)
                for name, (length, digest) in probes.items() if compares else ():
                    if length == count and name not in self.differing and self._attributes.digest_of(name) != digest:
                        self.drawn.add(name)

    def _is_reference(self, name: str, state: bytes) -> bool:
        attributes = self._attributes
        return state.startswith(REFERENCE) and attributes.has(name) and not attributes.is_generator(name, state)

    def _merged(self, name: str, state: bytes, first: bytes | None) -> bytes:
        """A recovery continues the process that the user has started, whereas a later launch has its own inputs."""
        own = self._attributes.initial(name)
        if not (state and first and own) or first[:-1] == own[:-1] or is_recovery():
            return state
        data = encode(merged(value_of(first), value_of(state), value_of(own), in_place=state.endswith(IN_PLACE)))
        return state if data is None else data + state[-1:]


def is_recovery() -> bool:
    """Whether the state that was loaded last is known to be from this launch."""
    return bool(launch.origin()) and not launch.is_new()


def _number_in(stored: bytes) -> int:
    return int(stored.removeprefix(REFERENCE).split()[0])
