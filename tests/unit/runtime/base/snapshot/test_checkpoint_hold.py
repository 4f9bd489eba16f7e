"""Which snapshot ranks retain for the saver and for how long; restoring from disk; and remapping to a new layout."""

import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.scheduler_state import merge_scheduler
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join, Source
from holdfast.proto.recovery.durability import Durability, Holdings
from holdfast.proto.recovery.resume_step import Impossible, Resume, decide_resume
from holdfast.runtime.base.recovery.remap import Old, Ref, compose
from holdfast.runtime.base.snapshot.double_buffer import (
    HOLD_NS,
    SILENT_NS,
    SaverReservation,
    barrier_decision,
    free_buffer,
    patient,
    reserved,
)


def kept(sealed: int, due: int = NO_STEP, protected: int = NO_STEP, placement: int = 0) -> Durability:
    return Durability(sealed, protected, placement, due)


# ---- the due buffer-----------------------------------------------------------------------------------------


def choose(steps: list[int], step: int, durability: Durability, *, must: bool = False) -> int | None:
    return free_buffer(steps, barrier_decision(steps, step, durability, must=must))


def test_without_a_due_step_nothing_changes() -> None:
    assert choose([10, 11], 12, kept(11)) == 0
    assert choose([10, NO_STEP], 11, kept(10)) == 1


def test_the_buffer_of_a_due_step_is_retained_until_it_is_copied() -> None:
    assert choose([10, 9], 11, kept(10, due=10)) == 1
    assert choose([10, 11], 12, kept(11, due=10)) is None
    assert choose([10, 11], 12, kept(11, due=20)) == 0, "copied: the next one is due"
    assert choose([10, 11], 12, kept(11)) == 0, "copied: nothing is due while it is written"


def test_only_the_first_snapshot_since_the_due_step_is_retained_for_the_saver() -> None:
    assert reserved([12, 15], kept(15, due=10)) == 12
    assert reserved([9, 12], kept(12, due=10)) == 12
    assert choose([12, 15], 18, kept(15, due=10)) is None
    assert choose([9, 12], 15, kept(12, due=10)) == 0


def test_a_due_step_that_some_rank_lacks_causes_no_skipped_snapshot() -> None:
    assert choose([10, 9], 11, kept(9, due=10)) == 0


def test_recovery_and_the_end_of_the_job_come_before_the_saver() -> None:
    assert choose([10, 11], 12, kept(11, due=10), must=True) == 0


def test_the_due_buffer_is_also_retained_with_parity() -> None:
    assert choose([10, 11], 12, kept(11, protected=11, placement=1)) == 0
    assert choose([10, 11], 12, kept(11, due=10, protected=11, placement=1)) is None


def test_a_silent_or_stuck_saver_is_not_waited_for() -> None:
    assert patient(beat_age_ns=SILENT_NS, held_ns=HOLD_NS)
    assert not patient(beat_age_ns=SILENT_NS + 1, held_ns=0)
    assert not patient(beat_age_ns=0, held_ns=HOLD_NS + 1)


def test_the_due_step_is_the_one_that_rank_0_read_regardless_of_other_hosts_pages() -> None:
    rows = [Holdings(10, 11, due=due) for due in (10, 20, -1)]
    assert Durability.of(rows, 0).due == 10
    assert Durability.of([rows[2], *rows[:2]], 0).due == NO_STEP


def test_a_rank_reports_the_due_step_while_the_saver_is_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [time.monotonic_ns()]
    monkeypatch.setattr(time, "monotonic_ns", lambda: now[0])
    SaverPage.create(tmp_path / "page")
    page, hold = SaverPage(tmp_path / "page"), SaverReservation(str(tmp_path / "page"))
    assert hold.due([9, 10]) == NO_STEP
    page.due, page.beat_ns = 10, now[0]
    assert hold.due([9, 10]) == 10
    now[0] += SILENT_NS + 1
    assert hold.due([10, 11]) == NO_STEP, "the saver sends no heartbeats"
    page.beat_ns = now[0]
    assert hold.due([10, 11]) == 10
    now[0] += HOLD_NS
    page.beat_ns = now[0]
    assert hold.due([10, 11]) == NO_STEP, "the saver is alive, but the buffer was held for too long"
    page.due = 20
    assert hold.due([11, 12]) == 20, "the next one gets its time"
    for _ in range(100):
        now[0] += HOLD_NS
        page.beat_ns = now[0]
        assert hold.due([20, 21]) == 20, "a write of any length keeps its buffer while it makes progress"
        page.busy_ns = now[0]
    hold.is_waived = True
    assert hold.due([20, 21]) == NO_STEP


def test_a_stop_does_not_overwrite_the_checkpoint_in_progress(tmp_path: Path) -> None:
    SaverPage.create(tmp_path / "page")
    page = SaverPage(tmp_path / "page")
    hold = SaverReservation(str(tmp_path / "page"))
    assert hold.fallback([10, 11], kept(11, due=10)) == 11
    page.reading = 10
    assert hold.fallback([10, 11], kept(11, due=10)) == 10
    assert hold.fallback([10, 11], kept(11)) == 11, "other ranks may have given it up"


def test_only_rank_0_publishes_the_retained_step(tmp_path: Path) -> None:
    SaverPage.create(tmp_path / "page")
    hold, page = SaverReservation(str(tmp_path / "page")), SaverPage(tmp_path / "page")
    assert page.reserved == NO_STEP
    hold.publish(1, [10, 11], kept(11, due=10))
    assert page.reserved == NO_STEP
    hold.publish(0, [10, 11], kept(11, due=10))
    assert page.reserved == 10
    hold.publish(0, [11, 12], kept(12))
    assert page.reserved == NO_STEP
    SaverReservation("").publish(0, [10, 11], kept(11, due=10))


