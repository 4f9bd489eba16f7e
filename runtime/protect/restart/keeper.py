"""Keeps a healthy rank of a `protect()` script running while another one is replaced (`--keep-ranks`).

    session thread   Fence ─▶ abort the groups
    main thread      the step raises into guard() ─▶ recover(): reset, join, connect, restore ─▶ the same batch again
    a replacement    setup from the record ─▶ join, connect, restore ─▶ no collectives until its loop begins

launcher/coordinator/script/kept_ranks.py restarts all ranks if one of them reports that it cannot stay. Invariants:

* No step is committed after the fence, and no state is snapshotted whose kernels may have been running at the abort.
  An aborted NCCL kernel ends without an error, so the absence of an exception proves nothing.
* A peer that is not fenced yet may snapshot such a state, so the aborting rank's part of that step must exist nowhere.
  A rank therefore aborts a GPU's groups only once all steps that earlier generations have left are snapshotted again.
* A rank that cannot rejoin reports that and waits to be ended. It never returns to the script.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn

import torch
from torch.distributed import PrefixStore, TCPStore

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import CannotStay, CanStay, Form
from holdfast.proto.net.address import join, split

from ...base import torch_compat
from ...base.compat import features
from ...base.compat.torch_table import TORCH
from ...base.rank.excepthook import follows_loss
from ...base.rank.session import Session
from ...base.requirements import torch_classes_in
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.writer import Snapshots
from ..snapshot.retention import ScriptRetention
from ..snapshot.snapshotter import Snapshotter
from ..state.script_state import ScriptState
from .groups.registry import GroupAborted, ProcessGroups
from .initial_state import InitialState
from .interrupted_step import BroadcastBuffers, discard_step, overlooked_wrapper, why_not_discardable

log = logging.getLogger(__name__)

REJOIN_S: Final = 60.0
END_S: Final = 600.0
POLL_S: Final = 0.05
CHANGED_BUFFER: Final = "has changed a non-persistent buffer that DDP broadcasts"


def rejoin_timeout_s() -> float:
    """How long the coordinator waits for a healthy rank to rejoin. Raises ConfigError."""
    text = os.environ.get(env.REJOIN_TIMEOUT) or str(REJOIN_S)
    try:
        if 0 < (seconds := float(text)) < math.inf:
            return seconds
    except ValueError:
        pass
    raise ConfigError(f"{env.REJOIN_TIMEOUT} must be a positive number of seconds, got {text!r}")


class RankKeeper:
    """One rank's part in a replacement. Without --keep-ranks it does nothing. Main thread only, unless noted."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._groups = ProcessGroups.installed if session.managed and os.environ.get(env.KEEP_RANKS) else None
        self._refusal = ""
        self._stepping = False  # Whether the loop's body is running.
        self._guards = 0  # The open guards in that body.
        self._guarded = self._looping = False
        self._searched = False  # Whether a process of this job has looked for wrappers that are not protected.
        self._initial: InitialState | None = None
        self._operations = 0  # The groups' count when protect() returned.
        self._formed: Form | None = None
        self._superseded = NO_STEP
        self._buffers = BroadcastBuffers()

    def attach(
        self,
        state: ScriptState,
        snapshots: Snapshots,
        snapshotter: Snapshotter,
        retention: ScriptRetention,
        objects: list[Any],
        *,
        traced: bool,
    ) -> None:
        """Begin to follow the fences. Call before session.begin(), and after `snapshots.admits` is set."""
        self._state = state
        self._retention = retention
        self._snapshots = snapshots
        self._snapshotter = snapshotter
        self._objects = objects
        if self._groups is None:
            return
        TORCH.require(features.KEEP_RANKS, torch_classes_in(objects))
        self._patience_s, self._param_groups = rejoin_timeout_s(), len(state.param_groups)
        if self._session.trainer > 1:
            self.refuse("has finished its first training loop")
        if reason := "is being traced" if traced else why_not_discardable(objects):
            self.refuse(reason)
        admits = snapshots.admits
        snapshots.admits = lambda job: self._is_clean(job) and admits(job)
        self._retention.interrupted = lambda: self.lost
        self._session.on_fence(self._on_fence)
        self._session.on_uncaught(self._on_uncaught)

    @property
    def active(self) -> bool:
        """Whether this process would stay if another rank were lost now."""
        return self._groups is not None and not self._refusal

    @property
    def lost(self) -> bool:
        """Whether another rank's loss has interrupted this one, which has not rejoined yet (any thread)."""
        return self._groups is not None and (self._groups.aborted or (self.active and self._session.fenced))

    @property
    def reconnected(self) -> bool:
        """Whether some ranks of this generation have kept running."""
        return self._formed is not None and bool(self._formed.store)

    @property
    def discards_step(self) -> bool:
        """Whether the rest of a loop's body is running after its guard has caught the interruption."""
        return self._stepping and not self._guards and self._guarded and self.lost

    def check(self) -> None:
        """Raise GroupAborted if this rank has been interrupted."""
        if self.lost:
            raise GroupAborted("the step was interrupted because another rank was lost")

    def refuse(self, reason: str) -> None:
        """Have all ranks restarted at the next failure. `reason` continues the words "rank N"."""
        if self.active:
            self._refusal, self._initial = reason, None
            self._session.send(CannotStay(self._session.generation, reason))

    def give_up(self, reason: str) -> NoReturn:
        """Have all ranks restarted now, and wait for that."""
        session, until = self._session, time.monotonic() + END_S
        session.notify_agent(rejoining=True)
        session.send(CannotStay(session.generation, reason, waits=True))
        while time.monotonic() < until:
            session.lease.renew(Phase.WAITING)
            threading.Event().wait(POLL_S)
        os._exit(1)

    # ---- other threads --------------------------------------------------------------------------------

    def _on_fence(self) -> None:
        self._snapshotter.on_fence()
        if self._groups is not None and self.active and self._session.fenced:
            self._session.notify_agent(rejoining=True)  # An exit would now be a consequence of the other loss.
            if self._snapshots.durability.sealed < self._superseded:
                why = "was still repeating the steps of the previous recovery"
                self._session.send(CannotStay(self._session.generation, why, waits=True))
            else:
                self._groups.abort()
            self._retention.wake()

    def _is_clean(self, job: CopyJob) -> bool:
        """Whether the device had computed the job's state before any abort. On the CPU, the commit has shown that."""
        events = [event for event in (job.mark or {}).values() if event is not None]
        for event in events:
            event.synchronize()
        return not (events and self._groups is not None and self._groups.aborted)

    # ---- the loop -------------------------------------------------------------------------------------

    def joined(self) -> None:
        """Call when protect() is about to return."""
        if self._groups is not None:
            self._operations = self._groups.operations
            self._groups.catching_up = self._searched = self.reconnected

    def loop_begins(self, *, copies: bool = True) -> None:
        """Call when the setup code has run. With `copies`, the loop can return to its state at step 0."""
        if self._groups is None or self._looping:
            return
        replaces, self._groups.catching_up, self._looping = self._groups.catching_up, False, True
        if self._groups.operations != self._operations:
            self.refuse("communicates between protect() and its loop")
        if self.active:
            self._buffers = BroadcastBuffers(self._state.replicated)
        if copies and self.active and not self._state.step:
            self._initial = InitialState(self._state)
            if not self._initial.publish(expected=replaces):
                self.give_up("has another initial state than its first process")

    @contextmanager
    def step(self) -> Iterator[None]:
        """The context of the loop's body, in which guard() has an effect."""
        self._stepping = True
        try:
            yield
        finally:
            self._stepping = False

    @contextmanager
    def guard(self) -> Iterator[None]:
        """See Protected.guard()."""
        if not self._stepping or self._groups is None:
            yield
            return
        self._guarded, self._guards = True, self._guards + 1
        try:
            yield
        except Exception as error:
            if self._guards > 1 or not self._is_consequence(error):
                raise
        finally:
            self._guards -= 1

    def repeat(self, body: Callable[[], object], recover: Callable[[], object]) -> None:
        """Run a part of a framework's loop in a guard. If it is interrupted, call `recover` and run it again."""
        self.loop_begins(copies=False)
        while True:
            if not self.lost:
                with self.step(), self.guard():
                    body()
            if not self.lost:
                return
            recover()

    def completes(self, call: Callable[[], object]) -> bool:
        """Run Holdfast's own code between two steps. Returns False if another rank's loss has interrupted it."""
        try:
            self.check()
            call()
        except GroupAborted:
            if not self.lost:
                raise
        return not self.lost

    def committing(self) -> None:
        """Call before a step is counted. Raises GroupAborted."""
        self.check()
        if not self.active:
            return
        if not self._guarded:
            self.refuse("runs its steps without run.guard()")
        elif reason := self._why_not_replaceable():
            self.refuse(reason)
        elif self._snapshots.durability.sealed > 0:
            self._initial = None

    def _why_not_replaceable(self) -> str:
        """What the script has created that a new process would not have in the same state; empty for nothing."""
        if self._groups is not None and self._groups.grown:
            return "has created a process group after protect()"
        searched, self._searched = self._searched, True
        if not searched and self._buffers.are_modified():  # for example, a cache that the first forward pass fills
            return CHANGED_BUFFER
        return "" if searched else overlooked_wrapper(self._objects)

    def _is_consequence(self, error: BaseException) -> bool:
        if self.active and not self.lost:
            follows_loss(error, self._session.fenced_soon)
        return self.lost

    def _on_uncaught(self, error: BaseException) -> None:
        if self._groups is not None and self._groups.catching_up and isinstance(error, GroupAborted):
            self.give_up("communicates between protect() and its loop")
        if self._is_consequence(error):
            self.give_up("was interrupted outside run.guard()")

    # ---- joining a generation -------------------------------------------------------------------------

    def offer(self) -> None:
        """Tell the coordinator whether this process can stay. Call before each Join."""
        if (groups := self._groups) is None:
            return
        if groups.unusable:
            self.refuse(f"cannot run its setup alone, because {groups.unusable}")
        if not self._snapshots.enabled:
            self.refuse("takes no snapshots")
        store = join(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])) if groups.alone else ""
        self._session.send(CanStay(self._session.generation, self._patience_s, store))

    def connect(self, formed: Form, device: torch.device) -> None:
        """Connect the groups through the generation's store, if the other ranks do. Collective."""
        if (groups := self._groups) is None:
            return
        self._formed = formed
        self._superseded = NO_STEP if device.type == "cpu" else formed.superseded_step
        if not formed.store:
            if groups.alone or groups.aborted:
                self.give_up("was not told where the other ranks meet")
            return
        if len(formed.ranks) != self._session.identity.world_size:
            self.give_up("was started with another world size")
        self._session.lease.renew(Phase.WAITING)
        with self.rejoining():
            if groups.alone:  # The setup may have left a module unsharded, which the other ranks no longer have.
                torch_compat.reset_fsdp()
            if device.type != "cpu":
                torch.accelerator.synchronize(device)  # Aborted kernels must not write after the restore.
                self._buffers.restore()
            self._session.injector.at("build", self._state.step)
            store = TCPStore(*split(formed.store), is_master=False)
            groups.connect(PrefixStore(f"generation {formed.generation}", store))
        self._session.lease.renew(Phase.RECOVERING)
        self._session.notify_agent(rejoining=False)

    def start_again(self) -> None:
        """Give a replacement DDP's initial weights, and a survivor its initial state, if no step exists. Collective."""
        if self._formed is None or not (self._formed.store and self._formed.fresh):
            return
        if self._looping and self._initial is None:
            self.give_up("has no snapshot to return to")
        InitialState.share(self._state, self._initial)

    @contextmanager
    def rejoining(self) -> Iterator[None]:
        """A context in which any error restarts all ranks."""
        try:
            yield
        except Exception as error:
            log.info("cannot rejoin", exc_info=True)
            self.give_up(f"could not rejoin: {type(error).__name__}: {str(error).partition(chr(10))[0][:200]}")

    def leave_step(self, doubt: str) -> None:
        """Discard the interrupted step. `doubt` says why the loader cannot go back, if it cannot."""
        if reason := self._refusal or doubt or self._why_not_replaceable():
            self.give_up(reason)
        if len(self._state.param_groups) != self._param_groups:
            self.give_up("has added a parameter group to an optimizer")
        if self._buffers.are_replaced():
            self.give_up(CHANGED_BUFFER)
        self._snapshotter.abandon()
        discard_step(self._objects)
        self._state.gradients.next_step()
        self._state.unmark()
