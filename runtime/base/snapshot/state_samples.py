"""Samples a held state in constant time, to show that it is unchanged, equal to a replica's, and free of NaNs.

The tensors are dealt into groups, and each step samples one group. Invariant: the groups depend only on the tensors'
names, so replicas sample the same elements.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from ..device.backend import Device
from ..state.digest import hash_of
from ..state.owner import Entry
from .fingerprints import Digests, StateSampler

GROUP_WEIGHTS: Final = 32
GROUP_OTHERS: Final = 8
WINDOWS: Final = 32
_Group = tuple[StateSampler, Sequence[Entry]]


class Sample:
    """The samples of one step. Methods wait for the device (any thread)."""

    def __init__(self, groups: Sequence[_Group], layout: int) -> None:
        """Replicas compare the first group."""
        self._groups = groups
        self._layout = layout
        self._taken: list[Digests] = [sampler.take(entries) for sampler, entries in groups]

    def digest(self) -> int:
        """A value that is the same on replicas."""
        return hash((self._layout, *self._taken[0]().values())) & (1 << 63) - 1

    def has_changed(self) -> bool:
        """Whether the sampled elements have other values now."""
        return [sampler.take(entries)() for sampler, entries in self._groups] != [taken() for taken in self._taken]

    def has_nan(self) -> bool:
        """Whether a sampled element is NaN."""
        self._taken[0]()
        return self._groups[0][0].saw_nan


class RotatingSampler:
    """Takes the samples of one rank. Main thread only."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._entries: Sequence[Entry] | None = None
        self._names: list[tuple[str, str]] | None = None
        self._layout = 0
        self._places: list[list[int]] = []
        self._groups: dict[int, _Group] = {}
        self._complete = StateSampler(device, finds_nans=True)

    def take(self, entries: Sequence[Entry], step: int, *, thorough: bool, compare_all: bool) -> Sample:
        """Sample all tensors for the comparison with replicas, for that with a later state, or for neither."""
        is_new = entries is not self._entries
        if is_new:
            self._entries = entries
            self._groups = {}
            if (names := list(map(attrgetter("name", "state"), entries))) != self._names:
                self._deal(names)
        if compare_all:
            return Sample([(self._complete, entries)], self._layout)
        turn = hash_of([step.to_bytes(8)]) % len(self._places)  # With accumulation, only some steps are held.
        if len(self._groups) < len(self._places):
            for number in {turn} if is_new else range(len(self._places)) - self._groups.keys():
                sampler = StateSampler(self._device, WINDOWS, finds_nans=True)
                self._groups[number] = sampler, [entries[place] for place in self._places[number]]
                sampler.prepare(self._groups[number][1])
        group = self._groups[turn]
        return Sample([group, (self._complete, entries)] if thorough else [group], self._layout)

    def _deal(self, names: list[tuple[str, str]]) -> None:
        """In the order of their hashes, so that a group does not get the same weight of every layer."""
        self._names = names
        hashes = [hash_of([ascii(name).encode()]) for name in names]
        self._layout = sum(hashes)
        order = sorted(range(len(names)), key=hashes.__getitem__)
        weights = [place for place in order if names[place][1] == "weight"]
        others = [place for place in order if names[place][1] != "weight"]
        count = max(1, -(-len(weights) // GROUP_WEIGHTS))
        self._places = [weights[turn::count] + others[turn::count][:GROUP_OTHERS] for turn in range(count)]
