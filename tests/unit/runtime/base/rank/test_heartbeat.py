"""What a rank records in its lease page: its longest phase (under a fake clock) and hang findings."""

import pytest

from holdfast.launcher.agent.ranks.failure_detector import Standing
from holdfast.proto.lease import PAGE_BYTES, Finding, LeasePage, Phase, Word
from holdfast.proto.recovery.slow_phases import SlowPhases
from holdfast.runtime.base.rank import heartbeat as lease_module
from holdfast.runtime.base.rank.heartbeat import Lease


class Clock:
    now_ns = 0

    def monotonic_ns(self) -> int:
        return self.now_ns

    def time(self) -> float:
        return self.now_ns / 1e9


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(lease_module, "time", made)
    return made


def make() -> Lease:
    return Lease(LeasePage(memoryview(bytearray(PAGE_BYTES))))


def test_the_longest_phase_is_remembered_but_not_a_wait_for_peers(clock: Clock) -> None:
    lease = make()
    for phase, seconds in [(Phase.FORWARD, 5), (Phase.WAITING, 900), (Phase.OPTIMIZER, 7), (Phase.USER, 2)]:
        lease.renew(phase)
        clock.now_ns += seconds * 10**9
    lease.renew(Phase.FORWARD)
    assert lease.page.get(Word.LONGEST_NS) == 7 * 10**9


@pytest.mark.parametrize(
    ("steps_s", "phases", "silence_s"),
    [
        ([0.1] * 3, 1, 1),
        ([2] * 3, 1, 3),
        ([12] * 3, 1, 18),
        ([100] * 3, 1, 30),
        ([12] * 2, 1, 5),  # compilation
        ([2, 2, 100], 1, 5),  # an evaluation
        ([12] * 3, 24, 5),  # A Trainer reports progress within its steps.
    ],
)
def test_the_diagnosis_of_a_stall_waits_for_a_step_of_the_usual_length(clock, steps_s, phases, silence_s):
    lease = make()
    for step, step_s in enumerate(steps_s, 1):
        for _ in range(phases):
            clock.now_ns += int(step_s / phases * 1e9)
            lease.renew(Phase.SCRIPT)
        lease.committed(step, 0.0, step_s, 0)
    assert lease.page.usual_silence_ns == silence_s * 10**9


def test_a_finding_counts_for_the_action_in_which_it_was_made() -> None:
    """A monitor thread that is starved of CPU cannot retract a finding in time."""
    page = make().page
    page.renew(1, Phase.FORWARD)
    page.find(Finding.ENDLESS, page.get(Word.ACTION))
    assert page.finding is Finding.ENDLESS
    page.renew(2, Phase.FORWARD)
    assert page.finding is Finding.NOTHING


def test_a_stop_does_not_wait_for_a_rank_that_waits_for_its_next_generation() -> None:
    lease, recovers = make(), []
    for phase in (Phase.RECOVERING, Phase.WAITING, Phase.WAITING, Phase.USER, Phase.WAITING):
        lease.renew(phase)
        recovers.append(Standing.of(lease.page).recovers)
    assert recovers == [True, True, True, False, False]


def test_a_slow_phase_is_forgotten_unless_it_recurs() -> None:
    second = 10**9
    phases = SlowPhases()
    phases.record(100 * second, 0)
    assert [phases.longest_ns(at_s * second) for at_s in (999, 1001)] == [100 * second, 0]
    phases.record(90 * second, 5000 * second)
    assert [phases.longest_ns(at_s * second) for at_s in (14_999, 15_001)] == [90 * second, 0]
