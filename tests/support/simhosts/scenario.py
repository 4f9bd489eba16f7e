"""Describes a simulated job and its faults."""

from dataclasses import dataclass

UNTIL = 40


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault at simulated time `ns`, or `ns` after the nth occurrence of `on`. With `safe`, it waits until redundancy
    is complete again.

    The kinds "freeze" (a whole host), "freeze agent" and "freeze coordinator" stop processes whose kernel still accepts
    connections. They wake after `lasts_ns`. A running agent kills its frozen coordinator after a few seconds.

    After "preempt", a host saves its last step with the others, and then leaves. It needs `checkpoint_every`.

    After a "deadlock", no collective of the current generation completes.
    """

    kind: str  # kill, power, cut, preempt, coordinator, frozen coordinator, rank; elastic: gone, drain, back, notice
    ns: int
    on: str = ""
    nth: int = 1
    count: int = 1  # number of hosts
    lasts_ns: int = 0  # duration of a cut or a freeze, or until a killed host returns (0: never)
    leader: bool = False  # the leader's host is one of the victims
    safe: bool = False
    hosts: tuple[int, ...] = ()  # specific machines instead of random ones


@dataclass(frozen=True, slots=True)
class BadStep:
    """A step that makes the state non-finite: on one rank or on all, and once or every time."""

    step: int
    rank: int | None = None
    repeats: bool = False


@dataclass(frozen=True, slots=True)
class Scenario:
    """A job and its faults."""

    hosts: int = 3
    per_host: int = 1
    spares: int = 0
    replicas: int = 1
    redundancy: str = "auto"
    spread: bool = True
    min_ranks: int = 0
    max_ranks: int = 0
    comes_ns: tuple[int, ...] = ()  # when each spare joins; by default after 0.2 s
    flaws: tuple[str, ...] = ()  # of the first spares: release, library, threads, code or setup
    grace_ns: int = 20_000_000_000
    zero: bool = False
    alike: bool = False  # every process builds the same state for step 0
    start_ns: int = 0  # upper bound for each startup phase: a host's services, its ranks, their script
    uneven: bool = False  # each host encodes more slowly than the one before, so they skip different steps
    step_ms: int = 0  # if set, the longest time that a step takes
    encode_steps: int = 0  # if set, encoding takes this many of the longest steps
    until: int = UNTIL  # the last step
    checkpoint_every: int = 0  # if set, the job writes checkpoints, resumes from them, and must keep its protection
    write_steps: int = 1  # writing a checkpoint takes this many of the longest steps
    stop_at: int = 0  # if set, all hosts get a stop signal during this step, or once the last fault is long past
    until_ns: int = 200_000_000_000  # a job that has not ended by then counts as hung
    wait_ns: int = 0  # if set, the coordinator's --host-wait
    blame: str = ""  # how agents report a lost device: "excluded", "suspected", or by default as an unusable place
    protect: bool = False  # the script uses protect() instead of a Trainer; the next five fields need that
    warm: bool = False
    passive: bool = False  # a recovery repeats no finished step in order to verify it
    skip_nonfinite: bool = False
    bad_steps: tuple[BadStep, ...] = ()
    faults: tuple[Fault, ...] = ()
    tie_log_ms: float = 0.0  # if set, the job has a rendezvous file, and each access takes up to this long

    @property
    def size(self) -> int:
        return self.hosts * self.per_host
