"""Ranks without a barrier never lose the step that all of them hold, whatever their pace and message delays."""

import random
from collections import deque
from dataclasses import replace

import pytest

from holdfast.launcher.coordinator.script.retention import Retention
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport
from holdfast.runtime.base.snapshot.double_buffer import free_buffer


def held(step: int, *steps: int) -> SnapshotReport:
    return SnapshotReport(1, step, frozenset(steps))


def test_a_step_is_free_once_all_are_past_a_newer_one_that_all_hold() -> None:
    retention = Retention(1, 2, 0)
    assert retention.record(0, held(5, 4, 5)) is None
    keep = retention.record(1, held(5, 4, 5))
    assert keep is not None
    assert (keep.decided, keep.steps, keep.sealed) == (5, {5}, 5)
    assert free_buffer([4, 5], keep) == 0


def test_a_step_that_one_rank_skipped_is_not_retained_and_the_previous_one_is() -> None:
    retention = Retention(1, 2, 0)
    retention.record(0, held(6, 5, 6))
    keep = retention.record(1, held(6, 4, 5))
    assert keep is not None
    assert keep.steps == {5}
    assert free_buffer([5, 6], keep) == 1
    assert free_buffer([4, 5], keep) == 0


def test_a_rank_that_is_ahead_drops_nothing_that_was_not_decided_on() -> None:
    assert free_buffer([7, 8], RetentionDecision(1, 6, frozenset({6}))) is None
    assert free_buffer([NO_STEP, 8], RetentionDecision(1, 6, frozenset({6}))) == 0


def test_the_step_that_the_saver_copies_stays() -> None:
    retention = Retention(1, 1, 0)
    keep = retention.record(0, SnapshotReport(1, 9, frozenset({8, 9}), due=7))
    assert keep is not None
    assert keep.steps == {8, 9}


def test_the_last_step_is_decided_again_once_all_ranks_have_repeated_their_report() -> None:
    """Here the ranks wait for the parity of step 8 while the saver copies step 9."""
    retention = Retention(1, 2, 1)
    waiting = SnapshotReport(1, 9, frozenset({8, 9}), 1, 8, NO_STEP, 8)
    assert retention.record(0, waiting) is None
    keep = retention.record(1, waiting)
    assert keep is not None
    assert free_buffer([8, 9], keep) is None
    assert retention.record(0, replace(waiting, last=True)) is None
    assert retention.record(0, replace(waiting, last=True)) is None, "one rank reports twice"
    keep = retention.record(1, replace(waiting, last=True))
    assert keep is not None
    assert free_buffer([8, 9], keep) == 1, "there is no further step that parity could come to"


class Rank:
    """A model of ScriptRetention: two buffers, and a copy that may start too late."""

    def __init__(self) -> None:
        self.step, self.steps = 0, {0: 0, 1: NO_STEP}
        self.keep = RetentionDecision(1, 0, frozenset({0}))
        self.copying: int | None = None

    def commit(self) -> SnapshotReport:
        self.step += 1
        self.copying = None  # past the fence, a copy that has not started is skipped
        return SnapshotReport(1, self.step - 1, frozenset(self.steps.values()) - {NO_STEP})

    def copy(self) -> None:
        buffer = free_buffer([*self.steps.values()], self.keep)
        if buffer is not None and self.step not in self.steps.values():
            self.steps[buffer] = self.step


@pytest.mark.parametrize("lockstep", [True, False])
def test_at_every_moment_some_step_is_held_by_all(lockstep: bool) -> None:
    kept = 0
    for seed in range(60):
        chance = random.Random(seed)
        ranks = [Rank() for _ in range(chance.randint(2, 5))]
        retention = Retention(1, len(ranks), 0)
        sent: list[deque[SnapshotReport]] = [deque() for _ in ranks]
        heard: list[deque[RetentionDecision]] = [deque() for _ in ranks]
        for _ in range(600):
            index = chance.randrange(len(ranks))
            rank, slowest = ranks[index], min(rank.step for rank in ranks)
            match chance.choice(["commit", "copy", "copy", "send", "send", "receive", "receive"]):
                case "commit" if not lockstep or rank.step == slowest:
                    sent[index].append(rank.commit())
                case "copy":
                    rank.copy()
                case "send" if sent[index]:
                    keep = retention.record(index, sent[index].popleft())
                    for queue in heard if keep is not None else ():
                        queue.append(keep)
                case "receive" if heard[index]:
                    rank.keep = heard[index].popleft()
            common = set.intersection(*(set(rank.steps.values()) for rank in ranks)) - {NO_STEP}
            assert common, (seed, [rank.steps for rank in ranks])
        kept += max(common) > 0
    assert kept > 30, "snapshots keep being taken"
