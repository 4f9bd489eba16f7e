"""Decides whether a rank is alive, whether it is replaced, and when it may be terminated. No I/O.

    /proc/PID/stat ──┐
    pidfd            ├──▶ Sample ──▶ judge(sample, limits) ──▶ Verdict(health, reason, proof)
    lease page       │           └─▶ assess(sample, limits) ─▶ RankStall, for coordinator/recovery/hangs.py
    activity.py    ──┘
    deaths so far  ─────▶ why_not_replace(...)             ──▶ a reason, or "" to replace the rank

A slow rank is not a dead rank. A rank is killed within seconds only with proof that it cannot continue by itself.
Without proof, a hang is a guess, so the timeout exceeds anything that a healthy program is known to do. It is longer
still while the process is busy:

    observation                                                  allowed silence
    an endless loop, or the GIL held by a thread that waits
    forever                                                      lease_min_ns (2 s)
    no activity in the process or its descendants                the longest of user_ns (300 s), the cost of a
                                                                 replacement, and 10 x the longest recent phase
    it computes, polls, sleeps or reads a disk                   10 x the above
    its GPU has work and finishes none (see `_device_hang`)      device_ns (120 s)
    it holds the GIL, and its GPU is not idle                    device_ns
    a debugger is attached                                       unlimited

Ages in a Sample count only time during which the watcher was running, so a suspended machine or a starved agent does
not make a rank look hung. Invariants:

* A lease that the user has set is never extended. Under a default lease, no guess ends a silence that is shorter than
  the timeout that the script has chosen for its process groups.
* A rank that is blocked on a peer, or may be because it runs its setup or its own loop, is not judged hung for lack of
  progress. The coordinator decides that, from the assessments of all ranks.
* Exit status 0 means finished, not dead, unless a replacement exits before it has caught up (`ends_early`).
"""

import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, IntEnum
from typing import Final

from holdfast.proto.lease import FLUSH_S, JUST_IN_TIME_S, Finding, LeasePage, Phase, Word
from holdfast.proto.messages.stalls import GPU_HUNG, Activity, RankStall, Whereabouts

from ...options import Limits

SAME_STEP_DEATHS: Final = 3
"""After this many self-inflicted deaths with no new committed step, a replacement would only repeat the bug."""

SAME_ERRORS: Final = 2
"""The same limit for an exception raised at the same place: one replacement shows that it recurs."""

SAME_STEP_KILLS: Final = 10
"""The same limit for deaths of any cause: something outside the job keeps killing the rank."""

FROM_OUTSIDE: Final = frozenset({"SIGKILL", "SIGTERM", "SIGINT", "SIGHUP"})
"""Signals that a process seldom sends to itself."""

STALL_NS: Final = 30_000_000_000
"""A rank that has done no work for this long is reported. A busy one gets twice this time, or its longest phase."""

DEADLOCK_PART: Final = 20
"""Ranks that all wait for each other, and transfer nothing, are deadlocked after this part of the idle timeout."""

DEADLOCK_MIN_NS: Final = 3_000_000_000
SECOND_NS: Final = 1_000_000_000


class Health(Enum):
    """What a sample shows."""

    ALIVE = "alive"
    FINISHED = "finished"  # exit status 0
    EXITED = "exited"  # dead, or exiting with a status that is already fixed
    STOPPED = "stopped"  # stopped for longer than --stop-grace; must be killed
    HUNG = "hung"  # cannot continue, or was silent for too long; must be killed


@dataclass(frozen=True, slots=True)
class Verdict:
    """The judgement of one sample. `reason` is shown to the user: "SIGKILL", "exit 1", "hung in backward for 2.1 s".

    For a hang, `proof` is the evidence and `option` is the option of `holdfast run` that sets the timeout.
    """

    health: Health
    reason: str = ""
    proof: str = ""
    option: str = ""


