"""Carries the states of a loader's attributes into another process, without the data and settings among them.

What a few reads have filled, such as lazily loaded data, is stored as a reference to those reads. The next process
repeats them, with the indices, random numbers and attributes that they had, and so loads its own files. A container
is stored with its first value, so that a later launch takes over only the leaves that have changed. A cache is
stored with a reference to its first read, so that a later launch with other data fills it again instead.
"""

from typing import Any, Final

import torch

from ....base.data.generators import CPU, Generators, States, changed, of_process
from ....base.objects.contained import Contained
from ....base.repeat import launch
from ....base.state.digest import hash_of
from ....protect.data.dataset_observer import Fetch
from ....protect.data.declared_state import DECLARED
from ....protect.data.encoded_values import IN_PLACE, STEP_COST_MAX, decode, encode
from ....protect.data.introspection import SAMPLERS
from .attributes import DatasetAttributes
from .caches import Read
from .changes import is_container_state, merged, value_of

_READ: Final = "read "
_FIRST: Final = "first "
_CHECK: Final = "check "
_REFILL: Final = b"#"
"""Begins a stored state that consists of the number of a read, and the digest of the value after it."""


class RepeatedReads:
    """Attributes the changes to the reads that make them, and converts states to their stored form and back."""

    def __init__(self, attributes: DatasetAttributes, fetch: Fetch, device: torch.device) -> None:
        self._attributes = attributes
        self._fetch = fetch
        self._generators = Generators(of_process(CPU))
        self._all_generators = Generators(of_process(device))
        self._has_read = False
        self._digests: dict[bytes, int] = {}
        self.differing: set[str] = set()
        """The attributes that repeated reads have not filled as they did the first time."""

    def read(self, fetch: Fetch, indices: Any) -> Any:
        """Return the batch. The caller has just looked at the attributes."""
        attributes = self._attributes
        before = dict(attributes.now)
        generators = self._generators.get()
        batch = fetch(indices)
        updates = attributes.updates(is_due=not self._has_read, in_read=True)
        self._has_read = True
        if updates:
            drawn = changed(self._generators.get(), generators)
            own_drawn = any(attributes.is_generator(*item) for item in changed(before, attributes.now).items())
            read = Read(bool(drawn) or own_drawn, lambda: self._describe(indices, drawn, before))
            attributes.note(updates, read)
        return batch

    def _describe(self, indices: Any, generators: States, before: States) -> bytes | None:
        names = [name for name in before if not name.startswith(SAMPLERS) and not name.endswith(DECLARED)]
        states = self.stored({name: before[name] for name in names})
        if sum(map(len, states.values())) > STEP_COST_MAX:
            return None
        return encode([indices, generators, states])

    def _reference(self, state: bytes, number: int) -> bytes:
        if state not in self._digests:
            known = {state for states in self._attributes.caches.refills.values() for state in states}
            known |= {state for state, _ in self._attributes.caches.first_fills.values()}
            self._digests = {old: digest for old, digest in self._digests.items() if old in known}
            self._digests[state] = hash_of([state[:-1]])
        return b"%s%d %d" % (_REFILL, number, self._digests[state])

    def stored(self, states: States) -> States:
        """The states that come back, in their stored form."""
        refills = self._attributes.caches.refills
        stored = {}
        for name in sorted(states.keys() - self._attributes.withheld()):
            number = refills.get(name, {}).get(states[name])
            stored[name] = states[name] if number is None else self._reference(states[name], number)
        return stored

    def sources(self) -> States:
        """The reads and the first values that stored states depend on."""
        attributes = self._attributes
        caches = attributes.caches
        checks = {
            name: caches.first_fills[name] for name in sorted(attributes.stored_caches() & caches.first_fills.keys())
        }
        numbers = [number for fills in (*caches.refills.values(), dict(checks.values())) for number in fills.values()]
        sources = {f"{_READ}{number}": read for number, read in enumerate(caches.reads[: max(numbers, default=-1) + 1])}
        sources |= {_CHECK + name: self._reference(*fill) for name, fill in checks.items()}
        for name in sorted(attributes.now.keys() - caches.refills.keys() - attributes.withheld()):
            first = attributes.initial(name)
            if first and is_container_state(first) and not name.endswith(DECLARED):
                sources[_FIRST + name] = first
        return sources

    def loaded(self, stored: list[States], sources: States) -> list[States]:
        """Convert the results of stored() back. That repeats the reads that this process has not made."""
        filled = {
            (name, self._reference(state, number)): state
            for name, numbers in self._attributes.caches.refills.items()
            for state, number in numbers.items()
        }
        checks = {key.removeprefix(_CHECK): state for key, state in sources.items() if key.startswith(_CHECK)}
        checks = {name: state for name, state in checks.items() if name not in self._attributes.caches.left}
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

        for number in range(max((_number_in(reference) + 1 for _, reference in wanted), default=0)):
            description: Any = decode(sources[f"{_READ}{number}"], None, in_place=False)
            indices, generators, states = description
            self._attributes.go_to(converted(states))
            # A read that fails now is in the past, and leaves its attributes among the differing ones.
            with self._all_generators.preserved(), Contained():
                self._generators.put(generators)
                self.read(self._fetch, indices)
            after.append(dict(self._attributes.now))
        for name, reference in wanted:
            if self._reference(after[_number_in(reference)].get(name, b""), _number_in(reference)) != reference:
                self.differing.add(name)
        if is_recovery():
            self.differing -= checks.keys()
        for name in checks:
            self._attributes.caches.note_cache(name)
        results = [converted(states) for states in stored]
        if outdated := checks.keys() & self.differing:
            self._read_all()
        refilled = {name: self._attributes.current(name) for name in outdated}
        return [states | refilled for states in results]

    def _read_all(self) -> None:
        """Fill the caches from this launch's data, because a restored attribute may say that they are full."""
        with self._all_generators.preserved(), Contained():
            for index in range(len(self._attributes.objects.holders["dataset"])):  # type: ignore[arg-type]
                self.read(self._fetch, [index])

    def _is_reference(self, name: str, state: bytes) -> bool:
        return (
            state.startswith(_REFILL)
            and name.rpartition(".")[0] in self._attributes.objects.holders
            and (not self._attributes.is_generator(name, state))
        )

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


def _number_in(reference: bytes) -> int:
    return int(reference.removeprefix(_REFILL).split()[0])
