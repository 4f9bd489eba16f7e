"""Random scenarios by seed, shared by the simulator's tests and its long runs."""

import random
from dataclasses import replace

from .network import MS, S
from .play import when
from .scenario import UNTIL, BadStep, Fault, Scenario

# ---- jobs of a fixed size

PHASES = ("fence", "join", "form", "restore", "rebuild", "encode", "adopt", "takeover", "commit", "goodbye", "last")
CODES = {
    2: ("mirror", "xor", "auto"),
    3: ("mirror", "xor", "rs:1+2", "rs:2+1"),
    4: ("rs:2+2", "xor", "mirror"),
    5: ("rs:3+2", "rs:2+2", "auto"),
    6: ("rs:4+2", "auto", "rs:3+3"),
}
TOLERATED = {"rs:1+2": 2, "rs:2+2": 2, "rs:3+2": 2, "rs:4+2": 2, "rs:3+3": 3}


def losses(hosts: int, code: str) -> int:
    return TOLERATED.get(code, 2 if (hosts, code) == (6, "auto") else 1)


def anything(seed: int) -> Scenario:
    """Repeated host losses within and beyond the redundancy, network partitions and lost leaders, in any phase."""
    chance = random.Random(~seed)
    hosts = chance.choice((2, 3, 3, 4, 4, 5, 5, 6))
    code = chance.choice(CODES[hosts])
    m = losses(hosts, code)
    faults: list[Fault] = []
    for round_ in range(chance.choice((1, 1, 2, 3, 4))):
        ns, on, nth = when(chance, PHASES)
        count = min(chance.choice((1, 1, m, m, m + 1)), hosts)
        kind = chance.choice(("kill", "kill", "kill", "power", "power", "cut", "cut", "coordinator", "rank", "rank"))
        lasts = chance.choice((0, chance.randrange(20 * S))) if kind != "cut" else chance.randrange(50 * MS, 15 * S)
        safe = round_ > 0 and chance.random() < 0.5
        faults.append(Fault(kind, ns, on, nth, count, lasts, chance.random() < 0.4, safe))
    return Scenario(
        hosts=hosts,
        per_host=chance.choice((1, 1, 2)),
        spares=chance.choice((0, 0, 1, 2)),
        replicas=2 if hosts % 2 == 0 and chance.random() < 0.3 else 1,
        redundancy=code,
        spread=chance.random() < 0.85,
        faults=tuple(faults),
    )


def promised(seed: int) -> Scenario:
    """Only survivable losses: never more hosts at once than `holdfast status` reports as tolerated at that time."""
    chance = random.Random(7 * seed + 1)
    hosts = chance.choice((3, 4, 5, 6))
    code = chance.choice(CODES[hosts])
    faults: list[Fault] = []
    for _ in range(chance.choice((1, 2, 3))):
        kind = chance.choice(("kill", "kill", "power", "rank", "coordinator"))
        ns, on, nth = when(chance, PHASES)
        lasts = chance.choice((0, 0, chance.randrange(10 * S)))
        count = chance.randint(1, losses(hosts, code))
        faults.append(Fault(kind, ns, on, nth, count, lasts, chance.random() < 0.3, safe=True))
    return Scenario(
        hosts=hosts,
        per_host=chance.choice((1, 1, 2)),
        spares=chance.choice((0, 1)),
        redundancy=code,
        faults=tuple(faults),
    )


def freezing(seed: int) -> Scenario:
    """Like `anything`, but hosts, agents and coordinators also freeze, and may wake up."""
    chance = random.Random(13 * seed + 5)
    scenario = anything(seed)
    kind = chance.choice(("freeze", "freeze", "freeze agent", "freeze coordinator"))
    lasts_ns = chance.choice((0, chance.randrange(3 * S), chance.randrange(20 * S)))
    freeze = Fault(kind, *when(chance, PHASES), 1, lasts_ns, chance.random() < 0.5)
    return replace(scenario, faults=(freeze, *scenario.faults[1:]))


def unreplaced(seed: int) -> Scenario:
    """Like `anything`, but the job waits for hosts that never come. Some jobs have a rendezvous file."""
    scenario = anything(seed)
    faults = tuple(fault if fault.kind == "cut" else replace(fault, lasts_ns=0) for fault in scenario.faults)
    return replace(scenario, spares=0, spread=False, tie_log_ms=0.0 if seed % 3 else 50.0, faults=faults)


