"""How an agent counts lost ranks, and carries out the orders to restart the ranks of a `protect()` script."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from holdfast.launcher.agent.ranks.failure_detector import Health, Verdict
from holdfast.launcher.agent.ranks.job_status import JobStatus
from holdfast.launcher.agent.ranks.replacer import Replacer
from holdfast.launcher.agent.ranks.spawner import Spawner
from holdfast.launcher.agent.ranks.watcher import Marks, Slot, SlotState
from holdfast.launcher.messages import Host
from holdfast.launcher.options import JobOptions
from holdfast.proto.lease import ON_GPU, Word
from holdfast.proto.messages.agent import Adopt, AgentFailed
from holdfast.proto.messages.bad_device import BadDevice
from holdfast.proto.messages.bad_steps import BatchFailed
from holdfast.proto.messages.rank import RestartPolicy
from holdfast.proto.messages.skips import Skip, StepFailed
from holdfast.proto.net.codec import to_proto


class Agent:
    """Two slots that have lost their processes. A start is only recorded."""

    def __init__(self):
        self.slots, self.started = {rank: Slot.vacant(rank, rank, 0, 0) for rank in (0, 1)}, []
        self.slots[0].state = self.slots[1].state = SlotState.LOST
        watcher = SimpleNamespace(slots=self.slots)
        self.spawner, self.status = Spawner(), JobStatus(watcher)
        self.replacer = Replacer(
            JobOptions(budget=3),
            None,
            watcher=watcher,
            spawner=self.spawner,
            processes=SimpleNamespace(
                launch=self.launch, terminate=lambda slot: None, gpus=None, reclaim=SimpleNamespace(is_over=None)
            ),
            status=self.status,
            held=tuple,
            devices=None,
        )
        self.replacer.template = object()

    def launch(self, slot):
        slot.state, slot.incarnation = SlotState.RUNNING, slot.incarnation + 1
        self.started.append((slot.rank, slot.incarnation, self.spawner.store))

    def order(self, rank, incarnation, store):
        self.replacer.adopt(Adopt(0, rank, incarnation, RestartPolicy.RESTART_ALL, store, (2, 0, 1), 2, 0))


def test_a_start_that_is_still_pending_does_not_use_the_store_of_the_next_restart():
    """The process would publish its address there and be killed, and the other ranks would connect to that address."""
    agent = Agent()
    exited, agent.slots[1].proc = agent.slots[1].proc, SimpleNamespace(poll=lambda: None)
    agent.order(1, 1, "here:1")
    agent.order(0, 2, "here:2")
    agent.slots[1].proc = exited
    agent.replacer.retry_pending()
    agent.order(1, 2, "here:2")
    assert agent.started == [(0, 2, "here:2"), (1, 2, "here:2")]


@pytest.mark.parametrize("refused", [0, 1])
def test_a_restart_order_does_not_revive_a_job_that_has_given_up(refused):
    """The coordinator orders the restart as soon as it hears of the loss, before it hears of the refusal."""
    agent = Agent()
    agent.status.give_up(agent.slots[refused])
    agent.order(0, 1, "here:1")
    agent.order(1, 1, "here:1")
    assert agent.started == []
    assert agent.status.view(managed=True).ended


def lose(reason, *, policy=RestartPolicy.REPLACE_ONE, rejoining=False, raised=False, commits=5, device=ON_GPU):
    """Lose a host's only rank. Returns the number of failures that are counted, and whether its device is checked."""
    slot = Slot.vacant(0, 0, 0, 0)
    slot.page.lease.set(Word.DEVICE, device)
    slot.page.lease.set(Word.COMMITS, commits)
    parts = {name: MagicMock() for name in ("session", "processes", "status", "held", "devices")}
    spawner = MagicMock(setup_failure=lambda slot: "", programs={0: MagicMock(stderr="")})
    replacer = Replacer(JobOptions(budget=3), watcher=SimpleNamespace(slots={0: slot}), spawner=spawner, **parts)
    replacer.policy = policy
    replacer.on_rejoining(slot, rejoining)
    if raised:
        replacer.on_exception(slot, dict.fromkeys(("what", "where", "trace"), "ValueError"))
    replacer.on_lost(slot, Verdict(Health.EXITED, reason), 0)
    assert slot.state is (SlotState.LOST if policy.coordinated else SlotState.REPLACING)
    return len(slot.deaths), 0 in replacer._checks


@pytest.mark.parametrize("policy", [RestartPolicy.REPLACE_ONE, RestartPolicy.RESTART_ALL])
def test_an_exit_after_a_stuck_abort_is_charged_to_the_original_failure(policy):
    assert lose("exit 1", policy=policy, rejoining=True) == (0, False)
    assert lose("exit 1", policy=policy) == (1, False)


def test_a_trainers_other_deaths_during_a_recovery_count():
    assert lose("SIGKILL", rejoining=True) == (1, False)
    assert lose("exit 1", rejoining=True, raised=True) == (1, False)
    assert lose("exit 1", rejoining=True, commits=0) == (1, False), "replacements could end each other for ever"


def test_a_gpu_is_checked_after_its_process_has_aborted():
    assert lose("SIGABRT") == (1, True)
    assert lose("SIGABRT", device=ON_GPU - 1) == (1, False)
    assert lose("SIGABRT", policy=RestartPolicy.RESTART_ALL, rejoining=True) == (0, False)


