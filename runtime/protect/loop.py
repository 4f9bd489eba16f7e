"""The machinery behind `holdfast.protect()`: joins the job, restores the state, and commits each step.

    construction ──▶ join the job ──▶ agree on the newest step that all ranks have ──▶ restore it
    for step, batch in batches(loader, until)
        the user's step ── optimizer.step() waits until the previous state has been copied
        commit ──▶ the new state is copied while the next step runs (snapshots.py)

The loop adds no collectives. If one rank is lost, all ranks restart and run the script from the top, unless keeper.py
lets them stay. Scripts use the facade in api.py; the framework integrations use this class directly.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import astuple
from typing import Any, Final, TypeVar

import torch
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from holdfast.proto.compat import features
from holdfast.proto.compat.torch_table import TORCH
from holdfast.proto.errors import ConfigError, Fenced, PeerLost
from holdfast.proto.lease import Phase
from holdfast.proto.messages import Form, Join, Keep, Participant, Restored, Source

from .. import startup
from ..comm.group import Group
from ..data.stream import END
from ..device import rng
from ..device.backend import device_of
from ..device.determinism import is_repeatable
from ..recovery.disk import Checkpoints
from ..recovery.foreign import SavedProgress
from ..recovery.memory import Memory
from ..snapshot.mutation_check import refill
from ..state.reserved_memory import release_reserved
from ..trace.writer import Tracer
from .data.epoch_loader import Epochs
from .data.loader import Batches
from .data.worker_seeds import OtherLoaders
from .frameworks.automatic import refuse_unless_supported
from .guard.guard import Guard
from .restart.import_reporter import ImportReporter
from .restart.keeper import RankKeeper
from .snapshot.checkpointing import CheckpointRequest
from .snapshot.external_launcher import ExternalLauncher, connect
from .snapshot.resume_sources import ResumeSources
from .snapshot.sequence import Turn
from .snapshot.snapshots import ScriptSnapshots
from .state import differences
from .state.adapters import layers_of, without_containers
from .state.build import Built
from .state.ddp_buckets import fix_buckets
from .state.deepspeed_state import DeepSpeedState
from .state.objects import tensors_in
from .state.registration import OWN_NAME, Registration, register, register_in_advance
from .state.unprotected import COMMITS, overlooked

ALONE: Final = "the state of this process is not protected: start the script with `holdfast run`"
UNCOMMITTED: Final = 100
"""A loop that has not committed a step after this many optimizer updates gets a warning."""
UNHOOKED: Final = 100
"""A loop on an accelerator that commits this many steps in a row without an optimizer hook gets a warning."""
NOT_DETERMINISTIC: Final = (
    "deterministic algorithms are off: a recovery restores the state exactly, but the steps after it may differ from "
    "an uninterrupted run. Call torch.use_deterministic_algorithms(True) and leave cudnn.benchmark off to prevent that"
)
Batch = TypeVar("Batch")
AnyBatches = TypeVar("AnyBatches", bound=Batches)


class ProtectedLoop:
    """The protected state of one rank, and the loop over its steps. Main thread only."""

    def __init__(
        self, objects: dict[str, Any], *, every: int, disk: CheckpointRequest | None = None, skip: bool = False
    ) -> None:
        """Join the job and restore `objects`. See holdfast.protect() for the arguments and errors."""
        self.memory: dict[str, Any] = {}
        """Values that the user's loop carries from step to step."""
        self.copy_hooks: list[RemovableHandle] = []
        """Optimizer hooks that wait for the snapshot copy. Code that removes them must wait before each update itself.
        """
        self.source = "fresh"
        """Where the initial state came from: "fresh", "memory", "parity" (other hosts' memory) or "disk"."""
        refuse_unless_supported(features.PROTECT, TORCH)
        given, objects = objects.values(), without_containers(objects)
        early = startup.end_setup(given, lambda: register_in_advance(objects))
        self._turn = Turn(disk or CheckpointRequest())
        self._session = session = self._turn.session
        self._guard, self.keeper = Guard(session, skip=skip), RankKeeper(session)
        self._objects = list(objects.values())
        self._imports = ImportReporter(session)
        self._first, self._began = True, time.monotonic()
        self._batches: Batches | None = None
        self._loader: Any = None
        self.other_loaders = OtherLoaders()
        self._formed: Form | None = None  # The generation that restored the state, until the loop resumes.
        self._given: list[Any] = []  # The arguments of protect(), until the search for unprotected state.
        self._loop: Iterator[tuple[int, Any]] | None = None
        self._overlooked: Iterator[list[str]] = iter(())
        self._initial_memory: dict[str, Any] = {}  # `memory` when the loop began.
        self._uncommitted = 0
        self._unhooked = 0  # Steps committed since the last wait_for_copy().
        self._ranks_before = 0  # The world size of the restored state.
        self._inexact_since = 0  # The first step known to differ from an uninterrupted run; 0 for none.
        self._open_epoch: int | None = None
        """The current epoch of a loop over epochs()."""
        self._epoch_count = 0
        """The epoch count at which that loop ends."""
        self._position: Any = None
        self._generators: Any = None
        """The RNG state with which the loop must resume."""
        self._epoch_generators: Any = None
        """The RNG state at the start of the epoch, in a loop over epochs()."""
        self._announces_start = False
        """Whether the loop announces its start. A loop that only calls commit() does not."""
        self._updated = True
        """Whether an optimizer has stepped since the last snapshot. Always true without optimizer hooks."""
        session.guarded(lambda: self._set_up(objects, every, early))

    def _set_up(self, objects: dict[str, Any], every: int, early: Registration | None) -> None:
        """Register the state, join the job, and restore the state if there is one. Raises ConfigError."""
        session = self._session
        self._turn.begin(self._objects, self._release)
        self._device = device = device_of(tensors_in(objects.values()))
        session.lease.watch(device.device)
        self._external = others = self._connect(self._turn.disk)
        session.check_faults()
        registered = early or register(objects, session.identity, others.near if others else None)
        self._state = state = registered.state
        state.keep(OWN_NAME, self)
        report_holds = session.holds if others is None else others.holds
        self._snapshots = ScriptSnapshots(state, session, device, every=every, tell=report_holds)
        self._snapshots.reserve()
        self._tracer = Tracer.from_environment(state, self._snapshots, session.trainer)
        self._memory = Memory(state, self._snapshots, session)
        self._checkpoints = Checkpoints(state, session, lambda: state.setup(initialized=not registered.built))
        self._sources = ResumeSources(state, self._snapshots, self._checkpoints, session, device.device)
        self._register_hooks(self._objects)
        self._guard.attach(state, self._snapshots, self._objects)
        if isinstance(state, DeepSpeedState):
            self.keeper.refuse("trains with DeepSpeed")
        self.keeper.attach(state, self._snapshots, self._objects, traced=self._tracer is not None)
        self._guard.interrupt = self.keeper.check
        session.on_keep(self._on_keep)
        if others is not None:
            others.on_keep, others.copied = self._snapshots.kept, self._snapshots.copied
        session.begin()
        self._join(registered.built)

    def look_for_unprotected(self, given: Iterable[Any]) -> None:
        """Warn during the job's first commits about state that is not among the `given` objects."""
        self._given = [] if self.step >= COMMITS else list(given)

    def _on_keep(self, keep: Keep) -> None:
        """Handle the coordinator's reply to a snapshot, on any thread. Its verdict is stored in later checkpoints."""
        self._inexact_since = self._inexact_since or keep.inexact_since
        self._snapshots.kept(keep)

    def _register_hooks(self, objects: list[Any]) -> None:
        """Register the hooks that observe optimizer updates and DDP wrappers that are created later."""
        self._modules = [value for value in objects if isinstance(value, torch.nn.Module)]
        self._wrapper_hook = register_module_module_registration_hook(self._refuse_later_wrapper)
        optimizers = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        # An optimizer wrapper may have no hooks, or never call them.
        layers = [layer for one in optimizers for layer in layers_of(one) if "_optimizer_step_pre_hooks" in vars(layer)]
        self.copy_hooks = [layer.register_step_pre_hook(self.wait_for_copy) for layer in layers]
        self.copy_hooks += self._state.hook_updates(self.wait_for_copy)
        self._updated = not self.copy_hooks

    def _release(self) -> None:
        """Release everything but the final snapshot, because the script's next loop begins."""
        for hook in (self._wrapper_hook, *self.copy_hooks):
            hook.remove()
        self._guard.detach()
        self._snapshots.leave()

    def _connect(self, disk: CheckpointRequest) -> ExternalLauncher | None:
        """Configure checkpoints, and connect to the other ranks if there is no agent. Raises ConfigError."""
        session = self._session
        given, session.identity = session.identity, disk.applied_to(session.identity)
        self._own_resume = session.identity.resume != given.resume  # Otherwise the launcher logs the resume.
        session.checkpoints(disk.every, disk.compression)
        return None if session.managed else connect(session, self._device.device, disk)

    @property
    def step(self) -> int:
        """See Protected.step."""
        return self._state.step

    @property
    def safe_step(self) -> int:
        """See Protected.safe_step."""
        return self._snapshots.durability.reached()

    @property
    def is_first_process(self) -> bool:
        """Whether no earlier process of this rank has been in this loop."""
        return not self._session.identity.incarnation

    def batches(self, loader: Iterable[Any], until: int | None = None) -> Iterator[tuple[int, Any]]:
        """See Protected.batches()."""
        self._loop = self._rest_of_epoch(loader) if until is None else self._until(loader, until)
        return self._loop

    def _until(self, loader: Iterable[Any], until: int) -> Iterator[tuple[int, Any]]:
        batches = self.track_position(lambda: Batches(loader, self._device.device))
        for step in self.steps(until):
            yield step, self.note_batch(self._session.guarded(lambda: next(batches)))

    def epochs(self, until: int) -> Iterator[int]:
        """See Protected.epochs()."""
        if self._epoch_generators is not None:
            rng.restore(self._epoch_generators, self._device.devices)
        self._epoch_count = until
        self.other_loaders.loop_begins()
        for epoch in (one for one in range(until) if one >= self.epoch):
            self._open_epoch, self._epoch_generators = epoch, rng.capture(self._device.devices)
            yield epoch
        self._overlooked = iter(())
        self.keeper.refuse("has finished its loop")
        self._session.done()

    def _rest_of_epoch(self, loader: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        epoch = self._current_epoch()
        if self._batches is None or self._loader is not loader:
            self._loader = loader
            self.track_position(lambda: Batches(loader, self._device.device)).counted_by_script = True
        batches = self._batches
        assert batches is not None
        if epoch < batches.epoch:  # Only the loader shows in which epoch another framework's checkpoint is.
            return
        batches.begin(epoch)
        self._resume()
        while True:
            self.recover(epoch)
            while (batch := self._session.guarded(batches.within)) is not END:
                for step in self._run_step():
                    yield step, self.note_batch(batch)
                self.recover(epoch)
            if self.keeper.completes(lambda: self._end_epoch(epoch)):
                return

    def _current_epoch(self) -> int:
        if self._open_epoch is None:
            self._session.refuse(
                ConfigError("run.batches(loader) needs `until`, or a loop over run.epochs(N) around it")
            )
        return self._open_epoch

    def _end_epoch(self, epoch: int) -> None:
        if self._first:
            self.notify(f"epoch {epoch} has no batch left: the loop body does not run, so only run.memory is restored")
        if epoch + 1 < self._epoch_count:
            self._snapshots.wait_before_update()  # The code after the epoch may change the state.
        else:
            self._guard.ends()
            self._snapshots.complete()

    def track_position(self, make: Callable[[], AnyBatches], batches_per_step: int = 1) -> AnyBatches:
        """Create the batch iterator with `make`, move it to the restored position, and snapshot its position."""
        if self._batches is not None:
            self._session.refuse(
                ConfigError(
                    "run.batches() was already called: a script can have only one training loop and one loader. For "
                    "epochs, write `for epoch in run.epochs(N): for step, batch in run.batches(loader): ...`"
                )
            )
        batches: AnyBatches = self._session.guarded(make)
        self._batches = batches
        self._sources.move(batches, self._position, batches_per_step)
        return batches

    def note_batch(self, batch: Batch) -> Batch:
        """Include a batch of the current step in the step's fingerprint, and return it."""
        self._snapshots.reporter.note_batch(batch)
        return batch

    def inexact(self, why: str) -> None:
        """Report that the steps after the restored one may differ from an uninterrupted run."""
        self._session.inexact(self.step, why)

    def undo_setup(self) -> None:
        """Undo changes made by the setup code after a restart: the restored state already includes their effect."""
        self._sources.announce(self.notify)
        formed, self._formed = self._formed, None
        if formed is None:
            return
        if changed := self._state.changed():
            if shown := [name for name in changed if not self._state.objects.is_implicit(name)]:
                names = ", ".join("run.memory" if name == "run" else name for name in shown[:3])
                self.notify(f"changed before the loop resumed, and reset to step {self.step}: {names}")
            self._memory.restore(formed)
            self._checkpoints.restore(formed)
            self._session.lease.renew(Phase.SCRIPT)
        self._state.gather()
        self._report_unprotected([*self._state.set_attributes(), *self._state.objects.unrestored()])
        self._state.unmark()

    def _report_unprotected(self, names: list[str]) -> None:
        if names:
            self.inexact(f"not included in any snapshot: {'; '.join(names)}")

    def restore_rng(self) -> None:
        """Undo the setup code's changes, and restore the RNG state to discard the random numbers that it drew."""
        self.undo_setup()
        if self._first:
            self._guard.starts()
        if self._generators is not None:
            rng.restore(self._generators, self._device.devices)
        if self._tracer is not None:
            self._tracer.resumed()

    def wait_for_copy(self, *_: Any) -> None:
        """Wait until the snapshot copy is complete, because an optimizer is about to change the state."""
        self._updated, self._unhooked = True, 0
        self._snapshots.wait_before_update()
        self.keeper.check()
        self._guard.updating(self._batches)
        if self._first and not self._announces_start:
            self._uncommitted += 1
            if self._uncommitted == UNCOMMITTED:
                self.notify(
                    f"nothing is protected: no step was committed in {UNCOMMITTED} optimizer updates. Loop over "
                    "run.batches(), or call run.commit() after each step"
                )

    @property
    def epoch(self) -> int:
        """See Protected.epoch."""
        if self._batches is not None:
            return self._batches.epoch
        return int(self._position["epoch"]) if self._position is not None else 0

    @property
    def batch(self) -> int:
        """See Protected.batch."""
        return self._batches.taken - 1 if self._batches is not None else -1

    def steps(self, until: int) -> Iterator[int]:
        """See Protected.steps()."""
        if self.step > until:  # The job is already in a later loop of the script, if there is one.
            self._session.done()
            return
        self._resume()
        self._session.lease.describe(until)
        while True:
            self.recover()
            if self.step < until and not self._session.solo:
                yield from self._run_step()
            elif self.keeper.completes(self.end):
                return

    def _resume(self) -> None:
        """Resume from the restored state. Later loops of the script continue from this one."""
        self._session.done(over=False)
        self._initial_memory = dict(self.memory)
        self.other_loaders.loop_begins()
        self.restore_rng()
        self._announces_start, self._generators = True, None
        self.keeper.loop_begins()

    def _run_step(self) -> Iterator[int]:
        self._turn.may_train()
        number = self.step
        with self.keeper.step():
            yield number
        if self.step == number:
            self.keeper.completes(lambda: self._commit(math.nan, keep=self._updated))

    def recover(self, epoch: int | None = None) -> None:
        """If another rank's loss has interrupted this one, rejoin and restore in place. The loop is in `epoch`."""
        if not self.keeper.lost:
            return
        batches = self._batches
        with self.keeper.rejoining():
            self.keeper.leave_step("" if batches is None or batches.rewinds else "has a loader that cannot go back")
            self.memory.clear()
            self.memory.update(self._initial_memory)
            self._session.rejoin(self, Fenced(self._session.generation, "another rank was lost"))
            self._start_generation()
            if batches is not None:
                batches.load_state_dict(self._position)
            self._generators = rng.capture(self._device.devices) if isinstance(batches, Epochs) else None
            if epoch is not None and epoch != self.epoch:
                self.keeper.give_up("would have to go back to an earlier epoch")
            self._report_unprotected([*self._state.outside.names, *self._state.set_attributes()])
        self._formed, self._first, self._updated, self._began = None, True, not self.copy_hooks, time.monotonic()
        self._session.lease.renew(Phase.SCRIPT)

    def end(self) -> None:
        """See Protected.end()."""
        self._overlooked = iter(())  # Dropping the generator removes its hooks.
        self._guard.ends()
        self._snapshots.complete()
        self.keeper.check()
        self.keeper.refuse("has finished its loop")
        self._session.done()

    def commit(self, loss: float = math.nan, metrics: dict[str, float] | None = None) -> None:
        """See Protected.commit()."""
        if not self.keeper.discards_step:
            self._state.metrics = (self.step + 1, metrics or {})
            self._commit(loss, keep=True)

    def _commit(self, loss: float, *, keep: bool) -> None:
        """Count a step, and snapshot it if `keep` is true.

        `keep` is false for steps that only accumulate gradients. Such steps are recomputed after a failure.
        """
        session, state, snapshots = self._session, self._state, self._snapshots
        self._turn.may_train()
        keep = keep and state.admits_snapshot()
        session.injector.at("commit", state.step + 1)
        self.keeper.committing()
        if self._first:
            self._first_commit()
        if others := [name for name in next(self._overlooked, ()) if name not in state.outside.names]:
            self.notify(
                f"protect() was not given {', '.join(others)}: this state resets after a failure, which changes the "
                "results"
            )
            state.outside.names += others
        if (line := differences.line()) and not (self._first and self.source in ("memory", "parity")):
            self.notify(line)
        state.outside.look()
        self._count_unhooked()
        if keep:
            snapshots.wait_before_update()  # Normally already copied, unless no optimizer has stepped since.
        self._guard.committing(loss, self._batches, updated=keep)
        if keep:
            session.lease.set_snapshot_pending(
                True
            )  # Before the step is reported, so that observers wait for its copy.
        state.step, state.born = state.step + 1, session.generation
        now = time.monotonic()
        session.lease.committed(state.step, loss, now - self._began, 0, session.trainer)
        durability, self._began = snapshots.durability, now
        session.committed(state.step, loss, durability, first=self._first, alarm=snapshots.redundancy.alarm())
        self._first = False
        if keep:
            session.guarded(lambda: snapshots.begin(state.step))
            self._updated = not self.copy_hooks
            if snapshots.settled:
                session.lease.set_snapshot_pending(False)
        if self._tracer is not None:
            self._tracer.committed(loss, self.end)
        state.gradients.next_step()
        session.stopping.border()  # Not earlier: another rank's loop may already have continued past this step.
        session.lease.renew(Phase.SCRIPT)
        session.injector.at("user", state.step + 1)

    def _first_commit(self) -> None:
        """Start the search for unprotected state, now that the script has created everything that it trains with."""
        self._imports.report()
        self._sources.announce(self.notify)
        self._formed, given, self._given = None, self._given, []
        self._state.unmark()
        if given:
            self._overlooked = overlooked([*given, *self._turn.trained_with], self.memory, self._loop, self._batches)
        moved = {tensor.device for tensor in tensors_in(self._modules)} - {*self._device.devices, torch.device("cpu")}
        if moved and (name := "the generator of a device") not in self._state.outside.names:
            self.notify(f"a module moved to {min(map(str, moved))} after protect(): move it first, to protect {name}")
            self._state.outside.names.append(name)

    def _count_unhooked(self) -> None:
        """Warn once if updates seem to bypass the optimizer's hooks, as the replay of a CUDA graph does."""
        self._unhooked += 1
        if self._unhooked == UNHOOKED + 1 and self.copy_hooks and self._device.device.type != "cpu":
            self.notify(
                f"no optimizer.step() was seen in {UNHOOKED} steps, so snapshots may be missing or torn. If a CUDA "
                "graph updates the weights, call run.wait_for_copy() before each replay"
            )

    def _refuse_later_wrapper(self, wrapper: torch.nn.Module, name: str, module: torch.nn.Module | None) -> None:
        """Refuse a later DDP wrapper, which would overwrite restored buffers with rank 0's and rebuild buckets."""
        is_ours = isinstance(wrapper, DistributedDataParallel) and any(module is one for one in self._modules)
        if is_ours and not self._session.over:
            self._session.refuse(
                ConfigError("call protect() after DistributedDataParallel(model), and pass it the wrapped model")
            )

    def notify(self, text: str) -> None:
        """Print a message for the user, on rank 0 only."""
        if not self._session.identity.rank:
            print(f"holdfast: {text}", file=sys.stderr)

    # ---- the loop's own state -------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """`memory`, the position in the data, and the loop's bookkeeping."""
        data = self._batches.state_dict() if self._batches is not None else self._position
        loop = {"told": self._announces_start, "turn": self._epoch_generators, "inexact_since": self._inexact_since}
        loop["worker_seeds"], loop["nonfinite"] = self.other_loaders.state_dict(), self._guard.by_design
        loop["replaced"] = [name for name, first in self._initial_memory.items() if self.memory.get(name) is not first]
        return {"memory": self.memory, "data": data, "ranks": self._session.identity.world_size, **loop}

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with which the loop resumes from another framework's checkpoint."""
        data = {"epoch": 0, "foreign": astuple(progress)}
        return {**self.state_dict(), "data": data, "turn": rng.capture(self._device.devices)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        for name, kept in state["memory"].items():
            self.memory[name] = kept if name in state.get("replaced", ()) else refill(self.memory.get(name), kept)
        self.other_loaders.load_state_dict(state.get("worker_seeds"))
        self._announces_start, self._epoch_generators = state.get("told", False), state.get("turn")
        self._position, before, now = state["data"], state["ranks"], self._session.identity.world_size
        self._ranks_before, self._inexact_since = before, state.get("inexact_since", 0)
        self._guard.by_design = state.get("nonfinite") if before == now else None  # Other shards, other tensors.
        if before != now and self._position is not None:  # Earlier releases have not recorded the loader's layout.
            self._position = {"ranks": before, **self._position}

    # ---- joining a generation (session.StatefulRank) --------------------------------------------------

    def _join(self, built: list[Built]) -> None:
        identity, found = self._session.identity, rng.capture(self._device.devices)
        if self._session.managed:
            self._session.rejoin(self, PeerLost("start"))
            self._imports.report()
        elif self._external is not None:
            self._sources.restore_without_agent(self._external, lambda formed: self.enter(formed, None))
        else:
            self.notify(ALONE)
            self.enter(Form(1, (Participant(0, 0, 0, Source("live")),), 0, fresh=True), None)
        if not self._ranks_before:  # No state was restored.
            if self._session.trainer == 1:  # The setup of a later loop always runs with the other ranks.
                startup.check_fresh_start()
            for model in built:
                model.initialize([] if self.keeper.reconnected else self._state.replicated)
        else:
            self._state.gather()
        release_reserved()
        self._start_generation()
        self.keeper.joined()
        if not identity.incarnation and not is_repeatable(self._device.device):
            self.notify(NOT_DETERMINISTIC)
        if self.source == "disk" and self._own_resume:
            self.notify(f"resuming from step {self.step} in {identity.checkpoints}")
        if self.step:
            self._generators = rng.capture(self._device.devices)
            if (
                self._announces_start
            ):  # Setup code, such as a data split, must draw the same numbers as in the first run.
                rng.restore(found, self._device.devices)
            self._report_unprotected(
                [
                    *self._state.outside.names,
                    *([] if self._announces_start or self._position else self._state.set_attributes()),
                ]
            )
            self._state.mark()
        if self._tracer is not None:
            self._tracer.await_forward()
        self._session.lease.renew(Phase.SCRIPT)
        self._began = time.monotonic()

    def _start_generation(self) -> None:
        """Run the collectives that follow a join, in new processes and in those that have kept running alike."""
        self.keeper.start_again()
        for wrapper in self._state.replicated:  # After the join, so that no rank waits long in the collective.
            fix_buckets(wrapper)
        self._guard.starts()

    def report(self) -> Join:
        """Describe the states that this process can resume from. Its live state counts only when the job starts."""
        self.keeper.offer()
        return self._sources.report(live=not self.keeper.lost)

    def enter(self, formed: Form, group: Group | None) -> Restored:
        """Restore the state that the generation resumes from."""
        self.keeper.connect(formed, self._device.device)
        self._snapshots.redundancy.placement = formed.placement
        self._state.partition = formed.partition.number
        if formed.fresh:
            self._state.step = 0
            sources = []
        else:
            sources = self._memory.restore(formed) + self._checkpoints.restore(formed)
            self._formed = formed
        self._session.lease.joined(formed.generation, formed.resume_step)
        self._snapshots.resume_from_step(formed.resume_step, formed.kept.number)
        self._snapshots.suspect_step = formed.suspect_step
        self._guard.entered(formed)
        source_kinds = {source.kind for source in sources}
        self.source = next(
            (kind for kind in ("disk", "parity") if kind in source_kinds), "memory" if self.step else "fresh"
        )
        note, ranks = "", self._session.identity.world_size
        if formed.partition.number and self._ranks_before != ranks:
            note = f"the world size is now {ranks}, so batches, random numbers and sums of gradients differ"
            self._inexact_since = self._inexact_since or self.step + 1
        return Restored(formed.generation, formed.resume_step, tuple(sources), note, self._inexact_since)