def halved(seed: int) -> Scenario:
    """A job with a rendezvous file loses contact with half of its hosts, again and again, among other faults."""
    chance = random.Random(29 * seed + 17)
    hosts, code = chance.choice(((2, "mirror"), (2, "mirror"), (3, "rs:1+2"), (4, "rs:2+2"), (4, "rs:2+2")))
    faults = []
    for _ in range(chance.choice((1, 2, 3, 5))):
        kind = chance.choice(("cut", "cut", "cut", "power", "power", "freeze", "kill", "coordinator"))
        ns, on, nth = when(chance, PHASES)
        if faults and chance.random() < 0.6:
            ns = chance.randrange(chance.choice((20 * MS, 3 * S, 10 * S)))
            on = "claim"
            nth = chance.choice((1, 1, 2, 3))
        lasts_ns = chance.choice((0, chance.randrange(5 * S), chance.randrange(5 * S), chance.randrange(20 * S)))
        faults.append(Fault(kind, ns, on, nth, chance.choice((1, hosts // 2, hosts // 2)), lasts_ns))
    return Scenario(
        hosts=hosts,
        per_host=chance.choice((1, 1, 2)),
        spares=chance.choice((0, 0, 1)),
        redundancy=code,
        spread=chance.random() < 0.6,
        tie_log_ms=chance.choice((3.0, 100.0, 1500.0)),
        faults=tuple(faults),
    )


def deadlocking(seed: int) -> Scenario:
    """All ranks wait for each other. Something else may fail before, while or after that is detected."""
    chance = random.Random(23 * seed + 13)
    hosts, per_host = chance.choice(((1, 2), (3, 1), (3, 2), (4, 1)))
    deadlock = Fault("deadlock", 0, "commit", chance.randrange(20, 35) * hosts * per_host)
    kind = chance.choice(("coordinator", "rank", *(("kill", "freeze", "cut") if hosts > 1 else ())))
    other = replace(deadlock, kind=kind, ns=chance.randrange(8 * S), lasts_ns=chance.randrange(9 * S), leader=True)
    return Scenario(hosts, per_host, faults=(deadlock, other) if seed % 3 else (deadlock,))


# ---- protect() scripts


def as_script(scenario: Scenario, seed: int) -> Scenario:
    """The same job under protect(). The seed selects warm standbys, and DDP or sharded state."""
    replicas = scenario.size if seed // 4 % 2 else 1
    return replace(scenario, protect=True, warm=bool(seed & 2), replicas=replicas)


def restarting(seed: int) -> Scenario:
    """A script whose ranks and coordinators fail and whose steps go bad, while no host loses its memory."""
    chance = random.Random(17 * seed + 7)
    hosts, per_host = chance.choice(((1, 2), (1, 4), (2, 2), (3, 1), (3, 2), (4, 1)))
    faults = [Fault("rank", chance.randrange(30 * MS), "commit", chance.randrange(1, 30 * hosts * per_host))]
    for _ in range(chance.choice((0, 1, 2, 3, 5))):
        kind = chance.choice(("rank", "rank", "rank", "coordinator", "coordinator", "cut", "freeze"))
        ns, on, nth = when(chance, (*PHASES, "nonfinite", "adopt", "fence"))
        faults.append(Fault(kind, ns, on, nth, 1, chance.randrange(50 * MS, 2 * S), chance.random() < 0.6))
    steps = chance.sample((1, 2, 7, 8, 9, 20, UNTIL - 1, UNTIL), chance.choice((0, 0, 1, 2)))
    bad_steps = tuple(BadStep(step, chance.choice((None, 0, 1)), chance.random() < 0.5) for step in steps)
    skips = chance.random() < 0.8
    return as_script(Scenario(hosts, per_host, skip_nonfinite=skips, bad_steps=bad_steps, faults=tuple(faults)), seed)


def interrupted(seed: int) -> Scenario:
    """A rank is lost, sometimes at the very end. A host or a coordinator fails in the middle of that recovery."""
    chance = random.Random(19 * seed + 11)
    hosts, per_host = chance.choice(((3, 1), (3, 1), (3, 2), (4, 1)))
    size = hosts * per_host
    on, nth = chance.choice((("commit", 20 * size), ("commit", 30 * size), ("last", 1), ("goodbye", 1)))
    faults = [Fault(chance.choice(("rank", "rank", "rank", "kill")), chance.randrange(15 * MS), on, nth)]
    for kinds in (("kill", "power", "freeze", "cut", "coordinator"), ("coordinator", "rank"))[: chance.randint(1, 2)]:
        on, nth = chance.choice((("fence", size + 1), ("adopt", 1), ("adopt", 2), ("form", 2), ("join", size + 1)))
        ns = chance.randrange(chance.choice((2 * MS, 60 * MS, 300 * MS)))
        faults.append(Fault(chance.choice(kinds), ns, on, nth, 1, chance.randrange(12 * S), chance.random() < 0.6))
    return Scenario(hosts, per_host, chance.choice((0, 1)), redundancy="xor", faults=tuple(faults))


# ---- jobs with checkpoints


def checkpointed(seed: int) -> Scenario:
    """Parity and the disk are each fast or slow. After faults that lead to every source, the job is stopped."""
    chance = random.Random(41 * seed + 29)
    hosts, per_host = chance.choice(((1, 2), (3, 1), (3, 1), (3, 1), (3, 2), (4, 1)))
    kinds = ("rank", "coordinator", *(("preempt", "preempt", "preempt", "kill", "power", "cut") if hosts > 1 else ()))
    faults = []
    for _ in range(chance.choice((1, 1, 2))):
        kind = chance.choice(kinds)
        count = chance.choice((1, 1, 2)) if kind == "kill" else 1
        lasts_ns = chance.randrange(50 * MS, 9 * S) if kind == "cut" else chance.choice((0, chance.randrange(9 * S)))
        nth = chance.randrange(4, 20) * hosts * per_host
        faults.append(Fault(kind, chance.randrange(300 * MS), "commit", nth, count, lasts_ns, chance.random() < 0.3))
    scenario = Scenario(
        hosts,
        per_host,
        spares=chance.choice((0, 0, 1)) if hosts > 1 else 0,
        replicas=2 if hosts * per_host % 2 == 0 and chance.random() < 0.5 else 1,
        alike=True,
        uneven=chance.random() < 0.5,
        step_ms=300,
        encode_steps=chance.choice((0, 1, 4)),
        until=1000,
        checkpoint_every=chance.choice((1, 3, 8)),
        write_steps=chance.choice((0, 1, 4)),
        stop_at=chance.randrange(25, 35),
        faults=tuple(faults),
    )
    script = replace(as_script(scenario, seed), passive=chance.random() < 0.7)
    return script if chance.random() < 0.6 else scenario


# ---- elastic jobs

ELASTIC_PHASES = (
    "fence",
    "join",
    "form",
    "follow",
    "restore",
    "rebuild",
    "encode",
    "adopt",
    "retire",
    "takeover",
    "commit",
)
FLAWS = ("release", "library", "threads", "code", "setup")
SHAPES = ((1, 4), (1, 4), (1, 6), (2, 2), (2, 3), (3, 1), (3, 2), (4, 1), (4, 2))


def dwindling(seed: int) -> Scenario:
    """Lost devices and coordinators, and ranks and hosts that are drained, are lost, and return."""
    chance = random.Random(11 * seed + 3)
    hosts, per_host = chance.choice(SHAPES)
    size = hosts * per_host
    kinds = ["gone", "gone", "gone", "drain", "drain", "back", "back", "rank", "coordinator"]
    kinds += ["kill", "kill", "power", "cut"] if hosts > 1 else []
    faults: list[Fault] = []
    for _ in range(chance.choice((1, 2, 3, 4, 6))):
        ns, on, nth = when(chance, ELASTIC_PHASES)
        kind = chance.choice(kinds)
        lasts_ns = chance.randrange(50 * MS, 15 * S) if kind == "cut" else chance.choice((0, chance.randrange(20 * S)))
        safe = kind in ("kill", "power") and chance.random() < 0.7
        faults.append(Fault(kind, ns, on, nth, 1, lasts_ns, chance.random() < 0.3, safe))
    return Scenario(
        hosts=hosts,
        per_host=per_host,
        spares=chance.choice((0, 0, 1)) if hosts > 1 else 0,
        replicas=chance.choice([n for n in (1, 2, 3) if size % n == 0]),
        min_ranks=chance.choice((1, 1, 2, size // 2, size - 1)),
        zero=chance.random() < 0.25,
        alike=chance.random() < 0.9,
        faults=tuple(faults),
    )


def noticed(seed: int) -> Scenario:
    """One host gets a stop notice, and is gone as soon as it is released."""
    chance = random.Random(seed)
    hosts, per_host = chance.choice([shape for shape in SHAPES if shape[0] > 1])
    notice = Fault("notice", chance.randrange(100 * MS), "commit", leader=chance.random() < 0.5)
    replicas = chance.choice([n for n in (1, 2, 3) if hosts * per_host % n == 0])
    return Scenario(hosts, per_host, chance.choice((0, 0, 1)), replicas, min_ranks=1, alike=True, faults=(notice,))


def troubled(seed: int) -> Scenario:
    """A stop notice together with other faults."""
    return replace(noticed(seed), faults=noticed(seed).faults + dwindling(seed).faults)


def reclaimed(seed: int) -> Scenario:
    """Once a job has parity, hosts get stop notices in a burst. As many as it tolerates die, at any point of that."""
    chance = random.Random(31 * seed + 19)
    shapes = (3, "mirror", 1), (3, "xor", 1), (3, "xor", 1), (4, "xor", 1), (4, "xor", 2), (4, "rs:2+2", 1)
    hosts, code, notices = chance.choice(shapes)
    order = chance.sample(range(hosts), hosts)
    spread_ns = chance.choice((100 * MS, 1500 * MS))
    faults = [Fault("notice", chance.randrange(spread_ns), "protected", hosts=(host,)) for host in order[:notices]]
    on, most_ms = chance.choice((("protected", 2000), ("retire", 100), ("retire", 1500), ("released", 50)))
    victims = tuple(order[-losses(hosts, code) :])
    faults.append(Fault("kill", chance.randrange(most_ms * MS), on, hosts=victims))
    spares = chance.choice((0, 0, 0, 1, 2))
    lags = chance.random() < 0.3
    return Scenario(
        hosts,
        spares=spares,
        replicas=2 if hosts == 4 and chance.random() < 0.3 else 1,
        redundancy=code,
        min_ranks=1,
        step_ms=120 if lags else 300,
        encode_steps=4 if lags else 0,
        grace_ns=60 * S,
        flaws=tuple(chance.sample(FLAWS, chance.randint(0, spares))),
        zero=chance.random() < 0.25,
        faults=tuple(faults),
    )


def badly_replaced(seed: int) -> Scenario:
    """A host is lost, and the first spares are unfit. Under either API, and sometimes with a change of leader."""
    chance = random.Random(37 * seed + 23)
    flaws = tuple(chance.sample(FLAWS, chance.choice((1, 2))))
    faults = [Fault("kill", chance.randrange(100 * MS), "protected", hosts=(chance.randrange(3),))]
    if chance.random() < 0.3:
        faults.append(Fault("coordinator", chance.randrange(400 * MS), "adopt", leader=True))
    scenario = Scenario(
        per_host=chance.choice((1, 1, 2)),
        spares=len(flaws) + 1,
        spread=chance.random() < 0.3,
        comes_ns=(*(chance.randrange(S) for _ in flaws), chance.randrange(S, 4 * S)),
        flaws=flaws,
        faults=tuple(faults),
    )
    return as_script(scenario, seed) if chance.random() < 0.5 else scenario


def growing(seed: int) -> Scenario:
    """Hosts join a job that started below its maximum size, sometimes more hosts than it can use."""
    chance = random.Random(7 * seed + 1)
    hosts, per_host = chance.choice(((2, 1), (2, 1), (2, 2), (3, 1)))
    size, spares = hosts * per_host, chance.choice((1, 2, 3))
    return Scenario(
        hosts,
        per_host,
        spares,
        replicas=chance.choice([n for n in (1, 2, 3) if size % n == 0]),
        min_ranks=chance.choice((1, size)),
        max_ranks=size + per_host * chance.choice((1, 2, 3)),
        comes_ns=tuple(chance.randrange(100 * MS, chance.choice((S, S, 3 * S))) for _ in range(spares)),
        zero=chance.random() < 0.25,
        alike=chance.random() < 0.9,
    )


def growing_and_dwindling(seed: int) -> Scenario:
    return replace(growing(seed), faults=(dwindling if seed % 4 else troubled)(seed).faults)


def rough_start(seed: int) -> Scenario:
    """Up to three faults in close succession during the start-up, under either API. A lost host may be awaited."""
    chance = random.Random(13 * seed + 5)
    hosts = chance.choice((2, 2, 3, 4))
    start_ns = chance.choice((300 * MS, 2 * S, 8 * S))
    on = chance.choice(("", "hello", "hello", "join", "propose", "commit"))
    faults = []
    for _ in range(chance.randint(1, 3)):
        kind = chance.choice(("cut", "cut", "cut", "rank", "rank", "rank", "kill", "power", "coordinator"))
        lasts_ns = chance.randrange(S, chance.choice((4, 4, 12)) * S) if kind == "cut" else chance.choice((0, 35 * S))
        faults.append(Fault(kind, chance.randrange(min(3 * S, 2 * start_ns)), on, lasts_ns=lasts_ns))
    scenario = Scenario(
        hosts=hosts,
        per_host=chance.choice((1, 2)),
        spread=chance.random() < 0.5,
        alike=chance.random() < 0.7,
        start_ns=start_ns,
        wait_ns=45 * S,
        until_ns=110 * S,
        faults=tuple(faults),
    )
    return as_script(scenario, seed) if chance.random() < 0.6 else scenario