ASSERTED = "AcceleratorError at train.py:9 (CUDA error: device-side assert triggered)"
BATCH = StepFailed(1, Skip(7, 7, 0, 6), "error", "CUDA error: device-side assert triggered", "", (12, 13), limit=1)


class FailingRank:
    """A host's only rank, whose GPU has finished step 5 while the host has queued step 8. No other place is free."""

    def __init__(self):
        self.slot = Slot.vacant(0, 0, 0, 0)
        self.session = MagicMock(me=Host(0), cluster=SimpleNamespace(hosts=(), holders={}))
        self.session.me.is_new = False
        parts = {name: MagicMock() for name in ("processes", "status", "held", "devices")}
        spawner = MagicMock(setup_failure=lambda slot: "", programs={0: MagicMock(stderr="")}, times_collectives=False)
        watcher = SimpleNamespace(slots={0: self.slot})
        self.replacer = Replacer(JobOptions(budget=9), self.session, watcher=watcher, spawner=spawner, **parts)
        self.replacer._checks = MagicMock(injected=set())

    def fail(self, raised="", batch=None, *, found="", after_loss=False):
        """End a process, with SIGABRT unless it has `raised`. The check of its device has `found` this wrong."""
        slot = self.slot
        slot.marks = Marks()
        for word, value in {Word.DEVICE: ON_GPU, Word.DEVICE_STEP: 6, Word.STEP: 8}.items():
            slot.page.lease.set(word, value)
        if raised:
            self.replacer.on_exception(slot, {"what": raised, "where": raised, "trace": "", "device": "yes"})
        if batch is not None:
            slot.on_failed_batch(to_proto(batch).SerializeToString().hex(), after_loss=after_loss)
        self.replacer.on_lost(slot, Verdict(Health.EXITED, "exit 1" if raised else "SIGABRT"), 0)
        checks = self.replacer._checks
        checks.results.return_value = [(slot, checks.begin.call_args.args[2], "GPU-a", found)]
        self.replacer.follow_checks()

    def watched_step(self):
        self.replacer.on_hello(self.slot)
        return self.slot.page.lease.get(Word.WATCHED_STEP)

    def sent(self, kind):
        return [call.args[0] for call in self.session.send.call_args_list if isinstance(call.args[0], kind)]


@pytest.mark.parametrize("raised", [ASSERTED, ""])
@pytest.mark.parametrize("batch", [BATCH, replace(BATCH, remedy=Skip(7, 7, 0, 6, is_requested=True), limit=0)])
def test_a_batch_is_blamed_for_a_device_error_that_repeats_in_it(raised, batch):
    rank = FailingRank()
    assert rank.watched_step() == 0
    rank.fail(raised)
    assert (rank.watched_step(), rank.sent(BatchFailed)) == (8, [])
    rank.fail(raised, batch)
    assert (rank.sent(BatchFailed), rank.sent(AgentFailed)) == ([BatchFailed(0, batch)], [])
    assert (rank.watched_step(), rank.slot.deaths) == (0, [])


@pytest.mark.parametrize(
    ("first", "batch"),
    [
        (ASSERTED, replace(BATCH, remedy=Skip(5, 5, 0, 4))),  # The GPU had finished that step.
        ("AcceleratorError at train.py:9 (uncorrectable ECC error)", BATCH),
        ("", None),  # Nothing shows why the process has aborted.
    ],
)
def test_no_batch_is_blamed_without_two_errors_that_it_may_have_caused(first, batch):
    rank = FailingRank()
    rank.fail(first)
    rank.fail("", batch)
    assert rank.sent(BatchFailed) == []


def test_a_device_that_fails_its_check_is_excluded_although_the_batch_has_failed_twice():
    rank = FailingRank()
    rank.fail(ASSERTED)
    rank.fail(ASSERTED, BATCH, found="the probe failed")
    assert rank.sent(BatchFailed) == []
    assert [(failed.device.device, failed.device.suspected) for failed in rank.sent(AgentFailed)] == [("GPU-a", False)]


def test_a_job_that_may_not_skip_ends_with_the_step_and_its_samples():
    rank = FailingRank()
    rank.fail(ASSERTED)
    rank.fail(ASSERTED, replace(BATCH, limit=0))
    (failed,) = rank.sent(AgentFailed)
    assert failed.reason.endswith("; step 7 (samples [12, 13]) failed with CUDA error: device-side assert triggered")
    assert rank.sent(BatchFailed) == []


def test_a_batch_that_fails_after_another_ranks_loss_is_neither_skipped_nor_ends_the_job():
    rank = FailingRank()
    rank.fail(ASSERTED)
    rank.fail(ASSERTED, BATCH, after_loss=True)
    assert (rank.sent(BatchFailed), rank.sent(AgentFailed), rank.watched_step()) == ([], [], 8)


def test_a_rank_that_has_left_a_suspected_device_of_another_host_watches_the_step_of_its_failure():
    rank = FailingRank()
    suspected = BadDevice("GPU-b", 0, rank=0, error=ASSERTED, suspected=True, step=6)
    rank.session.cluster.hosts = [Host(1, bad_devices=(suspected, replace(suspected, rank=1, step=9)))]
    assert rank.watched_step() == 7
