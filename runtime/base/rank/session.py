"""How a rank enters a generation: leave the old one, join, build the group, restore the state and resume.

    await fence(g) ▸ drop the old group ▸ join(g) ▸ Form ▸ build ▸ restore ▸ consistency checks ▸ train
          ▲ after any fence or broken connection, start over with the newest generation

Recoveries do not nest: a failure during any of these steps just starts the next generation, and a fence can interrupt
every wait. A process without an agent (plain python, one rank) has no membership, and only one generation.

A script may create several trainers and run them in sequence. Each has its own Session, and they use the process's Seat
in turn. A later trainer starts inside an existing generation, so it joins that one and is then fenced into the next.
"""

import json
import logging
import math
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final, NoReturn, Protocol, Self

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, Fenced, JobFailed, PeerLost, SnapshotError, TransientError
from holdfast.proto.faults import ScriptedFault, parse_faults
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Phase, Word
from holdfast.proto.log import apply_level, terminal
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import (
    Committed,
    Form,
    Join,
    Participant,
    RankMessage,
    Restored,
    RetentionDecision,
    Source,
    Suspect,
)
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.phrases import listed
from holdfast.proto.rank_options import options_in
from holdfast.proto.recovery.disputes import Loss, refusal
from holdfast.proto.recovery.durability import Durability
from holdfast.proto.trace import users_names

from ... import registry
from ..repeat import code, launch, setup
from . import excepthook, rank_process
from .api_options import as_implemented, ignored_options
from .client import AgentLink, Member
from .config import Identity
from .fault_injection import Injector
from .fork_hooks import install_fork_hooks
from .heartbeat import Lease
from .shutdown import Stopping
from .tracker_flush import TrackerFlush

log = logging.getLogger(__name__)

OBSTACLE_S: Final = 5.0
"""The interval at which a rank reports an obstacle to its protection."""
REPORT_S = 5.0
"""Rank 0 reports every eighth step, and any step that comes this long after its last report."""
QUIET_STEPS = 32
QUIET_S = 2.0
"""So many steps after an automatic snapshot, reports are this far apart, because each wakes several threads."""
MIXED = (
    "one script cannot use both holdfast.Trainer and protect(), because they recover in different ways: run them as "
    "separate jobs"
)
NEW_RUNS = (
    "these trackers have started new runs, because protect() names the checkpoint folder only after their start: {}. "
    "To continue a run, pass --checkpoint-dir and --resume latest to `holdfast run`, or give the run a fixed id"
)
EDITED_CODE = (
    "a recovery would run other code, because {} has changed during the job. Undo that change, or keep it, and launch "
    "the job again"
)
NO_HEURISTICS = (
    "heuristics are off: only the state that the script has passed, or that its framework declares, is protected. "
    "Holdfast does not search for other state, guard files, continue trackers or compare experiments"
)


class StatefulRank(Protocol):
    """A rank that carries its state from one generation to the next (trainer/worker.py, protect/restorer.py)."""

    @property
    def step(self) -> int:
        """The last step applied to its state."""

    def report(self) -> Join:
        """Report the sources from which its state could be restored."""

    def enter(self, formed: Form, group: Any) -> Restored:
        """Restore the generation's resume state. Only a Trainer that is not alone gets a `group` to train over."""