NOWHERE: Final = Whereabouts()


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One observation of one rank. `status` is the kernel's wait status once that is certain, and None before."""

    status: int | None = None
    stopped_ns: int = 0  # observed time in state T without interruption
    hello: bool = False
    phase: Phase = Phase.STARTING
    idle_ns: int = 0  # observed time since the training thread last made progress
    beat_idle_ns: int = 0  # observed time since the monitor thread's last heartbeat
    rest_ns: int = 0  # observed time since the process or a descendant was last active
    unworked_ns: int = 0  # the same, not counting timers and polling
    finding: Finding = Finding.NOTHING
    halted: bool = False  # a thread is in a wait that only a signal ends, and no other thread is active
    debugged: bool = False  # another process is tracing it
    longest_ns: int = 0  # its longest recent phase
    cost_ns: int = 0  # the time that a replacement would need to reach its first step
    device_stall_ns: int = 0  # how long its GPU has had work and finished none
    user_queued: bool = False  # the user's code queued that work, although the host may have left that code since
    own_loop: bool = False  # the script has its own loop, whose collectives run on the training stream
    waited_ns: int = 0  # the part of `idle_ns` until it was last seen blocked on another rank
    on_gpu: bool = False
    gpu_busy: bool | None = None  # by NVML, which is asked only while the heartbeat is missing
    whereabouts: Whereabouts = NOWHERE
    timeout_ns: int = 0  # the longest that the script has chosen for a process group, in any process on this host
    setup_ns: int = 0  # the longest setup that a process on this host has completed
    repeats: bool = False  # an earlier process of the rank has run the script

    @property
    def starts(self) -> bool:
        """Whether the process has not joined the job yet."""
        return self.phase is not Phase.DONE and (not self.hello or self.phase is Phase.STARTING)

    @property
    def silence_ns(self) -> int:
        """Time since the last sign of life. For a rank that waits for a peer, that is the heartbeat, not progress."""
        may_wait = self.phase in (Phase.WAITING, Phase.SCRIPT) or self.whereabouts.waiting_s
        return self.beat_idle_ns if may_wait else self.idle_ns - self.waited_ns


PHASES_BEFORE: Final = 10
"""A phase may be silent for this many times the longest earlier phase."""

WORKING: Final = 10
"""A busy process gets this many times the timeout of an idle one."""

ALIVE: Final = Verdict(Health.ALIVE)


def describe_status(status: int) -> str:
    """Describe a wait status for the user: "SIGKILL", "exit 1"."""
    return describe_exit(-(status & 0x7F) or status >> 8 & 0xFF)


def describe_exit(code: int) -> str:
    """Describe a `Popen` return code in the same way."""
    try:
        return signal.Signals(-code).name if code < 0 else f"exit {code}"
    except ValueError:
        return f"signal {-code}"


def judge(sample: Sample, limits: Limits) -> Verdict:
    """Judge one sample."""
    if sample.status is not None:
        if sample.status == 0:
            return Verdict(Health.FINISHED)
        return Verdict(Health.EXITED, describe_status(sample.status))
    if sample.stopped_ns >= limits.stop_grace_ns > 0:
        stopped = f"stopped for {_seconds(sample.stopped_ns)}"
        return Verdict(Health.STOPPED, stopped, "the kernel shows it as stopped", "--stop-grace")
    if sample.phase is Phase.DONE or sample.debugged or sample.finding is Finding.DEBUGGED:
        return ALIVE
    proof = _proof(sample, limits)
    if proof and sample.idle_ns > limits.lease_min_ns:
        return Verdict(Health.HUNG, _hung(sample, sample.idle_ns), proof, "--lease-min")
    if evidence := _device_hang(sample, limits):
        return Verdict(Health.HUNG, f"{GPU_HUNG} for {_seconds(sample.device_stall_ns)}", evidence, "--lease-device")
    silence_ns = sample.silence_ns
    if sample.starts or silence_ns <= _capped_ns(sample.timeout_ns, limits):
        return ALIVE
    patience_ns = _patience_ns(sample, limits)
    if silence_ns > WORKING * patience_ns:
        guess = f"no proof: it is busy, but has made no progress for {WORKING} times the timeout"
    elif min(silence_ns, sample.rest_ns) > patience_ns:
        guess = "no proof: the process has been idle for longer than the timeout"
    else:
        return ALIVE
    return Verdict(Health.HUNG, _hung(sample, silence_ns), guess, "--lease-user")


