"""Joins a `protect()` script's rank to each generation, and restores its state.

report(): the steps that this rank could resume from ──▶ all ranks agree on one ──▶ enter(): restore it
the script's setup continues ──▶ undo_setup(): restore again what it has changed ──▶ the first step
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import torch.distributed as dist

from holdfast.ckpt.step_evidence import epoch_conflict
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotError
from holdfast.proto.global_batch import GlobalBatch
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase, Word
from holdfast.proto.messages.rank import Form, HeldBefore, Join, Participant, Restored, ScriptJoin, Source
from holdfast.proto.phrases import listed

from .. import registry
from ..base.device import rng
from ..base.device.backend import Device, numerics_identity
from ..base.device.determinism import is_repeatable
from ..base.observer import LoopObserver
from ..base.rank.session import Session
from ..base.recovery.disk import Checkpoints
from ..base.recovery.memory import Memory
from ..base.recovery.restorable import SavedProgress
from ..base.recovery.settings import ResumeReport
from ..base.repeat import launch, setup
from ..base.snapshot.writer import Snapshots
from ..base.state.reserved_memory import release_reserved
from . import startup
from .data.loader import Batches
from .data.loop_state import LoopState
from .global_batch import check_batch, is_elastic
from .guard.guard import Guard
from .own_progress import OwnProgress, UpdateCount, own_progress
from .restart.import_reporter import ImportReporter
from .restart.pipelining import hide_shape_inference
from .resume_check import RateCheck, ResumeCheck
from .snapshot.comparison import StepComparison
from .snapshot.snapshotter import Snapshotter
from .stage_rebuild import StageRebuild
from .state.changes import MODES
from .state.ddp_buckets import fix_buckets
from .state.registration import OWN_NAME, Registration
from .state.variables import Lacking, Variables

if TYPE_CHECKING:
    from .snapshot.external_launcher import ExternalLauncher

ALONE: Final = "the state of this process is not protected: start the script with `holdfast run`"
NOT_DETERMINISTIC: Final = (
    "deterministic algorithms are off: a recovery restores the state exactly, but the steps after it may differ from "
    "an uninterrupted run. To prevent that, call torch.use_deterministic_algorithms(True), leave cudnn.benchmark off, "
    "and set FLASH_ATTENTION_DETERMINISTIC=1 for FlashAttention in transformers. "
    "torch.utils.deterministic.fill_uninitialized_memory = False lowers the cost"
)


class Restorer:
    """The session.StatefulRank of a protected loop. Main thread only."""

    def __init__(
        self,
        *,
        session: Session,
        registered: Registration,
        device: Device,
        snapshots: Snapshots,
        snapshotter: Snapshotter,
        comparison: StepComparison,
        guard: Guard,
        rebuild: StageRebuild,
        observers: Sequence[LoopObserver],
        notify: Callable[[str], None],
        updates: UpdateCount,
        variables: Variables,
    ) -> None:
        self.variables = variables
        self.has_variables = False
        """Whether the script's variables have been assigned for good."""
        self.is_from_script = False
        """Whether the job counts on from a checkpoint that the script has loaded."""
        self.source = "fresh"
        """Where the initial state came from: "fresh", "memory", "parity" (other hosts' memory) or "disk"."""
        self.generators: Any = None
        """The RNG state with which the loop must resume."""
        self._observers = observers
        self._session = session
        self._state = state = registered.state
        self._built = registered.built
        self._loop: LoopState = state.others[OWN_NAME]
        self._device = device
        self._snapshotter = snapshotter
        self._comparison = comparison
        self._snapshots = snapshots
        self._guard = guard
        self._rebuild = rebuild
        self._notify = notify
        self._memory = Memory(state, self._snapshots, session)
        self._checkpoints = Checkpoints(state, session, lambda: state.setup(initialized=not registered.built))
        is_comparable = session.managed and not registered.built
        self._own = own_progress(updates, self._checkpoints, session) if is_comparable else OwnProgress()
        self._compute = numerics_identity(None, device.device)
        self._suspect_step = 0
        self._check: ResumeCheck | None = None
        self._rates: RateCheck | None = None
        self._formed: Form | None = None  # The generation that restored the state, until the loop resumes.

    @property
    def step(self) -> int:
        """The last step applied to the state."""
        return self._state.step

    def join(self, external: ExternalLauncher | None, imports: ImportReporter) -> None:
        """Join the job in a new process, and restore or initialize the state."""
        found = rng.capture(self._device.devices)
        if self._session.managed:
            self._session.rejoin(self, PeerLost("start"))
            imports.report()
        elif external is not None:
            self._join_without_agent(external)
        else:
            self._notify(ALONE)
            self.enter(Form(1, (Participant(0, 0, 0, Source("live")),), 0, fresh=True), None)
        if not self._loop.ranks_before:  # No state was restored.
            if self._session.trainer == 1:  # The setup of a later loop always runs with the other ranks.
                startup.check_fresh_start()
            for model in self._built:
                model.initialize(self._state.replicated)
            self._state.begin_training()
        else:
            self._own = OwnProgress()
            self._state.gather()
        release_reserved()
        self._start_generation()
        if not self._session.identity.incarnation and not is_repeatable(self._device.device):
            self._notify(NOT_DETERMINISTIC)
        if self.step and self._state.rounding:
            self._session.inexact(self.step, self._state.rounding)
        if self.step:
            self.generators = rng.capture(self._device.devices)
            if self._loop.announces_start or self._loop.begins_at_header:
                # Setup code, such as a data split, must draw the same numbers as in the first run.
                rng.restore(found, self._device.devices)
            attributes = [] if self._loop.announces_start or self._loop.position else self._state.set_attributes()
            self.report_outside(attributes)
            self._state.mark()
            hide_shape_inference(self._state, self._device.devices)

    def continue_from_own(self, *, moves_loader: bool) -> None:
        """Count on from the script's own checkpoint, if the job has started with that. Call before the first step."""
        own = self._own
        self._own = OwnProgress()
        if not own.step:
            return
        state = self._state
        state.step = own.step
        self.is_from_script = True
        if moves_loader:
            self._loop.position = {"epoch": 0, "foreign": astuple(SavedProgress(own.step, None, None))}
        self._session.lease.joined(self._session.generation, own.step)
        self._snapshotter.resumed(own.step, partition=state.partition, suspect_step=self._suspect_step)
        key = f"own step of loop {self._session.trainer}"
        if self._session.identity.incarnation == 0:
            setup.remember(key, own.step, at_once=True)
            self._notify(
                f"continuing from step {own.step}, which the script has loaded from its own checkpoint: that is newer "
                f"than Holdfast's of step {own.outdated_step}"
            )
        elif setup.recalled(key) != own.step:
            self._session.inexact(own.step, f"no snapshot was left, so the script's own step {own.step} applies")

    def _join_without_agent(self, others: ExternalLauncher) -> None:
        """Agree on a step and enter it. On SnapshotError the launcher restarts all ranks, which try another step."""
        held = self._snapshots.arenas.held().get(0, {})
        complete = frozenset.intersection(*(held.get(peer, frozenset()) for peer in self._state.peers()))
        step = others.resume_step(complete.union(self._checkpoints.steps()))
        rank = self._session.identity.rank
        source = Source("snapshot" if step in complete else "disk" if step else "live")
        if step not in complete and rank == min(others.near):
            for slot in held.keys() - others.near:  # These slots belong to ranks that moved to other hosts.
                self._snapshots.arenas.drop(slot)
        try:
            restored = self.enter(Form(1, (Participant(rank, 0, 0, source),), step, fresh=not step), None)
        except SnapshotError:
            self._snapshots.arenas.drop(rank, step)
            raise
        if note := self._session.with_changed_code(restored).note:
            self._notify(f"NOT exact: {note}")

    def _start_generation(self) -> None:
        """Run the collectives that follow a join."""
        for wrapper in self._state.replicated:  # After the join, so that no rank waits long in the collective.
            fix_buckets(wrapper)
        self._snapshotter.replicas.begin_generation()
        self._guard.starts()

    def report(self) -> Join:
        """Describe the states that this process can resume from. Its live state counts only when the job starts."""
        identity = self._session.identity
        snapshots = self._snapshots
        begins = identity.incarnation == 0 and not self._checkpoints.resumes
        held = snapshots.arenas.held()
        page = self._session.lease.page
        own = OwnProgress() if self._state.overwritten else self._own
        return Join(
            rank=identity.rank,
            live_step=self.step if begins else NO_STEP,
            peers=self._state.peers(),
            held=held.pop(0, {}),
            before=tuple(HeldBefore(partition, slots) for partition, slots in held.items()),
            disk=frozenset(self._checkpoints.steps()),
            plan=f"{self._state.common_digest}/{self._state.plan_digest.hex()}",
            compute=self._compute,
            image_bytes=snapshots.arenas.image_bytes(),
            parity=snapshots.arenas.held_parity(),
            trainer=self._session.trainer,
            defers_steps=snapshots.schedule.auto,
            of_script=ScriptJoin(
                snapshot_every=snapshots.first_step,
                layers=self._rebuild.layers,
                sharded=bool(self._rebuild.layers) and self._is_sharded(),
                prefers_checkpoint=self._rebuild.prefers_checkpoint,
                global_batch=self._loop.global_batch or self._not_kept(),
                epoch_end=page.marked_step(Word.EPOCH_END, self._session.trainer),
                possible_epoch_end=page.marked_step(Word.POSSIBLE_EPOCH_END, self._session.trainer),
                own_step=own.step,
                outdated_step=own.outdated_step,
            ),
        )

    def _not_kept(self) -> GlobalBatch | None:
        """The restarted ranks of an elastic job must not begin to keep the batch that they then have."""
        return GlobalBatch.not_kept(self._session.trainer) if is_elastic(self._session.identity) else None

    def _is_sharded(self) -> bool:
        return any(entry.whole is not None for entry in self._state.entries())

    def enter(self, formed: Form, group: None) -> Restored:
        """Restore the state that the generation resumes from."""
        for observer in self._observers:
            observer.entering()
        self._snapshots.formed(formed)
        self._state.partition = formed.partition.number
        self._state.furthest_step = self._session.lease.page.marked_step(Word.FURTHEST_STEP, self._session.trainer)
        if formed.fresh:
            self._state.step = 0
            sources = []
        else:
            sources = self._memory.restore(formed) + self._checkpoints.restore(formed)
            sources += self._rebuild.restore(formed, self._memory, self._checkpoints)
            self._formed = formed
        if not formed.resume_step and not sources and self._state.overwritten:
            raise ConfigError("cannot start from step 0: a restore has overwritten the initial weights")
        assumed = self._checkpoints.assumed
        is_foreign = assumed is not None and assumed.step.step == self.step > 0
        self._check = ResumeCheck(self._state, assumed) if assumed and is_foreign else None
        self._watch_rates()
        self._session.lease.joined(formed.generation, formed.resume_step)
        self._snapshotter.resumed(formed.resume_step, partition=formed.kept.number, suspect_step=formed.suspect_step)
        self._suspect_step = formed.suspect_step
        self._guard.entered(formed)
        kinds = {source.kind for source in sources}
        local = "memory" if self.step else "fresh"
        self.source = next((kind for kind in ("disk", "parity") if kind in kinds), local)
        note = ""
        ranks = self._session.identity.world_size
        if formed.partition.number and self._loop.ranks_before != ranks:
            batches = "batches, " if self._loop.global_batch is None else ""
            note = f"the world size is now {ranks}, so {batches}random numbers and sums of gradients differ"
            self._loop.inexact_since = self._loop.inexact_since or self.step + 1
        if formed.inexact:
            self._loop.inexact_since = formed.inexact_since
        compares = self._comparison.resume(formed, is_resized=self._loop.ranks_before != ranks)
        since = self._loop.inexact_since
        return Restored(formed.generation, formed.resume_step, tuple(sources), note, since, compares=compares)

    # ---- between the restore and the first step -------------------------------------------------------

    def move(self, batches: Batches, batches_per_step: int) -> None:
        """Move the loop's batches to the restored position, if there is one, and report what may differ."""
        session = self._session
        step = self.step
        batches.place(*self._data_shard(), batches_per_step)
        if self._loop.global_batch is not None:
            session.guarded(batches.keep_steps)
        elif self._loop.position is not None:
            session.guarded(lambda: check_batch(self._loop, self._state, session.identity, batches.layout))
        own = batches.own_generators
        if self._loop.ranks_before not in (0, session.identity.world_size) and dist.is_initialized():
            stage = self._state.pipeline.holders[0] if self._state.pipeline else 0
            self._state.generators.compare_seeds(own, f"loop {session.trainer}/{session.generation}/{stage}")
        position = self._state.generators.with_loader(own, self._loop.position, shares_order=batches.shares_order)
        if position is None:
            return
        assumed = self._checkpoints.assumed
        if assumed and (conflict := epoch_conflict(assumed.step, batches.epoch_steps)):
            session.refuse(ConfigError(conflict))
        session.guarded(lambda: batches.load_state_dict(position))
        self._checkpoints.report.add(batches.report)
        batches.guarded = session.guarded
        batches.on_change = partial(session.changed_data, step)
        if batches.changes:
            self._comparison.judge.excuse_data()
            return
        batches.on_doubt = lambda reason: session.doubt(step, f"the data may differ after step {step}: {reason}")
        batches.on_loss = lambda reason: self.lacks_data(f"the data differs after step {step}: {reason}")
        doubt = batches.doubt
        if doubt.known and launch.is_new():
            self.lacks_data(f"a restart loses {listed(doubt.known)}")
        elif doubt.lost:
            self.report_lost(list(doubt.lost))
        elif doubt.reason and "foreign" not in position:
            why = f"the data may differ after step {step}: {doubt.reason}"
            report = partial(session.doubt, step, why)
            if doubt.watch is None:
                report()
            else:
                doubt.watch(report)

    def lacks_data(self, why: str) -> None:
        """The position in the data is lost. Another layout or another job implies that; otherwise the job stops."""
        if self._loop.ranks_before == self._session.identity.world_size and not launch.is_other_job():
            self._session.require(self.step, why, "data")
        self._session.inexact(self.step, why)
        self._comparison.judge.excuse_data()

    def _data_shard(self) -> tuple[int, int]:
        """This rank's shard and their number, unless its loader shows them. The ranks of a replica read the same."""
        identity = self._session.identity
        pipeline = self._state.pipeline
        holders = identity.world_size if pipeline is None else len(pipeline.holders)
        role = self._state.generators.role
        saved = (self._loop.position or {}).get("layout", {})
        # Earlier releases have counted the members of a tensor-parallel group as shards.
        is_earlier = not self._state.generators.has_moved and saved.get("shards") == holders
        if role.members > 1 and self._loop.global_batch is None and not is_earlier:
            return role.replica, holders // role.members
        return (identity.rank, holders) if pipeline is None else (pipeline.place.replica, pipeline.place.replicas)

    def undo_setup(self) -> None:
        """Undo changes made by the setup code after a restart: the restored state already includes their effect."""
        self._announce()
        formed = self._formed
        self._formed = None
        if formed is None:
            return
        if changed := self._state.changed():
            if shown := [name for name in changed if name != MODES and not self._state.objects.is_implicit(name)]:
                own = "run.memory" if self._loop.memory or self._loop.announces_start else "the loop's position"
                names = ", ".join(own if name == OWN_NAME else name for name in shown[:3])
                self._notify(f"changed before the loop resumed, and reset to step {self.step}: {names}")
            self._memory.restore(formed)
            self._checkpoints.restore(formed)
            self._rebuild.restore_again(formed)
            self._watch_rates()
            self._session.lease.renew(Phase.SCRIPT)
        self._rebuild.forget()
        self._state.gather()
        self._report_lacking(Lacking(state=self._state.objects.unrestored()))
        attributes = self._session.guarded(self._state.set_attributes)
        self.report_lost([*attributes, *self._state.objects.lost(), *self._rebuild.lost])
        for note in filter(None, (state.note for state in self._state.objects.implicit())):
            self._notify(note)
        if self.step:  # The script may have created its schedule after protect().
            hide_shape_inference(self._state, self._device.devices)
        self._state.unmark()

    def undo_empty_epoch(self) -> None:
        """Undo the epoch that located a foreign checkpoint's. The code before the next one's batches then counts."""
        self.undo_setup()
        if self.generators is not None:
            rng.restore(self.generators, self._device.devices)
        self.generators = None

    def continue_counts(self, done: int, total: int | None) -> None:
        """Call when a loop that has had `done` of its `total` items in earlier processes asks for its first."""
        if done > 0:
            self._report_lacking(self.variables.continues_after(done, total))

    def assign_variables(self, until: int | None = None) -> None:
        """Call when a loop begins, to which the script may have passed `until`."""
        self.has_variables = True
        batches = self._loop.batches
        self._report_lacking(
            self.variables.loop_begins(self.step, until, None if batches is None else batches.original)
        )

    def assign_late(self) -> None:
        """Call at the first commit of a loop that has not announced its start."""
        self.has_variables = True
        self._report_lacking(self.variables.loop_has_begun())
        if self._loop.begins_at_header:
            self._session.lacks(self.step, "the loop has begun without reading run.step, which restores the generators")
            self._loop.begins_at_header = False

    def first_step_ends(self, *, is_committing: bool) -> None:
        """Call before the first step's update and its commit. Stops the job if that step has lacked something."""
        has_equal_data = self._comparison.has_equal_data
        lacking = self.variables.first_step_ends(is_committing=is_committing, has_equal_data=has_equal_data)
        for observer in self._observers if self.step and not has_equal_data else ():
            lacking.data += observer.restarted_data()
        self._report_lacking(lacking)

    def _report_lacking(self, lacking: Lacking) -> None:
        self.report_lost(lacking.values)
        if lacking.state:
            self._session.lacks(self.step, f"cannot restore {'; '.join(lacking.state)}")
        if lacking.data:
            self.lacks_data(f"a restart loses {listed(lacking.data)}")

    def first_step_begins(self) -> None:
        """Call once the script has created its variables. Stops the job if essential state is lost."""
        self._comparison.first_step_begins()

    def end_setup(self) -> None:
        """Call at the first commit, after which nothing can be undone."""
        self._announce()
        self._formed = None
        self._rebuild.forget()
        self._state.unmark()

    def check_counts(self, *, within_body: bool = False) -> None:
        """Call at each commit of a script's own loop, which may contradict the step of a foreign checkpoint."""
        if (check := self._check) is not None:
            batches = self._loop.batches
            self._session.guarded(lambda: check.committing(has_loader=batches is not None, within_body=within_body))

    def check_rates(self) -> None:
        """Call at each commit after an update, in any loop."""
        if self._rates is not None:
            self._session.guarded(self._rates.updated)
            self._rates = None

    def _watch_rates(self) -> None:
        assumed = self._checkpoints.assumed
        self._rates = RateCheck(self._state, assumed) if assumed and assumed.step.step == self.step else None

    def _announce(self) -> None:
        """Report once how the script differs from its checkpoint. That is complete when the loop has its loader."""
        if text := self._checkpoints.report.text():
            self._notify(text)
            if not self._session.identity.rank:
                self._session.changed_settings(self.step, self._checkpoints.report.differences)
        self._checkpoints.report = ResumeReport()

    def report_outside(self, attributes: list[str]) -> None:
        """Report the state that searches have found, and these attributes of modules."""
        if names := self._state.outside.essential:
            self._session.doubt_state(self.step, names)
        self._session.lost_values(self.step, [*self._state.outside.variables, *attributes])
        self._report_dropped(attributes)

    def report_lost(self, names: Sequence[str]) -> None:
        """Report values that were not restored, and that may only feed a log."""
        self._session.lost_values(self.step, names)
        self._report_dropped(names)

    def _report_dropped(self, names: Sequence[str]) -> None:
        if names and self.step and registry.mode() == "drop" and launch.is_new():
            self._session.inexact(self.step, f"--heuristics drop continues without {listed(names)}")