def test_without_a_saver_nothing_is_due(tmp_path: Path) -> None:
    assert SaverReservation("").due([1, 2]) == NO_STEP
    assert SaverReservation(str(tmp_path / "none")).due([1, 2]) == NO_STEP


@pytest.mark.parametrize("copy_steps", [0, 1, 3, 7])
def test_every_due_step_outlives_a_copy_of_any_length_and_snapshots_continue_afterwards(copy_steps: int) -> None:
    """A model of one rank and a saver whose copy takes the given number of steps."""
    buffers, due, copying, saved, left_out = [NO_STEP, NO_STEP], 10, -1, [], 0
    for step in range(1, 60):
        sealed = max(buffers)
        buffer = choose(buffers, step, kept(sealed, due=due))
        if buffer is None:
            left_out += 1
        else:
            buffers[buffer] = step
        target = next((held for held in sorted(buffers) if held >= due), None)
        if target is not None and copying < 0:
            copying = step
        if copying >= 0 and step - copying >= copy_steps:
            assert target in buffers
            saved.append(target)
            due, copying = due + 10, -1
    assert saved == [10, 20, 30, 40, 50]
    assert left_out == len(saved) * max(0, copy_steps - 1)


# ---- restoring from disk------------------------------------------------------------------------------------


def report(rank: int, live: int, disk: set[int], held: dict[int, set[int]] | None = None) -> Join:
    return Join(rank, live, (rank,), {s: frozenset(steps) for s, steps in (held or {}).items()}, frozenset(disk))


def test_a_job_whose_ranks_have_nothing_starts_from_the_newest_checkpoint_that_all_can_read() -> None:
    decision = decide_resume([report(0, -1, {10, 20, 30}), report(1, -1, {10, 20})])
    assert decision == Resume(20, sources={0: Source("disk"), 1: Source("disk")})


def test_memory_that_is_newer_comes_before_a_checkpoint_and_a_checkpoint_before_older_memory() -> None:
    held = {0: {24, 25}, 1: {24, 25}}
    newer = decide_resume([report(0, 26, {20}, held), report(1, -1, {20}, held)])
    assert isinstance(newer, Resume)
    assert newer.step == 25
    older = decide_resume([report(0, 0, {20}), report(1, 0, {20})])
    assert isinstance(older, Resume)
    assert older.step == 20


def test_only_the_rank_without_another_source_reads_the_disk() -> None:
    decision = decide_resume([report(0, 20, {20}), report(1, -1, {20})])
    assert decision == Resume(20, sources={0: Source("live"), 1: Source("disk")})


def test_a_lost_state_goes_back_to_disk_and_without_a_checkpoint_it_is_lost() -> None:
    lost = [report(0, 26, {20}, {0: {25, 26}}), report(1, -1, {20})]
    decision = decide_resume(lost)
    assert isinstance(decision, Resume)
    assert (decision.step, decision.sources) == (20, {0: Source("disk"), 1: Source("disk")})
    without = [Join(one.rank, one.live_step, one.peers, one.held) for one in lost]
    assert decide_resume(without) == Impossible(26, (1,))


# ---- another layout -----------------------------------------------------------------------------------------


def test_a_schedulers_lists_follow_the_groups_and_the_rest_is_the_first_ones() -> None:
    def state(*lrs: float) -> dict[str, object]:
        inner = {"base_lrs": list(lrs), "_last_lr": [lr / 2 for lr in lrs], "milestones": Counter({3: 1}), "at": 7}
        return {"_schedulers": [dict(inner), dict(inner)], "last_epoch": 7, "other": [1, 2]}

    merged = merge_scheduler({0: state(0.1, 0.2), 3: state(0.3)}, [(0, 1), (3, 0), (0, 0)])
    assert merged["_schedulers"][1]["base_lrs"] == [0.2, 0.3, 0.1]
    assert merged["_schedulers"][0]["_last_lr"] == [0.1, 0.15, 0.05]
    assert type(merged["_schedulers"][0]["milestones"]) is Counter
    assert (merged["last_epoch"], merged["other"]) == (7, [1, 2])


def test_groups_with_equal_settings_merge_in_another_layout_whichever_rank_held_them() -> None:
    """Each rank snapshotted its own copy of a tensor learning rate."""
    rates = {"slot0.lr": torch.tensor(0.01), "slot1.lr": torch.tensor(0.01), "slot2.lr": torch.tensor(0.02)}
    slots = {
        slot: {
            "groups": [{"lr": Ref(f"slot{slot}.lr", "extra"), "betas": (0.9, 0.95), "names": [f"{slot}.w"]}],
            "origin": {"hosted": [slot], "replica": 0, "microbatches": 1},
        }
        for slot in range(3)
    }

    def groups(*layers: int) -> list[dict[str, Any]]:
        names = [f"{layer}.w" for layer in layers]
        own = {"groups": [{"names": names}], "origin": {"hosted": layers, "replica": 0}}
        owner: Any = SimpleNamespace(metadata=lambda: own, entries=list)
        found: list[dict[str, Any]] = compose(owner, old, lambda name, state: rates[name])["groups"]
        return found

    old = Old("there", slots, {}, {})
    assert [group["lr"] for group in groups(0, 1)] == [torch.tensor(0.01)]
    with pytest.raises(ConfigError, match="in groups with different settings"):
        groups(1, 2)
