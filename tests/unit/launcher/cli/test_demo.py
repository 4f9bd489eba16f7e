"""The demo's verdict follows from the event log, and its faults do not depend on the partition."""

import pytest

from holdfast.launcher.cli import demo
from holdfast.launcher.records.model import SPANS, RunModel
from holdfast.proto.faults import parse_faults

ALL, WITHOUT = (0, 1, 2, 3), (0, 1, 2)
KILL, GONE, BACK = (2, "SIGKILL", ALL), (3, "exit 69", WITHOUT), (None, "rank 3 is back", ALL)
CRASH, HANG = (0, "SIGSEGV", ALL), (1, "hung", ALL)


def run_with(*changes) -> RunModel:
    """Each change is a lost rank, the reason, and the members of the next generation, if that committed a step."""
    events = [{"event": "formed", "generation": 1, "resume_step": 0, "members": dict.fromkeys(ALL, 0)}]
    for generation, (rank, reason, members) in enumerate(changes, start=2):
        cause = {"rank": rank, "reason": reason, "planned": rank is None}
        if rank is not None:
            events.append({"event": "rank_lost", **cause})
        if members:
            both = {"generation": generation, "resume_step": generation}
            events.append({"event": "formed", "members": dict.fromkeys(members, 0), **both})
            ended = {"causes": [cause], "sources": {}, "exact": True, **{f"{span}_ms": 1 for span in SPANS}}
            events.append({"event": "repartition" if rank is None else "recovery", **both, **ended})
    events += [{"event": "rank_finished", "rank": rank} for rank in ALL]
    model = RunModel()
    for time, event in enumerate(events):
        model.add_event({"time": time, **event})
    assert not model.damaged
    return model


def test_a_log_with_every_fault_and_the_return_passes() -> None:
    model = run_with(KILL, GONE, BACK, CRASH, HANG)
    assert demo.survived(model) == (True, "4 of 4 survived: killed, device gone, crashed, hung")
    assert demo.resized(model) == (True, "continued on 3 ranks; rank 3 came back")


def test_faults_that_did_not_fire_are_named_and_no_smaller_job_is_claimed() -> None:
    model = run_with(KILL, CRASH)
    assert demo.survived(model) == (False, "2 of 4 survived: killed, crashed; DID NOT fire: device gone, hung")
    assert demo.resized(model) == (False, "DID NOT continue without rank 3")


def test_a_fault_without_a_later_step_is_not_survived() -> None:
    model = run_with(KILL, GONE, BACK, CRASH, (1, "hung", ()))
    assert demo.survived(model) == (False, "3 of 4 survived: killed, device gone, crashed")


def test_a_rank_that_trained_no_more_did_not_come_back() -> None:
    assert demo.resized(run_with(KILL, GONE)) == (False, "continued on 3 ranks; rank 3 DID NOT come back")


def test_a_run_without_recoveries_or_losses_gets_no_tick_for_them() -> None:
    lines = demo.verdict(run_with(), run_with(), (True, ""))
    assert [name for name, (good, _) in lines.items() if good] == ["state"]


@pytest.mark.parametrize("steps", [100, 1000])
def test_every_fault_fires_at_whichever_microbatch_its_rank_has(steps: int) -> None:
    faults = parse_faults(demo.scripted_faults(steps))
    assert [fault.microbatch for fault in faults] == [-1] * len(demo.FAULTS)
    assert all(0 < fault.step < steps for fault in faults)
