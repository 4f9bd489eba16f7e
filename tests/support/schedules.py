"""Checks the invariants of pipeline/schedule.py for a given schedule, independently of its algorithms."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import accumulate

from holdfast.proto.planning.plan import Plan
from holdfast.runtime.trainer.pipeline.routes import closing_routes
from holdfast.runtime.trainer.pipeline.schedule import Action, Schedule


def receives(plan: Plan, rank: int, action: Action) -> int | None:
    """The rank whose message `action` needs: activations for a forward, gradients for a backward."""
    return _peer(plan, rank, action, -1 if action.kind == "F" else 1)


def sends(plan: Plan, rank: int, action: Action) -> int | None:
    """The rank that the result of `action` is sent to; None if it stays or ends here."""
    return _peer(plan, rank, action, 1 if action.kind == "F" else -1)


def _peer(plan: Plan, rank: int, action: Action, direction: int) -> int | None:
    hops = plan.paths[action.microbatch].hops
    assert hops[action.hop].rank == rank, f"{action} is not at rank {rank}"
    if action.kind == "W":
        return None
    at = action.hop + direction
    return hops[at].rank if 0 <= at < len(hops) and hops[at].rank != rank else None


def consumer(action: Action) -> Action:
    """The action that needs what `action` sends."""
    return Action(action.kind, action.microbatch, action.hop + (1 if action.kind == "F" else -1))


def send_order(plan: Plan, schedule: Schedule, a: int, b: int) -> tuple[Action, ...]:
    """The actions whose results go from rank a to rank b, in the order in which they are sent.

    Asserts that they are received in the same order, which must hold for every plan. Otherwise a transport without tags
    could deliver an activation to a receive that expects a gradient of the same shape.
    """
    sent = tuple(action for action in schedule.ranks[a].actions if sends(plan, a, action) == b)
    received = [action for action in schedule.ranks[b].actions if receives(plan, b, action) == a]
    assert [consumer(action) for action in sent] == received, f"rank {b} expects other messages than {a} sends"
    return sent


def check(plan: Plan, schedule: Schedule, *, lookahead: int = 1) -> None:
    """Raise AssertionError unless the schedule is complete, ordered, and cannot deadlock.

    Deadlocks are detected by simulating the action lists without timing, twice. In the first run, sends never block. In
    the second, reaping a send blocks until its receiver is within `lookahead` actions of the receive.
    """
    visits = [(m, hop) for m, path in enumerate(plan.paths) for hop in range(len(path.hops))]
    every = {Action("F", *visit) for visit in visits} | {Action("B", *visit) for visit in visits}
    assert len(schedule.ranks) == plan.world_size, "each rank needs one action list"
    place = {a: (rank, i) for rank, mine in enumerate(schedule.ranks) for i, a in enumerate(mine.actions)}
    if plan.schedule == "zero_bubble":
        every |= {Action("W", *visit) for visit in visits} & place.keys()
    assert place.keys() == every, "each action must occur exactly once"
    assert sum(len(mine.actions) for mine in schedule.ranks) == len(every), "each action must occur exactly once"
    pairs: set[tuple[int, int]] = set()
    for rank, mine in enumerate(schedule.ranks):
        targets = [sends(plan, rank, action) for action in mine.actions]
        pairs |= {(rank, target) for target in targets if target is not None}
        reaped = [(i, j) for i, sent in enumerate(mine.reap) for j in sent]
        assert len(mine.reap) == len(mine.actions), f"rank {rank}: `reap` needs one tuple for each action"
        assert len({j for _, j in reaped}) == len(reaped), f"rank {rank} reaps a send twice"
        assert all(0 <= j < i and targets[j] is not None for i, j in reaped), f"rank {rank} reaps what it did not send"
        held = accumulate({"F": 1, "B": -1, "W": 0}[action.kind] for action in mine.actions)
        assert max(held, default=0) == mine.peak_in_flight, f"rank {rank}: peak_in_flight is wrong"
        postponed = [replace(action, kind="B") for action in mine.actions if action.kind == "W"]
        assert postponed == [action for action in mine.actions if action in postponed], "W must keep the order of B"
    for a, b in pairs:
        send_order(plan, schedule, a, b)
    _run_dry(plan, schedule, place, None)
    _run_dry(plan, schedule, place, lookahead)


def _run_dry(plan: Plan, schedule: Schedule, place: Mapping[Action, tuple[int, int]], lookahead: int | None) -> None:
    """Simulate the action lists until no rank can advance. With `lookahead` None, sends never block."""
    reached = [0] * plan.world_size  # per rank, the number of actions whose reaping has finished
    done = [0] * plan.world_size

    def needs(action: Action) -> Iterator[Action]:
        last = len(plan.paths[action.microbatch].hops) - 1
        if action.kind == "W":
            yield Action("B", action.microbatch, action.hop)
        elif action.kind == "B":
            yield Action("F", action.microbatch, action.hop)
            if action.hop < last:
                yield Action("B", action.microbatch, action.hop + 1)
        elif action.hop:
            yield Action("F", action.microbatch, action.hop - 1)

    def posted(receiver: Action) -> bool:
        rank, index = place[receiver]
        return lookahead is None or index < reached[rank] + lookahead

    def advance(rank: int) -> bool:
        mine, index = schedule.ranks[rank], done[rank]
        if index == len(mine.actions) or not all(posted(consumer(mine.actions[j])) for j in mine.reap[index]):
            return False
        moved, reached[rank] = reached[rank] <= index, index + 1
        if all(done[at] > i for at, i in (place[need] for need in needs(mine.actions[index]))):
            done[rank] += 1
            return True
        return moved

    while any([advance(rank) for rank in range(plan.world_size)]):
        pass
    stuck = [
        f"rank {r} at {mine.actions[done[r]]}" for r, mine in enumerate(schedule.ranks) if done[r] < len(mine.actions)
    ]
    assert not stuck, "deadlock: " + ", ".join(stuck)


def programs_of(plan, schedule, ties=()):
    """Each rank's operations in a step, in the order of their launch, as (route, what it carries).

    Asserts that each result is sent once after it is computed, and each input received once before it is needed.
    """
    zero = [plan.workers(layer) for layer in range(plan.layers) if len(plan.workers(layer)) > 1]
    closing, programs = [*enumerate([*closing_routes(plan, ties), *zero])], {}
    for rank, mine in enumerate(schedule.ranks):
        unsent = {i: peer for i, a in enumerate(mine.actions) if (peer := sends(plan, rank, a)) is not None}
        missing = {i: peer for i, a in enumerate(mine.actions) if (peer := receives(plan, rank, a)) is not None}
        program = programs[rank] = []
        for done, launches in enumerate(mine.launches):
            for launch in launches:
                carried = set()
                if launch.sends is not None:
                    assert launch.sends == done - 1
                    assert unsent.pop(launch.sends) == launch.peer
                    carried.add(consumer(mine.actions[launch.sends]))
                if launch.receives is not None:
                    assert launch.receives >= done
                    assert missing.pop(launch.receives) == launch.peer
                    carried.add(action := mine.actions[launch.receives])
                    assert action.kind == "F" or Action("F", action.microbatch, action.hop) in mine.actions[:done]
                program.append((tuple(sorted((rank, launch.peer))), carried))
        assert not unsent
        assert not missing
        program += [(route, number) for number, route in closing if rank in route]
    return programs


def check_launches(programs):
    """Raise AssertionError unless all operations end when each one blocks until all of its ranks have reached it.

    An operation that can run stays so until it does, so one order of execution decides for all. Weaker blocking only
    allows more orders.
    """
    left = {rank: program[::-1] for rank, program in programs.items()}
    ready = [*left]
    while ready:
        if (head := left[ready.pop()][-1:]) and all(left[rank][-1:] == head for rank in head[0][0]):
            for rank in head[0][0]:
                left[rank].pop()
                ready.append(rank)
    stuck = {rank: program[-1] for rank, program in left.items() if program}
    assert not stuck, f"deadlock: {stuck}"
