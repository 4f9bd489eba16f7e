"""What befalls a simulated job."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Fault:
    """What happens: at `ns` of the simulation, or `ns` after the nth time that `on` happens, if `safe` only once
    redundancy is whole again."""

    kind: str  # kill, power, cut, coordinator, frozen coordinator, rank; of elastic jobs gone, drain, back, notice
    ns: int
    on: str = ""
    nth: int = 1
    count: int = 1  # hosts
    lasts_ns: int = 0  # of a cut; until a killed host is back (0: never)
    leader: bool = False  # the one in charge is among them
    safe: bool = False
    hosts: tuple[int, ...] = ()  # these machines, not just any


@dataclass(frozen=True, slots=True)
class Scenario:
    """A job, and what befalls it."""

    hosts: int = 3
    per_host: int = 1
    spares: int = 0
    replicas: int = 1
    redundancy: str = "auto"
    spread: bool = True
    min_ranks: int = 0
    max_ranks: int = 0
    comes_ns: tuple[int, ...] = ()  # when each spare comes; else after 0.2 s
    zero: bool = False
    alike: bool = False  # the state of step 0 is the same wherever it is made
    start_ns: int = 0  # longest that each stage of the start-up takes: a host's services, its ranks, their script
    uneven: bool = False  # each host encodes slower than the one before, so that they leave out different steps
    until_ns: int = 200_000_000_000  # after which it hangs, if it has not ended
    faults: tuple[Fault, ...] = ()

    @property
    def size(self) -> int:
        return self.hosts * self.per_host
