"""Is a rank alive, is it replaced, and may it be ended? Three pure functions; others take the samples and act.

    /proc/PID/stat ──┐
    pidfd            ├──▶ Sample ──▶ judge(sample, limits) ──▶ Verdict(health, reason, proof)
    lease page       │
    signs of life  ──┘
    deaths so far  ─────▶ decide_replacement(...)          ──▶ Replace | Refuse(reason)

Slow is not dead. Silence alone ends nobody within seconds: that takes a proof that the process cannot go on by itself.
Without one, ending it is a guess, which waits longer than all that a healthy program is known to do, and longer still
while the process works:

    what is seen                                                 how long it may be silent
    a loop without a way out; an end that nobody can bring;
    the GIL held by a thread that waits for ever                 lease_min_ns (2 s)
    nothing at all happens in it, or in what it started          user_ns (300 s), the cost of a replacement, or 10 x the
                                                                 longest that one phase took: the longest of these
    it works, polls, sleeps, reads a disk                        10 x that
    a debugger                                                   for as long as somebody likes

Ages in a Sample are *observed* ages: the watcher adds up only time in which it looked itself. A suspended
machine or a starved agent makes nobody look hung. Not here: clocks, signals, processes. Invariants:

* a rank that never said hello is judged by the kernel's word only, until its start lease runs out;
* a rank that is blocked on a peer (WAITING) is never hung by its progress: its peer is;
* exit status 0 is an end, not a death.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from holdfast.proto.lease import COMPUTE_PHASES, Finding, LeasePage, Phase, Word

from ...options import Limits

SAME_STEP_DEATHS: Final = 3
"""So many deaths of one rank by its own doing without one newly committed step: a replacement repeats the bug."""

SAME_ERRORS: Final = 2
"""The same for an exception that was raised at the same place: a replacement has shown that it comes again."""

SAME_STEP_KILLS: Final = 10
"""The same for deaths of any cause: somebody kills it (the kernel for its memory, say) and will again."""

FROM_OUTSIDE: Final = frozenset({"SIGKILL", "SIGTERM", "SIGINT", "SIGHUP"})
"""Deaths that a process seldom causes itself."""


class Health(Enum):
    """What a sample shows."""

    ALIVE = "alive"
    FINISHED = "finished"  # exit status 0
    EXITED = "exited"  # dead, or dying with the status already fixed
    STOPPED = "stopped"  # SIGSTOP for longer than the grace: to be killed
    HUNG = "hung"  # it cannot go on, or was silent for too long: to be killed


@dataclass(frozen=True, slots=True)
class Verdict:
    """`reason` is what the operator reads: "SIGKILL", "exit 1", "hung in backward for 2.1 s".

    `proof` says of a hang why it is one, `option` which option of `holdfast run` would have waited longer.
    """

    health: Health
    reason: str = ""
    proof: str = ""
    option: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One look at one rank. `status` is the kernel's wait status once it is certain, else None."""

    status: int | None = None
    stopped_ns: int = 0  # observed time in state T without a break
    hello: bool = False
    phase: Phase = Phase.STARTING
    idle_ns: int = 0  # observed time since the training thread last made progress
    beat_idle_ns: int = 0  # observed time since the monitor thread last showed itself
    rest_ns: int = 0  # observed time since the process, or one that it started, last did anything
    finding: Finding = Finding.NOTHING
    halted: bool = False  # a thread waits for what only a signal ends, and no other one works
    debugged: bool = False  # another process traces it
    longest_ns: int = 0  # the longest that one phase of it has taken
    cost_ns: int = 0  # what its replacement would need to come as far as the first step

    @property
    def silence_ns(self) -> int:
        """Who waits for a peer makes no progress, but its monitor thread beats."""
        return self.beat_idle_ns if self.phase in (Phase.WAITING, Phase.SCRIPT) else self.idle_ns


PHASES_BEFORE: Final = 10
"""A phase may be silent for so many times the longest one before it."""

WORKING: Final = 10
"""So many times longer is waited for a process that does something."""

ALIVE: Final = Verdict(Health.ALIVE)


def describe_status(status: int) -> str:
    """A wait status in an operator's words: "SIGKILL", "exit 1"."""
    return describe_exit(-(status & 0x7F) or status >> 8 & 0xFF)


def describe_exit(code: int) -> str:
    """The same of an exit code as Popen gives it."""
    try:
        return signal.Signals(-code).name if code < 0 else f"exit {code}"
    except ValueError:
        return f"signal {-code}"