def _patience_ns(sample: Sample, limits: Limits) -> int:
    return _capped_ns(max(limits.user_ns, PHASES_BEFORE * sample.longest_ns, sample.cost_ns), limits)


def _capped_ns(wait_ns: int, limits: Limits) -> int:
    """An explicit --lease-user wins over any longer wait."""
    return min(wait_ns, limits.user_ns) if limits.is_user_given else wait_ns


def _device_patience_ns(timeout_ns: int, limits: Limits) -> int:
    return limits.device_ns if limits.is_device_given else max(limits.device_ns, _capped_ns(timeout_ns, limits))


def _proof(sample: Sample, limits: Limits) -> str:
    """Why the process cannot continue by itself, or an empty string if it might."""
    if sample.finding is Finding.ENDLESS:
        return "it is in an endless loop"
    if sample.halted and sample.beat_idle_ns > limits.lease_min_ns:
        return "it is waiting for a signal while it holds the GIL, so none of its Python threads can run"
    return ""


def _device_hang(sample: Sample, limits: Limits) -> str:
    """Why the rank's GPU counts as hung, or an empty string if it does not or may be waiting for another rank.

    A Trainer reports no stall while its GPU waits for its own transfers, but cannot tell that of the user's code.
    """
    if sample.device_stall_ns <= limits.device_ns:
        return ""
    if not sample.own_loop and sample.phase is not Phase.USER and not sample.user_queued:
        return "its GPU finishes no work, and is not waiting for another rank"
    return ""


