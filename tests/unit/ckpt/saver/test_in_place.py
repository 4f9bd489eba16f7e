"""A large state is written straight from its snapshots, which the ranks retain while the write makes progress."""

import threading
import time
import tracemalloc

import numpy as np
import pytest

from holdfast.ckpt.saver import attempt, local_share
from holdfast.ckpt.saver.service import PATIENCE_NS, metric_of
from holdfast.ckpt.saver.shared_page import VALIDATIONS
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.proto.errors import PeerLost

from support.saver import A, Run, fill, group
from support.saver_hosts import RUN, await_, check, keep


@pytest.fixture
def in_place(monkeypatch):
    monkeypatch.setattr(local_share, "COPY_BYTES_MAX", 0)


class Paused(Disk):
    """Blocks the writes of tensors, which follow a header."""

    def __init__(self, on_header=lambda: None):
        self.on_header = on_header
        self.reached = threading.Event()
        self.resumed = threading.Event()

    def pwrite(self, fd, data, offset):
        if offset:
            self.reached.set()
            assert self.resumed.wait(120)
        else:
            self.on_header()
        super().pwrite(fd, data, offset)


def weight_of(path):
    with Reader(open_checkpoint(path)) as reader:
        return bytes(reader.read("0.w", "weight"))


def test_a_large_state_is_saved_without_a_copy(fake_manager, page, runs):
    values = np.arange(10_000_001, dtype=np.float32)
    fake_manager.fill(0, 0, 7, {("0.w", "weight"): values}, groups=[group("0.w")], scalars={})
    tracemalloc.start()
    try:
        assert Run(fake_manager, page, runs, world_size=1).end() == ["checkpoint_written 7"]
        assert tracemalloc.get_traced_memory()[1] < values.nbytes / 10
    finally:
        tracemalloc.stop()
    assert weight_of(runs / "step-00000007") == values.tobytes()


def test_the_step_is_retained_during_the_write_and_keeps_its_validation_loss(in_place, fake_manager, page, runs):
    at_headers = []  # Later, the writing threads may already have requested all blocks.
    disk = Paused(on_header=lambda: at_headers.append(page.busy_ns))
    fill(fake_manager, 0, 10, validates=True, validation_due=True)
    page.validated(10, 0.25)
    run = Run(fake_manager, page, runs, disk)
    assert disk.reached.wait(120)
    assert (page.due, page.reading) == (10, 10)
    for later in range(VALIDATIONS):
        page.validated(11 + later, 0.5)
    disk.resumed.set()
    run.await_(lambda: page.due == 20)
    assert page.busy_ns > at_headers[0]
    assert page.reading == -1
    assert metric_of(runs / "step-00000010") == 0.25


def test_an_overwritten_step_is_not_committed_and_the_next_one_gets_more_time(in_place, fake_manager, page, runs):
    disk = Paused()
    fill(fake_manager, 0, 10)
    run = Run(fake_manager, page, runs, disk)
    assert disk.reached.wait(120)
    fill(fake_manager, 0, 12)
    resumed_ns = time.monotonic_ns()
    disk.resumed.set()
    run.await_(lambda: page.due == 20)
    assert run.end() == ["checkpoint_written 12"]
    assert page.busy_ns > resumed_ns + PATIENCE_NS
    assert sorted(path.name for path in runs.iterdir()) == [".holdfast-experiment.json", "latest", "step-00000012"]
    assert weight_of(runs / "step-00000012") == (A + 12).tobytes()


def test_an_overwrite_after_the_last_block_was_requested_is_noticed(in_place, fake_manager):
    fill(fake_manager, 0, 10)
    taken = local_share.take(fake_manager, 10, fake_manager.list(), range(2))
    with local_share.Reading(fake_manager, taken, lambda: None) as reading:
        reading.finish()
        fill(fake_manager, 0, 12)
        with pytest.raises(local_share.Overwritten):
            reading.finish()


def test_a_damaged_step_is_not_committed_and_the_one_before_it_is(in_place, fake_manager, page, runs):
    fill(fake_manager, 0, 6)
    fill(fake_manager, 1, 7)
    fake_manager.buffer(1, 1).buffer.memory[4096 + 3] ^= 1
    run = Run(fake_manager, page, runs)
    assert run.end() == ["checkpoint_failed 7", "checkpoint_written 6"]
    assert (run.saved, fake_manager.accused) == ([False], [(1, 1, 7)])
    assert list(committed_steps(runs)) == [6]


@pytest.mark.parametrize("saved", [10, 12])
def test_all_hosts_retain_the_step_for_the_slowest_or_save_a_later_one(in_place, team, runs, saved):
    disk = Paused()
    hosts = team(None, disk)
    keep(hosts, 0, 10)
    assert disk.reached.wait(120)
    await_(lambda: list(runs.glob(".step-*/host0.*.part")))
    assert [hosts[0].page.due, *(host.page.reading for host in hosts)] == [10, 10, 10]
    if saved != 10:
        keep(hosts, 0, saved)
    disk.resumed.set()
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    assert [(event["event"], event["step"]) for event in hosts[0].news] == [("checkpoint_written", saved)]
    check(committed_steps(runs)[saved], saved, ["0.w", "1.w"])


def test_the_leader_follows_the_others_progress_and_takes_no_pause_of_the_storage_for_their_loss(runs, monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    progress = []
    leader = attempt.Attempt(runs / attempt.attempt_name(10, RUN, "a.1"), "a.1", Disk(), lambda: progress.append(now_s))
    for seconds, beat in [(1, "1-5"), (1, "2-5"), (300, "2-5"), (1, "3-6"), *[(1, "3-6")] * int(attempt.SILENT_S)]:
        now_s += seconds
        leader.check([f"b.1.beat-{beat}"], ["b.1"])
    assert progress == [1, 303]
    now_s += 1
    with pytest.raises(PeerLost):
        leader.check(["b.1.beat-3-6"], ["b.1"])