def judge(sample: Sample, limits: Limits) -> Verdict:
    """What to make of `sample`. Pure."""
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
    starts = not sample.hello or sample.phase is Phase.STARTING
    patience_ns = max(limits.start_ns if starts else limits.user_ns, PHASES_BEFORE * sample.longest_ns, sample.cost_ns)
    silence_ns = sample.silence_ns
    if silence_ns > WORKING * patience_ns:
        guess = f"no proof: it works, but for {WORKING} times longer than it may be silent"
    elif min(silence_ns, sample.rest_ns) > patience_ns:
        guess = "no proof: nothing has happened in the process for as long as that"
    else:
        return ALIVE
    return Verdict(Health.HUNG, _hung(sample, silence_ns), guess, "--lease-start" if starts else "--lease-user")


def _proof(sample: Sample, limits: Limits) -> str:
    """Why the process cannot go on by itself; empty if it may."""
    if sample.finding is Finding.ENDLESS:
        return "it is in a loop that has no way out"
    # Between steps a program may wait for a person or a signal; a layer or an optimizer does not.
    if sample.finding is Finding.ABANDONED and sample.phase in COMPUTE_PHASES:
        return "it waits without a time limit for another thread, and there is none that could end that"
    if sample.halted and sample.beat_idle_ns > limits.lease_min_ns:
        return "it waits for a signal that nobody sends, and holds the GIL: none of its Python threads can run"
    return ""


def _hung(sample: Sample, silence_ns: int) -> str:
    return f"hung in {sample.phase.name.lower()} for {_seconds(silence_ns)}"


@dataclass(frozen=True, slots=True)
class Replace:
    """Give the slot to a new process."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The job fails; `reason` says why replacing would not help."""

    reason: str


@dataclass(frozen=True, slots=True)
class Death:
    """One death: the newest step committed anywhere by then; `injected` if it was done on purpose."""

    best_step: int
    reason: str
    injected: bool = False
    raised: str = ""
    """The exception that it ended by, and where: "ValueError at train.py:12"."""


def decide_replacement(rank: int, deaths: Sequence[Death], used: int, budget: int) -> Replace | Refuse:
    """Whether `rank`, whose deaths are listed oldest first, gets another process. Pure.

    `used` counts replacements so far of all ranks. Injected deaths count against the budget only: they say
    nothing about the program.
    """
    if used >= budget:
        why = f"all {budget} replacements are used up" if budget else "--max-restarts 0 allows no replacement"
        return Refuse(f"rank {rank} lost ({deaths[-1].reason}): {why}")
    if deaths[-1].injected:
        return Replace()
    here = [d for d in deaths if d.best_step == deaths[-1].best_step and not d.injected]
    own = [d for d in here if d.reason not in FROM_OUTSIDE]
    after = f"after step {here[0].best_step}" if here[0].best_step >= 0 else "before the first step"
    if deaths[-1].raised and sum(d.raised == deaths[-1].raised for d in own) >= SAME_ERRORS:
        return Refuse(f"rank {rank} raised the same error again {after}: {deaths[-1].raised}")
    if len(own) >= SAME_STEP_DEATHS or len(here) >= SAME_STEP_KILLS:
        reasons = ", ".join(death.reason for death in here[-SAME_STEP_DEATHS:])
        return Refuse(f"rank {rank} died {len(here)} times {after} with no step committed in between ({reasons})")
    return Replace()


def _seconds(duration_ns: int) -> str:
    return f"{duration_ns / 1e9:.1f} s"


# ---- a job that is stopped ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Standing:
    """How far a rank is."""

    step: int
    owes: bool
    """It has passed a barrier, and not yet copied the state behind it."""
    recovers: bool
    parked: bool = False
    """It waits between two steps for its end."""

    @staticmethod
    def of(page: LeasePage) -> Standing:
        """What the page tells."""
        recovers = page.get(Word.PHASE) in (Phase.STARTING, Phase.RECOVERING)
        return Standing(page.get(Word.STEP) - 1, bool(page.get(Word.OWED)), recovers, bool(page.get(Word.PARKED)))


LOST: Final = Standing(step=-1, owes=False, recovers=True)


def settled(ranks: Collection[Standing], *, others: bool = False) -> bool:
    """Whether the ranks of a job that is stopped may be ended: waiting longer would keep nothing more. Pure.

    Once a barrier is passed the step behind it counts: some rank has reported it, or is about to. So all ranks are let
    through the optimizer, and through the copy of the new state; none begins another step meanwhile
    (runtime/rank/shutdown.py). `others`: there are ranks on other hosts, which may pass a barrier with what these
    have sent
    already. Only a rank that is parked proves that none will.
    """
    if any(rank.owes for rank in ranks):
        return False
    # While one comes back the others cannot get on: what is copied is all there is.
    if not ranks or any(rank.recovers for rank in ranks):
        return True
    return len({rank.step for rank in ranks}) == 1 and (not others or any(rank.parked for rank in ranks))