def assess(sample: Sample, limits: Limits) -> RankStall:
    """Describe a rank without progress: what it does, and whether it is hung if no other rank is working either."""
    if sample.starts:
        return _assess_setup(sample, limits)
    if _is_blocked_in_launch(sample, limits):
        stall = RankStall(activity="waiting", silent_ns=sample.idle_ns, notable=True, blocked=True, overdue=True)
        return replace(stall, gpu_stalled=True, holds_gil=True)
    activity, still_ns = _activity(sample)
    timeout_ns = _capped_ns(_timeout_ns(sample, activity), limits)
    gpu_stalled = activity == "waiting" and sample.device_stall_ns > SECOND_NS
    deadlock_ns = max(DEADLOCK_MIN_NS, limits.user_ns // DEADLOCK_PART)
    lease_ns = _patience_ns(sample, limits)
    if activity == "waiting" and sample.on_gpu:
        # The kernel does not see transfers between GPUs. One without a pending collective may be computing.
        overdue = still_ns > _device_patience_ns(0 if sample.whereabouts.pending else timeout_ns, limits)
    elif activity == "waiting":
        # Another thread that computes may yet communicate, and without counters a transfer may only be slow.
        is_sure = sample.whereabouts.connections and sample.unworked_ns > SECOND_NS
        overdue = still_ns > (deadlock_ns if is_sure else max(lease_ns, timeout_ns))
    elif sample.phase is Phase.SCRIPT and activity in ("idle", "sleeping"):
        overdue = min(still_ns, sample.rest_ns) > lease_ns or still_ns > WORKING * lease_ns
    else:
        overdue = False  # judge() applies the leases of the other phases
    notable = still_ns > STALL_NS or sample.idle_ns > 2 * max(STALL_NS, sample.longest_ns)
    return RankStall(
        activity=activity,
        silent_ns=max(sample.idle_ns, sample.device_stall_ns),
        notable=notable and sample.phase is not Phase.DONE,
        blocked=activity == "waiting" and still_ns > deadlock_ns,
        overdue=overdue,
        within_timeout=still_ns < timeout_ns,
        gpu_stalled=gpu_stalled,
        whereabouts=sample.whereabouts,
    )


def _is_blocked_in_launch(sample: Sample, limits: Limits) -> bool:
    """Compiled code launches kernels with the GIL held, so a full launch queue also stops the monitor thread.

    Other C code may hold the GIL for long too, but then the GPU runs out of work.
    """
    if not sample.on_gpu or sample.gpu_busy is False or sample.debugged or sample.phase is Phase.DONE:
        return False
    patience_ns = _device_patience_ns(0 if sample.gpu_busy else sample.timeout_ns, limits)
    return not sample.stopped_ns and min(sample.beat_idle_ns, sample.idle_ns) > patience_ns


def _assess_setup(sample: Sample, limits: Limits) -> RankStall:
    """A first setup may work for as long as it does under torchrun. A repeated one is expected to end again."""
    activity, still_ns = _activity(sample)
    usual_ns = max(limits.start_ns, 2 * sample.setup_ns)
    lease_ns = limits.start_ns if limits.is_start_given else usual_ns
    active_ns = sample.idle_ns if sample.repeats else still_ns
    return RankStall(
        activity=activity,
        silent_ns=sample.idle_ns,
        overdue=activity != "debugged" and (sample.rest_ns > lease_ns or active_ns > WORKING * usual_ns),
        within_timeout=not limits.is_start_given and (still_ns or sample.idle_ns) < sample.timeout_ns,
        starting=True,
    )


def _timeout_ns(sample: Sample, activity: Activity) -> int:
    """The script's timeout for the collective that the rank waits in, or its longest if that is unknown."""
    where = sample.whereabouts
    if where.interruptible:  # a Trainer's own transport
        return 0
    if activity == "waiting" and where.pending is not None:
        return where.pending.timeout_s * SECOND_NS
    return sample.timeout_ns


def _activity(sample: Sample) -> tuple[Activity, int]:
    """What a rank is doing, and for how long it has done no work."""
    where = sample.whereabouts
    if sample.debugged or sample.finding is Finding.DEBUGGED:
        return "debugged", sample.idle_ns
    if sample.device_stall_ns > SECOND_NS:
        return "waiting", sample.device_stall_ns
    if where.waiting_s:
        return "waiting", where.waiting_s * SECOND_NS
    still_ns = min(sample.unworked_ns, where.quiet_s * SECOND_NS) if where.stack else sample.unworked_ns
    if still_ns < SECOND_NS:
        return "busy", 0
    return "idle" if sample.rest_ns >= min(still_ns, STALL_NS // 2) else "sleeping", still_ns


def _hung(sample: Sample, silence_ns: int) -> str:
    return f"hung in {sample.phase.name.lower()} for {_seconds(silence_ns)}"


class Milestone(IntEnum):
    """How far a process has come in one of the script's trainers."""

    NONE = 0
    CONNECTED = 1  # it has called protect() or created a Trainer
    RESTORED = 2  # it has joined a generation
    LOOPING = 3  # its loop has announced its start
    DONE = 4


ScriptPosition = tuple[int, Milestone]
"""The number of a trainer, and the milestone in it. Later positions compare as greater."""


def ends_early(reached: ScriptPosition, furthest: ScriptPosition) -> bool:
    """Whether a replacement that exits with 0 has skipped training that an earlier process had come to.

    A loop that was done need not run again, but its final state must have been restored.
    """
    trainer, milestone = furthest
    needed = Milestone.RESTORED if milestone is Milestone.DONE else max(milestone, Milestone.CONNECTED)
    return reached < (trainer, needed)


@dataclass(frozen=True, slots=True)
class Death:
    """One death of a rank. `best_step` is the newest step committed by then.

    `injected` marks a deliberate fault, or a watched batch that has failed only after another rank's loss.
    """

    best_step: int
    reason: str
    injected: bool = False
    raised: str = ""
    """The fatal exception and its location: "ValueError at train.py:12"."""


def why_not_replace(rank: int, deaths: Sequence[Death], used: int, budget: int) -> str:
    """Why `rank`, whose deaths are listed oldest first, gets no other process. Empty if it gets one.

    `used` counts the replacements of all ranks so far. Injected deaths count only against the budget, because they are
    no evidence of a bug in the program.
    """
    if used >= budget:
        why = f"all {budget} replacements are used up" if budget else "--max-restarts 0 allows no replacement"
        return f"rank {rank} lost ({deaths[-1].reason}): {why}"
    if deaths[-1].injected:
        return ""
    here = [d for d in deaths if d.best_step == deaths[-1].best_step and not d.injected]
    own = [d for d in here if d.reason not in FROM_OUTSIDE]
    after = f"after step {here[0].best_step}" if here[0].best_step >= 0 else "before the first step"
    if deaths[-1].raised and sum(d.raised == deaths[-1].raised for d in own) >= SAME_ERRORS:
        return f"rank {rank} raised the same error again {after}: {deaths[-1].raised}"
    if len(own) >= SAME_STEP_DEATHS or len(here) >= SAME_STEP_KILLS:
        reasons = ", ".join(death.reason for death in here[-SAME_STEP_DEATHS:])
        return f"rank {rank} died {len(here)} times {after} with no step committed in between ({reasons})"
    return ""


def _seconds(duration_ns: int) -> str:
    return f"{duration_ns / 1e9:.1f} s"


# ---- stopping a job ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Standing:
    """The progress of a rank while the job is stopping."""

    step: int
    owes: bool
    """It has passed a step barrier and has not yet snapshotted that step."""
    recovers: bool
    parked: bool = False
    """It is waiting between two steps to be terminated."""

    @staticmethod
    def of(page: LeasePage) -> Standing:
        """Read the progress from a lease page."""
        recovers = page.get(Word.PHASE) in (Phase.STARTING, Phase.RECOVERING) or bool(page.get(Word.REJOINING))
        owes = bool(page.get(Word.OWED)) or (not recovers and page.get(Word.LIVE_STEP) > page.get(Word.SNAPSHOT_STEP))
        return Standing(page.get(Word.STEP) - 1, owes, recovers, bool(page.get(Word.PARKED)))


LOST: Final = Standing(step=-1, owes=False, recovers=True)
FENCE_S: Final = 2.0
"""The news that a generation is over reaches a rank within this time of an order to restart it."""


def awaits_last_snapshot(page: LeasePage, waited_s: float) -> bool:
    """Whether a restart must wait, because this rank is about to snapshot its last step or a dead replica's."""
    return bool(page.get(Word.LIVE_STEP)) and waited_s < (JUST_IN_TIME_S if page.get(Word.JUST_IN_TIME) else FENCE_S)


def awaits_flush(page: LeasePage, waited_s: float) -> bool:
    """Whether a restart must wait, because this rank is flushing its experiment trackers."""
    return bool(page.get(Word.UNFLUSHED)) and waited_s < FLUSH_S


def settled(ranks: Collection[Standing], *, others: bool = False) -> bool:
    """Whether the ranks of a stopping job may be terminated, because waiting longer would save nothing more.

    A step counts once its barrier is passed, since some rank has reported it or is about to. So all ranks may finish
    the optimizer step and the snapshot, and none starts another step (runtime/base/rank/shutdown.py).

    `others` means that ranks on other hosts may still pass a barrier with what the local ranks have already sent. Only
    a parked rank proves that they will not.
    """
    if any(rank.owes for rank in ranks):
        return False
    # While a rank is recovering the others cannot advance, so the existing snapshots are final.
    if not ranks or any(rank.recovers for rank in ranks):
        return True
    return len({rank.step for rank in ranks}) == 1 and (not others or any(rank.parked for rank in ranks))
