"""`holdfast.protect()`: a training loop of the user's own goes on at the last committed step after any failure.

    protect(model, optimizer, ...) ──▶ join ▸ Form: the newest step that all hold ▸ restore
    for step, batch in run.batches(loader, until)
        the user's step ── optimizer.step() waits until the state before it is copied
        commit ──▶ the new state is copied behind the next step (snapshots.py)

No collective and no call of ours waits in the loop. A process does not outlive its generation: if one rank is lost, all
start anew and come here again. Not here: what the state is (state.py), the data's position (batches.py).
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

import torch
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages import Form, HeldBefore, Join, Keep, Participant, Restored, Source

from ..comm.group import Group
from ..device import rng
from ..device.backend import choose_device, numerics_identity
from ..rank.session import Session
from ..recovery.disk import Checkpoints
from ..recovery.memory import Memory
from ..snapshot.mutation_check import refill
from ..trace.writer import Tracer
from . import differences
from .build import Built, claim
from .checkpointing import CheckpointRequest
from .data.epoch_loader import Epochs
from .data.introspection import READ_AGAIN
from .data.loader import END, Batches
from .data.worker_seeds import OtherLoaders
from .ddp_buckets import fix_buckets
from .external_launcher import Foreign, connect
from .snapshots import ScriptSnapshots
from .state import ScriptState
from .state_adapters import layers_of
from .unprotected_state import COMMITS, overlooked

FEW_MODULES: Final = 100
"""So many are imported in a tenth of a second."""
ALONE: Final = "nothing keeps the state of this process: start the script with `holdfast run`"
UNCOMMITTED: Final = 100
"""Updates after which a loop that has not committed any step is taken for one that never will."""
Batch = TypeVar("Batch")
AnyBatches = TypeVar("AnyBatches", bound=Batches)


class Protected:
    """What protect() returns: where the job is, and the loop over its steps. Main thread only."""

    def __init__(self, objects: dict[str, Any], *, every: int, disk: CheckpointRequest | None = None) -> None:
        """See protect()."""
        self.memory: dict[str, Any] = {}
        """What the loop remembers from step to step: numbers, text, tensors, lists and dictionaries of them."""
        self.fences: list[RemovableHandle] = []
        """Hooks that call fence() when optimizer.step() begins: whoever removes them calls it in time."""
        self.source = "fresh"
        """What the state at the start came from: "fresh", "memory", "parity" (other hosts' memory) or "disk"."""
        self._session = session = Session.from_environment(together=True)
        self._first, self._began = True, time.monotonic()
        self._batches: Batches | None = None
        self._loader: Any = None
        self.other_loaders = OtherLoaders()
        self._formed: Form | None = None  # what the state was restored by, until the loop goes on
        self._given: list[Any] = []  # to protect(), until we have looked for what was not
        self._loop: Iterator[tuple[int, Any]] | None = None
        self._overlooked: Iterator[list[str]] = iter(())
        self._at_first: dict[str, Any] = {}  # `memory` as the loop began
        self._uncommitted = 0
        self._ranks_before = 0  # world size of the state that was loaded
        self._inexact_since = 0  # first step that is known to differ from an unbroken run's; 0: none
        self._within: int | None = None
        """The epoch that the loop over epochs() is in."""
        self._last = 0
        """Where that loop ends."""
        self._position: Any = None
        self._generators: Any = None
        """Where the random generators are as the loop goes on."""
        self._turn: Any = None
        """Where they were as the epoch began, in a loop over epochs."""
        self._told = False
        """Whether we hear when the loop begins; of one that only calls commit() we do not."""
        self._updated = True
        """Whether an optimizer has stepped since the last state that was kept, if there are any."""
        session.guarded(lambda: self._set_up(objects, every, disk or CheckpointRequest()))

    def _set_up(self, objects: dict[str, Any], every: int, disk: CheckpointRequest) -> None:
        """Register the state, join the job, and restore the state if there is one. Raises ConfigError."""
        session = self._session
        if session.trainer > 1:
            raise ConfigError("protect() was called before: give it all modules, optimizers and others at once")
        self._device = device = choose_device(None, session.identity.local_rank)
        self._others = others = self._meet(disk)
        session.check_faults()
        identity = session.identity
        built = claim(value for value in objects.values() if isinstance(value, torch.nn.Module))
        own = {**objects, "run": self}
        ranks = {"rank": identity.rank, "world_size": identity.world_size}
        near, parity = others.near if others else None, bool(identity.protector)
        self._state = state = ScriptState(own, device=device.device, near=near, parity=parity, **ranks)
        self._compute = numerics_identity(None, device.device)
        tell = session.holds if others is None else others.holds
        self._snapshots = ScriptSnapshots(state, session, device, every=every, tell=tell)
        self._snapshots.reserve()
        self._tracer = Tracer.from_environment(state, self._snapshots)
        self._memory = Memory(state, self._snapshots, session)
        self._checkpoints = Checkpoints(state, session)
        self._hook(list(objects.values()))
        session.on_keep(self._kept)
        if others is not None:
            others.on_keep, others.copied = self._snapshots.kept, self._snapshots.copied
        session.begin()
        self._join(built)

    def _kept(self, keep: Keep) -> None:
        """The coordinator's answer to a snapshot (any thread). What it found goes into checkpoints with the state."""
        self._inexact_since = self._inexact_since or keep.inexact_since
        self._snapshots.kept(keep)

    def _hook(self, objects: list[Any]) -> None:
        """Hear of updates and wrappers, and keep torch from doing in a process' first steps what it does not later."""
        self._modules = [value for value in objects if isinstance(value, torch.nn.Module)]
        register_module_module_registration_hook(self._wrapped)
        optimizers = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        # A wrapper may have no hooks, or never call them.
        layers = [layer for one in optimizers for layer in layers_of(one) if "_optimizer_step_pre_hooks" in vars(layer)]
        self.fences = [layer.register_step_pre_hook(self.fence) for layer in layers]
        self._updated = not self.fences

    def _meet(self, disk: CheckpointRequest) -> Foreign | None:
        """Find who keeps the state in memory and on disk. Raises ConfigError."""
        session = self._session
        given, session.identity = session.identity, disk.applied_to(session.identity)
        self._own_resume = session.identity.resume != given.resume  # else the launcher tells of it
        session.checkpoints(disk.every)
        return None if session.managed else connect(session, self._device.device, disk.every)

    @property
    def step(self) -> int:
        """Steps committed so far: 0 at a fresh start."""
        return self._state.step

    @property
    def safe_step(self) -> int:
        """Newest step that is not lost with this host, or with any process if the job has one host; -1 for none."""
        return self._snapshots.durability.reached()

    def batches(self, loader: Iterable[Any], until: int | None = None) -> Iterator[tuple[int, Any]]:
        """(number of the step, batch) for each step that is still to be done, up to `until` steps in all.

        Goes through `loader` again and again, with set_epoch() for samplers that have it, and on from the very next
        batch after a failure. A step is committed when the next one is asked for. Without `until`, in a loop over
        epochs(), it gives what is left of the epoch.
        """
        self._loop = self._left_of_epoch(loader) if until is None else self._until(loader, until)
        return self._loop

    def _until(self, loader: Iterable[Any], until: int) -> Iterator[tuple[int, Any]]:
        batches = self.reads(lambda: Batches(loader, self._device.device))
        for step in self.steps(until):
            yield step, self.note_batch(self._session.guarded(lambda: next(batches)))

    def epochs(self, until: int) -> Iterator[int]:
        """The number of each epoch that is not over, up to `until` in all; batches(loader) gives what is left of it.

        What follows an epoch's batches (a validation, a scheduler's step) is kept with the first step of the next one:
        after a failure before that it is done again, from the same state.
        """
        if self._turn is not None:
            rng.restore(self._turn, self._device.device)
        self._last = until
        self.other_loaders.loop_begins()
        for epoch in range(self.epoch, until):
            self._within, self._turn = epoch, rng.capture(self._device.device)
            yield epoch
        self._overlooked = iter(())
        self._session.done()

    def _left_of_epoch(self, loader: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        epoch = self._current_epoch()
        if self._batches is None or self._loader is not loader:
            self._loader = loader
            self.reads(lambda: Batches(loader, self._device.device)).counted_by_script = True
        batches = self._batches
        assert batches is not None
        batches.begin(epoch)
        self._begins()
        while (batch := self._session.guarded(batches.within)) is not END:
            for step in self._one():
                yield step, self.note_batch(batch)
        self._end_epoch(epoch)

    def _current_epoch(self) -> int:
        if self._within is None:
            self._session.refuse(
                ConfigError("run.batches(loader) needs `until`, or a loop over run.epochs(N) around it")
            )
        return self._within

    def _end_epoch(self, epoch: int) -> None:
        if self._first:
            self.say(f"epoch {epoch} has no batch left: of its loop's variables only run.memory is there")
        if epoch + 1 < self._last:
            self._snapshots.fence()  # what follows may change the state
        else:
            self._snapshots.complete()

    def reads(self, make: Callable[[], AnyBatches]) -> AnyBatches:
        """Keep the position in the batches that `make` gives, and set it to where the job is."""
        if self._batches is not None:
            self._session.refuse(
                ConfigError(
                    "run.batches() was called before: a script has one loop over its steps, with one loader. Over "
                    "epochs it is `for epoch in run.epochs(N): for step, batch in run.batches(loader): ...`"
                )
            )
        batches: AnyBatches = self._session.guarded(make)
        self._batches = batches
        if self._position is not None:
            if isinstance(batches, Epochs) and self._ranks_before != self._session.identity.world_size:
                self._position["own"] = None  # of another share of the data
            self._session.guarded(lambda: batches.load_state_dict(self._position))
            if batches.exact:
                report = self._session.doubt if batches.exact.endswith(READ_AGAIN) else self._session.inexact
                report(self.step, f"other data may come after step {self.step}: {batches.exact}")
        return batches

    def note_batch(self, batch: Batch) -> Batch:
        """Include a batch of the current step in the step's fingerprint, and return it."""
        self._snapshots.reporter.note_batch(batch)
        return batch

    def inexact(self, why: str) -> None:
        """Have the log and the event record say that what follows the restored step may differ from an unbroken run."""
        self._session.inexact(self.step, why)

    def rewind(self) -> None:
        """A script that goes on has run the lines before its loop, whose effect the state has already: undo that."""
        formed, self._formed = self._formed, None
        if formed is None:
            return
        if changed := self._state.changed():
            if shown := [name for name in changed if not self._state.is_implicit(name)]:
                names = ", ".join("run.memory" if name == "run" else name for name in shown[:3])
                self.say(f"changed before the loop went on, and set back to step {self.step}: {names}")
            self._memory.restore(formed)
            self._checkpoints.restore(formed)
            self._session.lease.renew(Phase.SCRIPT)
        self._unkept([*self._state.set_attributes(), *self._state.unrestored()])
        self._state.unmark()

    def _unkept(self, names: list[str]) -> None:
        if names:
            self.inexact(f"kept by no snapshot: {'; '.join(names)}")

    def draw_on(self) -> None:
        """A script that goes on has drawn what one that never stopped has not: undo that."""
        self.rewind()
        if self._generators is not None:
            rng.restore(self._generators, self._device.device)
        if self._tracer is not None:
            self._tracer.resumed()

    def fence(self, *_: Any) -> None:
        """An optimizer is about to change the state: returns when it is copied."""
        self._updated = True
        self._snapshots.fence()
        if self._first and not self._told:
            self._uncommitted += 1
            if self._uncommitted == UNCOMMITTED:
                self.say(
                    f"nothing is kept: {UNCOMMITTED} updates, and no step committed. Loop over run.batches(), or call "
                    "run.commit() after each step"
                )

    @property
    def epoch(self) -> int:
        """Of the batch that run.batches() gave last, from 0."""
        if self._batches is not None:
            return self._batches.epoch
        return int(self._position["epoch"]) if self._position is not None else 0

    @property
    def batch(self) -> int:
        """Its number in that epoch, from 0: enumerate() would begin at 0 again after a failure."""
        return self._batches.taken - 1 if self._batches is not None else -1

    def steps(self, until: int) -> Iterator[int]:
        """The number of each step that is still to be done; committed when the next one is asked for."""
        if self.step > until:  # the job is in a later loop of the script, if there is one
            self._session.done()
            return
        self._begins()
        self._session.lease.describe(until)
        while self.step < until:
            yield from self._one()
        self.end()

    def _begins(self) -> None:
        """The loop goes on; later ones of the script go on from it."""
        self._session.done(over=False)
        self._at_first = dict(self.memory)
        self.other_loaders.loop_begins()
        self.draw_on()
        self._told, self._generators = True, None

    def _one(self) -> Iterator[int]:
        number = self.step
        yield number
        if self.step == number:
            self._commit(math.nan, keep=self._updated)

    def end(self) -> None:
        """No step follows: the last one is kept, and what the script does now may take as long as it likes."""
        self._overlooked = iter(())  # takes its hooks along
        self._snapshots.complete()
        self._session.done()

    def commit(self, loss: float = math.nan) -> None:
        """The state as it is now is that after the next step. `loss` is for `holdfast status`, top and report."""
        self._commit(loss, keep=True)

    def _commit(self, loss: float, *, keep: bool) -> None:
        """`keep`: gradients that wait for more of them are no part of the state, so their steps are done again."""
        session, state, snapshots = self._session, self._state, self._snapshots
        session.injector.at("commit", state.step + 1)
        if self._first:
            self._first_commit()
        if others := [name for name in next(self._overlooked, ()) if name not in state.outside.names]:
            self.say(f"protect() was not given {', '.join(others)}: begins anew after a failure, with other results")
            state.outside.names += others
        if (line := differences.line()) and not (self._first and self.source in ("memory", "parity")):
            self.say(line)
        state.outside.look()
        if keep:
            snapshots.fence()  # it is copied, unless nothing has changed since
            session.lease.owe(True)  # before the step is told: who sees it waits for the copy
        state.step, state.born = state.step + 1, session.generation
        now = time.monotonic()
        session.lease.committed(state.step, loss, now - self._began, 0)
        durability, self._began = snapshots.durability, now
        session.committed(state.step, loss, durability, first=self._first, alarm=snapshots.redundancy.alarm())
        self._first = False
        if keep:
            session.guarded(lambda: snapshots.begin(state.step))
            self._updated = not self.fences
            if snapshots.settled:
                session.lease.owe(False)
        if self._tracer is not None:
            self._tracer.committed(loss, self.end)
        state.gradients.next_step()
        session.stopping.border()  # not before: another rank's loop may have gone on from this step
        session.lease.renew(Phase.SCRIPT)
        session.injector.at("user", state.step + 1)

    def _first_commit(self) -> None:
        """The script has made all that it trains with."""
        self._formed, given, self._given = None, self._given, []
        self._state.unmark()
        if given:
            self._overlooked = overlooked(given, self.memory, self._loop, self._batches)

    def _wrapped(self, wrapper: torch.nn.Module, name: str, module: torch.nn.Module | None) -> None:
        """A wrapper that comes later would put rank 0's buffers over those that were kept, and cut buckets anew."""
        if isinstance(wrapper, DistributedDataParallel) and any(module is one for one in self._modules):
            self._session.refuse(
                ConfigError("protect() comes after DistributedDataParallel(model): give it the wrapped model")
            )

    def say(self, text: str) -> None:
        """Tell the user, once for all ranks."""
        if not self._session.identity.rank:
            print(f"holdfast: {text}", file=sys.stderr)

    # ---- kept with the state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """What the loop remembers, and where it is in the data."""
        data = self._batches.state_dict() if self._batches is not None else self._position
        loop = {"told": self._told, "turn": self._turn, "inexact_since": self._inexact_since}
        loop["worker_seeds"] = self.other_loaders.state_dict()
        loop["replaced"] = [name for name, first in self._at_first.items() if self.memory.get(name) is not first]
        return {"memory": self.memory, "data": data, "ranks": self._session.identity.world_size, **loop}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo state_dict()."""
        for name, kept in state["memory"].items():
            self.memory[name] = kept if name in state.get("replaced", ()) else refill(self.memory.get(name), kept)
        self.other_loaders.load_state_dict(state.get("worker_seeds"))
        self._told, self._turn = state.get("told", False), state.get("turn")
        self._position, before, now = state["data"], state["ranks"], self._session.identity.world_size
        self._ranks_before, self._inexact_since = before, state.get("inexact_since", 0)
        if before != now and self._position is not None:  # each had a share of the data
            self._position["taken"] = self._position["taken"] * before // now

    # ---- a generation (rejoin.StatefulRank) -----------------------------------------------------------

    def _join(self, built: list[Built]) -> None:
        identity, found = self._session.identity, rng.capture(self._device.device)
        if self._session.managed:
            self._session.rejoin(self, PeerLost("start"))
            if not identity.incarnation and (modules := imported(identity.preloaded)):
                self._session.imported(modules)
        elif self._others is not None:
            self._go_on(self._others)
        else:
            self.say(ALONE)
            self.enter(Form(1, (Participant(0, 0, 0, Source("live")),), 0, fresh=True), None)
        if not self._ranks_before:  # no state was loaded
            for model in built:
                model.initialize(self._state.replicated)
        for wrapper in self._state.replicated:  # after the join, so that no rank waits long in its collective
            fix_buckets(wrapper)
        if self.source == "disk" and self._own_resume:
            self.say(f"resuming from step {self.step} in {identity.checkpoints}")
        if self.step:
            self._generators = rng.capture(self._device.device)
            if self._told:  # what the script draws before its loop, a split of the data say, is as the first time
                rng.restore(found, self._device.device)
            self._unkept(
                [*self._state.outside.names, *([] if self._told or self._position else self._state.set_attributes())]
            )
            self._state.mark()
        if self._tracer is not None:
            self._tracer.await_forward()
        self._session.lease.renew(Phase.SCRIPT)
        self._began = time.monotonic()

    def _go_on(self, others: Foreign) -> None:
        """Without an agent. Raises SnapshotError if it cannot be: the launcher starts all anew, for another step."""
        held = self._snapshots.held().get(0, {})
        whole = frozenset.intersection(*(held.get(peer, frozenset()) for peer in self._state.peers()))
        step = others.resume_step(whole.union(self._checkpoints.steps()))
        identity, source = self._session.identity, Source("snapshot" if step in whole else "disk" if step else "live")
        if step not in whole and identity.rank == min(others.near):
            for slot in held.keys() - others.near:  # of ranks that are on other hosts now
                self._snapshots.drop(slot)
        try:
            self.enter(Form(1, (Participant(identity.rank, 0, 0, source),), step, fresh=not step), None)
        except SnapshotError:
            self._snapshots.drop(identity.rank, step)
            raise

    def report(self) -> Join:
        """What this process can go on from: its own state only if the job begins."""
        identity, snapshots = self._session.identity, self._snapshots
        begins = identity.incarnation == 0 and not self._checkpoints.resumes
        held = snapshots.held()
        return Join(
            rank=identity.rank,
            live_step=self.step if begins else NO_STEP,
            peers=self._state.peers(),
            held=held.pop(0, {}),
            before=tuple(HeldBefore(partition, slots) for partition, slots in held.items()),
            disk=frozenset(self._checkpoints.steps()),
            plan=self._state.plan_digest.hex(),
            compute=self._compute,
            image_bytes=snapshots.image_bytes(),
            parity=snapshots.held_parity(),
            snapshot_every=snapshots.every if snapshots.enabled else 0,
        )

    def enter(self, formed: Form, group: Group | None) -> Restored:
        """Become the state that all go on from."""
        self._snapshots.redundancy.placement = formed.placement
        self._state.partition = formed.partition.number
        if formed.fresh:
            self._state.step = 0
            sources = []
        else:
            sources = self._memory.restore(formed) + self._checkpoints.restore(formed)
            self._formed = formed
        self._session.lease.joined(formed.generation, formed.resume_step)
        self._snapshots.goes_on_from(formed.resume_step, formed.kept.number)
        rungs = {source.rung for source in sources}
        self.source = next((rung for rung in ("disk", "parity") if rung in rungs), "memory" if self.step else "fresh")
        note, ranks = "", self._session.identity.world_size
        if formed.partition.number and self._ranks_before != ranks:
            note = f"the world size is now {ranks}, so batches, random numbers and sums of gradients differ"
            self._inexact_since = self._inexact_since or self.step + 1
        return Restored(formed.generation, formed.resume_step, tuple(sources), note, self._inexact_since)


def protect(
    *objects: Any,
    every: int = 1,
    checkpoint_dir: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    **named: Any,
) -> Protected:
    """Keep the state of a script: after any failure all of its ranks go on from the last committed step.

        run = holdfast.protect(model, optimizer, scheduler)
        for step, (x, y) in run.batches(loader, until=10_000):
            loss_fn(model(x), y).backward(); optimizer.step(); scheduler.step(); optimizer.zero_grad()

    Arguments:
      objects, named: the modules (bare, DDP, FSDP2), the optimizers, and all else that has state_dict() and
        load_state_dict(): schedulers, scalers, samplers, averages. Also random generators of torch, numpy and Python,
        and tensors that change in place. Names are for checkpoints; without one an object is known by its class.
        Their state is overwritten where the job has got further.
      every: steps between snapshots; a failure redoes what is since.
      checkpoint_dir, checkpoint_every: write universal checkpoints there from memory, every so many steps (1000), at
        the end and on SIGTERM; a script that starts goes on from the newest. Under any launcher, or none. Hosts must
        share the folder. `holdfast run --checkpoint-dir` overrides both.

    Random generators of Python, numpy, torch and the device are kept too. Start the script with `holdfast run`; under
    `torchrun --max-restarts` it goes on after the death of a process only.

    Raises ConfigError for what cannot be kept, which is one line and exit code 2 under `holdfast run`: no room for two
    copies, an object without state_dict(), an optimizer of parameters that are in no module.
    """
    kept = {**labelled(objects), **named}
    run = Protected(kept, every=every, disk=CheckpointRequest(checkpoint_dir, checkpoint_every))
    run._given = [] if run.step >= COMMITS else list(kept.values())
    return run


def labelled(objects: Iterable[Any]) -> dict[str, Any]:
    """By the names of their classes, with a number from the second of a class on."""
    found: dict[str, Any] = {}
    for thing in objects:
        name = _name_of(thing)
        found[name if name not in found else f"{name}{sum(one.startswith(name) for one in found) + 1}"] = thing
    return found


def _name_of(thing: Any) -> str:
    """The class of what is inside of wrappers."""
    while isinstance(inner := getattr(thing, "_orig_mod", getattr(thing, "module", None)), torch.nn.Module):
        thing = inner
    return type(thing).__name__


def imported(before: int) -> list[str]:
    """Installed modules that the script has loaded, in order, after the first `before` ones; few are as good as none.

    Not the user's own files, which may be others next time.
    """
    loaded = list(sys.modules.copy().items())[before:]
    found = [name for name, module in loaded if "-packages" in (getattr(module, "__file__", None) or "")]
    return found if len(found) > FEW_MODULES else []