def identity_from_environment(*, own_loop: bool = False) -> Identity:
    """Read the identity from the environment. Raises ConfigError for several ranks without agent or `own_loop`."""
    rank_process.drop_inherited_identity()
    get = os.environ.get
    world_size = int(get("WORLD_SIZE", "1"))
    agent = get(env.AGENT, "")
    if get(env.REPLAY):
        raise ConfigError("this script uses protect(): only a job that uses holdfast.Trainer can be replayed")
    if world_size > 1 and not agent and not own_loop:
        raise ConfigError(
            f"{world_size} ranks without a Holdfast agent: start the script with `holdfast run` instead of torchrun"
        )
    options = options_in(os.environ)
    identity = Identity(
        **options.of_ranks(),
        rank=int(get("RANK", "0")),
        local_rank=int(get("LOCAL_RANK", get("SLURM_LOCALID", "0"))),
        world_size=world_size,
        incarnation=int(get(env.INCARNATION, "0")),
        job=get(env.JOB, ""),
        token=get(env.TOKEN, ""),
        agent=agent,
        manager_socket=get(env.SNAPSHOT_MANAGER, ""),
        coordinator=get(env.COORDINATOR, ""),
        host=int(get(env.HOST, "0")),
        address=get(env.ADDRESS, "127.0.0.1"),
        parity_service=get(env.PARITY_SERVICE, ""),
        saver=get(env.SAVER, ""),
        checkpoints=get(env.CHECKPOINTS, ""),
        resume=get(env.RESUME, ""),
        resume_step=get(env.RESUME_STEP, ""),
        resume_map=get(env.RESUME_MAP, ""),
        local_ranks=int(get("LOCAL_WORLD_SIZE", "1")),
        training_since=min(float(get(env.TRAINING_SINCE, "0")) or math.inf, time.time()),
        preloaded=int(get(env.PRELOADED, "0")),
        signals=tuple(get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM").split(",")),
        elastic=options.min_ranks > 0,
        implied=frozenset(get(env.IMPLIED, "").split()),
        own_loop=own_loop,
    )
    return as_implemented(identity)


def _with_code(join: Join) -> Join:
    """Add the files and libraries that this process has imported, which the coordinator compares between the ranks."""
    if os.environ.get(env.SAME_CODE) == "off":
        return join
    files = code.files()
    join = replace(join, libraries=json.dumps(code.libraries(), sort_keys=True))
    return replace(join, code=json.dumps(files, sort_keys=True), is_outdated=code.is_outdated(files))


class Seat:
    """Per-process resources that all trainers of a script share."""

    taken: ClassVar[Seat | None] = None
    """There is one Seat per process: the agent accepts one connection from it, and the lease page has one writer."""

    def __init__(self, identity: Identity, faults: tuple[ScriptedFault, ...]) -> None:
        install_fork_hooks()
        setup.joining()
        launch.begin(os.environ.get(env.SEED) or identity.job)
        link = AgentLink(identity)
        rank_process.claim()
        if not (identity.rank or identity.incarnation) and (
            ignored := ignored_options(identity, options_in(os.environ))
        ):
            terminal.warning(f"warning: {ignored}")
        self.injector = Injector(identity.rank, faults, link.page)
        self.lease = Lease(link.page, self.injector.ordered)
        self.member = Member(identity, link, self.lease)
        self.stopping = Stopping(link.page)
        self.trackers = TrackerFlush(link.page)
        if identity.own_loop:
            self.member.on_replaced = self.trackers.begin
        self.stopping.before_parking = self.trackers.run
        self.stopping.outlive(identity.signals)
        self.stopping.excuse_workers(identity.signals)
        self.lease.own_end = self.stopping.own_end
        self.lease.batch_watch.notify_agent = link.send
        self.lease.batch_watch.is_fenced = lambda: self.member.fenced
        is_consequence = self._is_consequence if identity.own_loop else lambda error: False
        excepthook.install(link.send, is_consequence, self.lease.batch_watch.failed)
        self.made = 0
        """Number of trainers created so far."""
        self.late = identity.incarnation > 0
        """Whether other ranks may already have trained with the next trainer."""
        self.training: Session | None = None

    def _is_consequence(self, error: BaseException) -> bool:
        """Whether a rank of a protected script raised for a reason that ends its generation anyway."""
        if self.trackers.has_closed or excepthook.follows_loss(error, self.member.fenced_soon):
            return True
        return self.training is not None and self.training.explains_error(error)


class Session:
    """One trainer's membership in the job, across all generations."""

    latest: ClassVar[Session | None] = None
    """The session that this process created last."""

    def __init__(
        self, identity: Identity, member: Member | None, lease: Lease, injector: Injector, seat: Seat | None = None
    ) -> None:
        self.trainer = seat.made if seat is not None else 1
        """The trainer's number in the script."""
        self.leave: Callable[[], None] = lambda: None
        """Finishes a step loop that the script left early. Does nothing if the loop ran to its end."""
        self.explains_error: Callable[[BaseException], bool] = lambda error: False
        """Looks for a cause of an uncaught exception. Returns whether it has reported one to the coordinator."""
        self.over = False
        """Whether all its steps are done."""
        Session.latest = self
        self._seat = seat
        self._asks = False
        self._interrupt: Callable[[], None] = lambda: None
        self._on_retention: Callable[[RetentionDecision], None] = lambda keep: None
        self.identity = identity
        self.lease = lease
        self.injector = injector
        self.generation = 0
        self.hosts: dict[int, int] = {}
        """See Form.hosts."""
        self.reason = ""
        self.solo = self._overtaken = False
        self.stopping = seat.stopping if seat is not None else Stopping(lease.page)
        self.announced = ""
        """Why the newest generation is not exact. Empty if it is exact."""
        self.obstacle = ""
        """What keeps this rank's snapshots or its host's parity from completing."""
        self._reported_obstacle = ""
        self.snapshot_due = NO_STEP
        """Newest step for which a snapshot was due, whether or not it was taken."""
        self.snapshot_every = self._reported_every = 0
        """The interval between snapshots that the ranks have chosen; 0 if it is fixed."""
        self._reported_at = time.monotonic()
        self._member = member

    @classmethod
    def from_environment(cls, *, own_loop: bool = False) -> Self:
        """Connect to the agent, if there is one. See Identity for `own_loop`. Raises ConfigError."""
        apply_level()
        identity = identity_from_environment(own_loop=own_loop)
        is_repeated = identity.incarnation or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        if not registry.has_heuristics() and cls.latest is None and not identity.rank and not is_repeated:
            terminal.warning(NO_HEURISTICS)
        try:
            faults = parse_faults(identity.faults)
        except ValueError as error:
            raise ConfigError(str(error)) from None
        if not identity.agent:
            page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
            injector = Injector(identity.rank, faults, page)
            return cls(identity, None, Lease(page, injector.ordered), injector)
        seat = Seat.taken = Seat.taken or Seat(identity, faults)
        seat.made += 1
        # A process is not a replacement for a trainer that no rank has run yet, even if it was for an earlier one.
        own = identity if seat.late else replace(identity, incarnation=0)
        session = cls(own, seat.member, seat.lease, seat.injector, seat)
        if own_loop != seat.member.identity.own_loop:
            session.refuse(ConfigError(MIXED))
        return session

    def check_faults(self) -> None:
        """Raise ConfigError for a scripted fault that could never fire."""
        ranks = self.identity.places
        if self.identity.incarnation:
            return  # checked at job start; the script may have fewer ranks by now
        for fault in self.injector.faults:
            if not 0 <= fault.rank < ranks:
                raise ConfigError(f"fault {str(fault)!r} is for rank {fault.rank}, but the job has {ranks} ranks")

    def on_fence(self, call: Callable[[], None]) -> None:
        """Set the callback with which another thread interrupts the main thread's waits outside the group."""
        self._interrupt = call

    def on_retention(self, call: Callable[[RetentionDecision], None]) -> None:
        """Set the callback that receives snapshot retention decisions. It is called from another thread."""
        self._on_retention = call

    @property
    def fenced(self) -> bool:
        """Whether the generation that this rank was a member of is over (any thread)."""
        return self._member is not None and self._member.fenced

    def fenced_soon(self, patience_s: float) -> bool:
        """Whether this generation is over or ends within `patience_s`."""
        return self._member is not None and self._member.fenced_soon(patience_s)

    def send(self, message: RankMessage) -> None:
        """Send a message to the coordinator, if there is one (any thread). Never blocks."""
        if self._member is not None:
            self._member.send(message)

    def notify_agent(self, **fields: object) -> None:
        """Send a message to the agent, if there is one (any thread)."""
        if self._member is not None:
            self._member.agent.send(fields)

    @property
    def managed(self) -> bool:
        """Whether an agent supervises this process."""
        return self._member is not None

    def check(self) -> None:
        """Raise Fenced if this generation is over."""
        if self._member is not None:
            self._member.check()

    def committed(self, step: int, loss: float, durability: Durability, *, first: bool, urgent: bool = False) -> None:
        """Report a generation's first commit, or periodically the progress and the loss. Never blocks."""
        now = time.monotonic()
        every = self.snapshot_every
        waited_s = now - self._reported_at
        is_periodic = step % 8 == 0 and (waited_s > QUIET_S or not self._is_quiet(step, durability))
        due = urgent or every != self._reported_every or is_periodic or waited_s > REPORT_S
        has_news = (self.obstacle or self._reported_obstacle) and waited_s > OBSTACLE_S
        if self.identity.rank and not self.lease.page.get(Word.HAS_LOSS):
            loss = math.nan
        reports = self.identity.rank == 0 or not math.isnan(loss)
        if self._member is not None and (first or has_news or (reports and due)):
            self._reported_obstacle = self.obstacle
            self._reported_at = now
            self._reported_every = every
            protected = (durability.protected_under(), durability.protected)
            report = Committed(
                self.generation,
                step,
                loss,
                first,
                *protected,
                sealed_step=durability.sealed,
                due_step=self.snapshot_due,
                snapshot_every=every,
                obstacle=self.obstacle,
                scalars={} if self.identity.rank else dict(self.lease.scalars),
            )
            self._member.committed(report)

    def _is_quiet(self, step: int, durability: Durability) -> bool:
        """Whether the last automatic snapshot has long been protected, in a job that plans no change of its size."""
        is_settled = self.snapshot_every > 0 and 0 < self.snapshot_due <= durability.reached() < step - QUIET_STEPS
        return is_settled and not self.identity.elastic

    def begin(self) -> None:
        """Take over the process's Seat. Raises ConfigError if a trainer created later has already used it."""
        if self._seat is None or self._member is None:
            return
        before = self._seat.training
        if before is not None:
            if before.trainer > self.trainer:
                raise ConfigError(
                    f"trainer {self.trainer} of the script was started after trainer {before.trainer}: trainers must "
                    "run one at a time, in the order in which they were created"
                )
            before.leave()
            self.lease.joined(before.generation, NO_STEP)
            self.generation, self._asks = self._member.next_trainer(self.trainer), True
        elif self.trainer > 1:
            self._member.next_trainer(self.trainer)
        self._seat.training, self._member.interrupt, self._member.on_retention = (
            self,
            self._interrupt,
            self._on_retention,
        )

    def redone(self, redone: StepRedone) -> None:
        """Report a suspicious step that was computed again. Never blocks."""
        if self._member is None:
            log.warning("%s", redone.line())
        else:
            self._member.send(redone)

    def stop_at(self, redone: StepRedone) -> NoReturn:
        """End the job because of a bad step. Under an agent, wait to be terminated; otherwise raise JobFailed.

        Raises Fenced if a new generation begins first.
        """
        if self._member is None:
            raise JobFailed(redone.line()) from None
        self.await_decision(redone)

    def await_decision(self, report: StepRedone | StepFailed) -> NoReturn:
        """Report a bad step to the coordinator, which ends the job or the generation. Raises Fenced."""
        assert self._member is not None
        sys.stdout.flush()
        self.lease.renew(Phase.WAITING)
        self._member.send(replace(report, generation=self.generation))
        raise Fenced(self._member.await_fence(self.generation), self._member.reason) from None

    def allows(self, loss: Loss) -> bool:
        """Whether the job continues with this kind of loss."""
        return self.identity.allow_inexact in (loss, "all")

    def require(self, step: int, why: str, loss: Loss = "all") -> None:
        """The restored state of `step` is known to lack something. Stop the job, unless the user allows that.

        The process runs no more of the script, because a `finally` block or a signal handler could save that state.
        """
        if self.allows(loss):
            return
        reason = refusal(step, why, loss, launch.changes())
        if self._member is None:
            raise JobFailed(reason)
        for name in self.identity.signals:
            signal.signal(signal.Signals[name], signal.SIG_DFL)
        sys.stdout.flush()
        self.notify_agent(failed=reason)
        self.await_end()

    def lacks(self, step: int, why: str, loss: Loss = "all") -> None:
        """Like require(), and report the run as inexact if it continues."""
        self.require(step, why, loss)
        self.inexact(step, why)

    def inexact(self, step: int, note: str) -> None:
        """Report that the steps after the restored `step` may differ, for a reason that does not stop a job."""
        log.warning("%s", note)
        if self._member is not None:
            self._member.restored(Restored(self.generation, step, (), note, step + 1))

    def mark_unprotected(self) -> None:
        """Let the agent see that this rank has state that no snapshot includes."""
        self.lease.page.set(Word.UNPROTECTED, 1)

    def unprotected(self, line: str, *, resumed_from: int) -> None:
        """Warn about state that is in no snapshot. `resumed_from` is the step of a recovery that has lost it, or 0."""
        if resumed_from:
            self.lacks(resumed_from, line)
        elif not (self.identity.own_loop and self.identity.rank):
            log.warning("%s", line)

    def await_end(self) -> NoReturn:
        """Wait for the agent to replace this process, as the coordinator has been asked to order."""
        sys.stdout.flush()
        self.lease.renew(Phase.WAITING)
        self.lease.page.set(Word.PARKED, 1)
        time.sleep(excepthook.END_S)
        os._exit(1)  # The order to end this process was lost with its coordinator.

    def doubt(self, step: int, why: str) -> None:
        """Like inexact(), but withdrawn if the steps recomputed after `step` turn out to be identical."""
        if self._member is None:
            log.warning("%s", why)
        else:
            log.info("%s", why)
            self._member.restored(Restored(self.generation, step, doubt=why))

    def doubt_state(self, step: int, names: list[str]) -> None:
        """Like doubt(), for state that is in no snapshot. The script may have restored it itself."""
        note = f"not included in any snapshot: {'; '.join(names)}"
        if self._member is None:
            self.inexact(step, note)
        else:
            log.warning("%s", note)
            self._member.restored(Restored(self.generation, step, unprotected=tuple(names)))

    def lost_values(self, step: int, names: Sequence[str]) -> None:
        """Report plain values that training had changed by `step`, and that this process has not got back."""
        if not names or not step:
            return
        if self._member is not None:
            self._member.restored(Restored(self.generation, step, lost=tuple(names)))
        elif not self.identity.rank and (own := users_names(names)):
            log.warning("a restart loses %s", listed(own))

    def changed_data(self, step: int, changes: Sequence[str]) -> None:
        """Report that this launch reads other data after `step` on purpose, which is no inexactness."""
        if self._member is not None:
            self._member.restored(Restored(self.generation, step, data_changes=tuple(changes)))
        elif not self.identity.rank:
            log.warning("the data changes after step %d: %s", step, "; ".join(changes))

    def changed_settings(self, step: int, changes: Sequence[str]) -> None:
        """Record how this launch differs from the checkpoint of `step`. The caller tells the user."""
        if changes and self._member is not None:
            self._member.restored(Restored(self.generation, step, setting_changes=tuple(changes)))

    def done(self, over: bool = True) -> None:
        """Report that all steps are done, so the script may now take any time. `over=False` means more follow."""
        self.over = over
        setup.looping(not over)
        self.notify_agent(done=over)

    def goodbye(self, step: int, ledger: int = 0) -> None:
        """Leave the job. The last step is snapshotted on all ranks."""
        self.leave, self.over = lambda: None, True
        setup.looping(False)
        if self._seat is not None:
            self._seat.late = self.solo and self._overtaken
        if self._member is not None:
            self._member.goodbye(step, ledger)

    def hand_over(self) -> None:
        """Like goodbye(), for a `protect()` script that continues. Its ranks must still restart together."""
        self._interrupt, self._on_retention = lambda: None, lambda keep: None
        if self._seat is not None and self._member is not None:
            self._seat.late = self.solo and self._overtaken
            self._member.interrupt, self._member.on_retention = self._interrupt, self._on_retention

    @staticmethod
    def next_trainer() -> int:
        """The number that the script's next trainer will have."""
        return 1 if Seat.taken is None else Seat.taken.made + 1

    @staticmethod
    def pass_over() -> None:
        """Use up a trainer's number, for a training that had nothing left to do."""
        if os.environ.get(env.AGENT) and (session := Session.from_environment(own_loop=True)).managed:
            setup.resumed()
            session.over = True
            session.notify_agent(passed_over=session.trainer, done=True)

    def guarded[T](self, call: Callable[[], T]) -> T:
        """Return the result of `call`. A ConfigError ends the script through refuse()."""
        try:
            return call()
        except ConfigError as error:
            self.refuse(error)

    def refuse(self, error: ConfigError) -> NoReturn:
        """Under an agent, report the error in one line and exit with code 2. Otherwise raise it."""
        if self._member is None:
            raise error
        self.notify_agent(config_error=str(error), is_transient=isinstance(error, TransientError))
        sys.stdout.flush()
        sys.exit(2)

    def at_success(self, call: Callable[[], None]) -> None:
        """Make this call, instead of any earlier one, when the script has ended without an error."""
        setup.at_success(call)

    def fail(self, reason: str) -> NoReturn:
        """End a job that a restart would not help, with code 1. Without an agent, raise JobFailed."""
        if self._member is None:
            raise JobFailed(reason)
        sys.stdout.flush()
        self.notify_agent(failed=reason)
        sys.exit(1)

    # ---- entering a generation -----------------------------------------------------------------------

    def rejoin(self, rank: StatefulRank, error: Fenced | PeerLost | SnapshotError) -> None:
        """Join the newest generation and resume `rank` in it. Returns once its state is restored."""
        if self._member is None:
            rank.enter(Form(1, (Participant(0, 0, 0, Source("live")),), 0, fresh=True), self._alone(error))
            return
        while True:
            # A bad snapshot is reported too, so that the next generation does not resume from it.
            if isinstance(error, (PeerLost, SnapshotError)) and self.generation and not self._asks:
                self._member.send(Suspect(self.generation, error.message))
            try:
                self._attempt(self._member, rank)
                return
            except (Fenced, PeerLost, SnapshotError) as again:
                error = again.with_traceback(None)

    def _attempt(self, member: Member, rank: StatefulRank) -> None:
        self.lease.renew(Phase.RECOVERING)
        self._leave_generation()
        self.injector.at("join", rank.step)
        self.lease.renew(Phase.WAITING)
        generation = self.generation if self._asks else member.await_fence(self.generation)
        self._asks = False
        # Whatever the outcome of this attempt, only a newer generation can follow it.
        self.generation, self.reason = generation, member.reason
        self._prepare_generation(member)
        join = replace(rank.report(), generation=generation, incarnation=member.identity.incarnation)
        join = replace(join, lacks_heuristics=not registry.has_heuristics())
        formed = member.join(self._with_address(_with_code(join)))
        self.lease.renew(Phase.RECOVERING)
        self.solo, self._overtaken = formed.solo, formed.overtaken
        self.hosts = formed.hosts
        group = self._connect(formed, rank.step)
        self.injector.at("restore", rank.step)
        self.announced = formed.inexact
        member.restored(self.with_changed_code(rank.enter(formed, group)))
        if self._seat is not None and self.identity.own_loop:
            self._seat.trackers.arm()
        if not (formed.solo and formed.overtaken):  # Otherwise the code up to the next trainer is repeated too.
            setup.resumed()
            if not self.identity.own_loop and not formed.solo:
                setup.looping(True)

    def with_changed_code(self, restored: Restored) -> Restored:
        """Name the code that differs from that of the restored state. Within one launch, that stops the job."""
        changes = launch.changes() if restored.sources else ""
        if changes and not launch.is_new():
            if not self.allows("all"):
                self.fail(EDITED_CODE.format(changes))
            note = "; ".join(filter(None, (restored.note, f"the code has changed during the job: {changes}")))
            return replace(restored, note=note, inexact_since=restored.inexact_since or restored.step + 1)
        if launch.is_new() and restored.sources and not self.identity.rank:
            if changes:
                terminal.warning(f"the code has changed since the checkpoint: {changes}")
                self.changed_settings(restored.step, [f"other code: {changes}"])
            if os.environ.get(env.CHECKPOINTS, "") != self.identity.checkpoints and (runs := launch.broken_runs()):
                terminal.warning(NEW_RUNS.format(", ".join(runs)))
        return restored

    def has_successor(self) -> bool:
        """Whether the script's next training has a checkpoint, so that this one is over, whatever has ended it."""
        return bool(self.identity.checkpoints) and launch.has_begun(self.identity.checkpoints, self.trainer + 1)

    def explain_idle_launch(self, step: int, why: str) -> None:
        """Say why a loop has ended without a step, if it has started from the checkpoint of an earlier launch."""
        if launch.is_new() and not self.identity.rank and not self.identity.incarnation and not self.has_successor():
            terminal.warning(f"in this loop, no step was trained: the checkpoint is at step {step}, and {why}")

    # ---- connections to other ranks, which only a Trainer's session has -------------------------------

    def _alone(self, error: BaseException) -> Any:
        """Return the group of a process without an agent, which cannot recover from `error`."""

    def _leave_generation(self) -> None:
        """Close the group of the generation that has ended."""

    def _prepare_generation(self, member: Member) -> None:
        """Create the group of the generation that this rank is about to join."""

    def _with_address(self, join: Join) -> Join:
        """Add how other ranks reach this one."""
        return join

    def _connect(self, formed: Form, step: int) -> Any:
        """Return the group, once it is connected to the generation's ranks."""
