"""When the coordinator warns that protection is missing, and when it must not."""

import pytest

from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo
from holdfast.launcher.coordinator.placement.protection_monitor import ProtectionMonitor
from holdfast.launcher.coordinator.state.actions import Record
from holdfast.proto.messages.rank import Committed
from holdfast.proto.recovery.durability import HELD_FOR_SAVER


def mirror(nbytes=4096):
    slots = tuple(SlotInfo(host, host, nbytes, -1) for host in range(2))
    return place(slots, (HostInfo(0, "a"), HostInfo(1, "b")), Redundancy(1, 1), 1)


def events(
    steps, *, sealed, protected=lambda step: -1, due=lambda step: step - 1, step_s=1.0, placement=None, alone=False
):
    """The events that are logged when rank 0 reports these steps."""
    monitor, found = ProtectionMonitor(), []
    for step in steps:
        report = Committed(1, step, 0.0, False, 1, protected(step), sealed_step=sealed(step), due_step=due(step))
        actions = monitor.observe(int(step * step_s * 1e9), report, placement, alone=alone)
        found += [action.event for action in actions if isinstance(action, Record)]
    return [(event["event"], event.get("cause"), event["step"], event["protected_step"]) for event in found]


def test_a_lapse_names_the_obstacles_that_ranks_still_report():
    monitor = ProtectionMonitor()
    for rank, generation, obstacle in [(1, 2, "late"), (1, 2, ""), (2, 1, "old"), (3, 2, "full"), (4, 2, "full")]:
        monitor.note_obstacle(rank, Committed(generation, 1, 0.0, False, obstacle=obstacle))
    for step in range(1, 41):
        monitor.observe(step * 10**9, Committed(2, step, 0.0, False, sealed_step=step, due_step=step), mirror())
    assert monitor.lapse == {"cause": "parity", "reason": "rank 3: full", "seconds": 39, "protected_step": -1}
    assert monitor.warning.endswith("Reported by rank 3: full")
    monitor.observe(41 * 10**9, Committed(2, 41, 0.0, False, 1, 41, sealed_step=41, due_step=41), mirror())
    assert monitor.lapse is None


def previous(step):
    return step - 1


@pytest.mark.parametrize("left", [-1, 8], ids=["none counts", "an old one counts"])
def test_each_lapse_of_parity_is_reported_once_and_so_is_its_end(left):
    def protected(step):
        return left if 11 <= step < 50 or 60 <= step < 100 else step - 2

    found = events(range(3, 120), sealed=previous, protected=protected, placement=mirror())
    assert [event[:2] for event in found] == [("protection_missing", "parity"), ("protection_restored", None)] * 2
    assert found[:2] == [("protection_missing", "parity", 31, left), ("protection_restored", None, 50, 48)]


def test_an_old_step_that_is_protected_again_and_again_is_no_progress():
    found = events(range(9, 99), sealed=previous, protected=lambda step: 7 if step % 2 else -1, placement=mirror())
    assert [event[0] for event in found] == ["protection_missing"]


def test_snapshots_that_never_complete_on_one_host_are_reported():
    assert events(range(8, 200, 8), sealed=lambda step: -1) == [("protection_missing", "snapshots", 32, -1)]


def test_a_job_with_only_one_host_left_gets_a_warning():
    found = events(range(1, 40), sealed=previous, placement=mirror(), alone=True)
    assert found == [("protection_missing", "hosts", 22, -1)]


def test_a_large_state_gets_more_time():
    (found,) = events(range(1, 200), sealed=previous, placement=mirror(3_000_000_000))
    assert found[2] == 51


def test_healthy_jobs_get_no_warning():
    def hundredth(step):
        return (step - 1) // 100 * 100

    steps, placement = range(4, 500), mirror()
    assert not events(steps, sealed=lambda step: -1, due=lambda step: -1), "snapshots are off"
    assert not events(steps, sealed=lambda step: hundredth(step - 1), due=hundredth), "snapshots are rare"
    lagging = {"sealed": previous, "protected": lambda step: step - step % 3 - 2, "placement": placement}
    assert not events(steps, step_s=600.0, **lagging), "steps are long, and not each gets parity"


@pytest.mark.parametrize("placement", [None, mirror()], ids=["snapshots", "parity"])
def test_a_script_that_learns_of_a_rare_snapshot_at_the_next_one_is_warned_only_of_a_failed_one(placement):
    def due(step, back=0):
        return ([-1, -1] + [one for one in (10, 50, 1000, 1100, 3000) if one <= step])[-1 - back]

    def known(step):
        return due(step - 2, back=1)

    def failing(step):
        return min(known(step), 50)

    assert not events(range(1, 4000), sealed=known, protected=known, due=due, placement=placement)
    (found,) = events(range(1, 4000), sealed=failing, protected=failing, due=due, placement=placement)
    assert 1100 < found[2] < 1130


def test_long_checkpoint_writes_are_named_once():
    monitor = ProtectionMonitor()
    warnings = set()
    for step in range(1, 200):
        report = Committed(1, step, 0.0, False, sealed_step=step // 50 * 50, due_step=step, obstacle=HELD_FOR_SAVER)
        monitor.note_obstacle(0, report)
        monitor.observe(step * 10**9, report, None)
        warnings.add(monitor.warning)
    (warning,) = warnings - {""}
    assert warning.endswith(HELD_FOR_SAVER)
