"""The "disk" recovery source: a rank reads its layers from a universal checkpoint written under any layout.

    steps()    the steps that this host can read: the job's starting checkpoint and those in its folder
    check()    at startup, before any rank joins: does the checkpoint match this model?
    restore()  if the Form says "disk": regions of the rank's layers ──▶ tensors ──▶ owner.load()

A resumed run uses this source in its first generation: no rank has state, so all load the newest checkpoint that all
can read. proto/recovery/resume_step.py chooses the step, and remap.py maps old ranks to new ones.
settings.py compares the script with the checkpoint, and runtime/foreign adapts that of another framework.

Invariants: only the layers that this rank hosts are read; each tensor is verified before it is loaded, and a
failure leaves the owner without a state; a checkpoint found to be bad is not offered again.
"""

import contextlib
import logging
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

import torch

from holdfast.ckpt.memory.history import expanded
from holdfast.ckpt.model_parts import BY_RANK, ModelPart, StagePlace, other_layout, same_part, weights_by_replica
from holdfast.ckpt.remote.location import Location, locate
from holdfast.ckpt.remote.retry import within
from holdfast.ckpt.resume import open_start, parse_resume_map, start_step
from holdfast.ckpt.saver.compose import of_replica
from holdfast.ckpt.saver.damage_mark import has_wrong_digest, mark_damaged
from holdfast.ckpt.saver.shared_page import published_checkpoints
from holdfast.ckpt.saver.step_selection import BRIEF_S, committed_steps, folder_of, name_of, still_exists, stored_at
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.snapshot_metadata import Origin, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.accounting import is_of_job, some
from holdfast.ckpt.universal.errors import CheckpointError, CorruptError, ObjectStoreError
from holdfast.ckpt.universal.model import Checkpoint, TensorState
from holdfast.ckpt.universal.nan_probe import has_nan_weights
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.proto import env
from holdfast.proto.errors import ConfigError, SnapshotCorrupt, TransientError, refusal_for
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form
from holdfast.proto.slow_storage import answers

from ..guard.finite import checks_finite
from ..rank.session import Session
from ..state.owner import MODEL_STATES, StateOwner
from ..state.script import ScriptSetup
from ..state.tensor_views import STORED, arena_entry, read_tensor
from .batched import BatchedTensors, SavedRegion
from .relayered import relayer
from .remap import Old, compose, trained, wanted
from .restaged import is_restaged
from .restorable import Assumptions, FirstValues, Restorable
from .rewrapped import rewrap
from .settings import ResumeReport, reconcile

log = logging.getLogger(__name__)

_OUTAGES_MAX: Final = 3
"""How many restores of one checkpoint may fail because of the object store, each after the retries of its requests."""


class Checkpoints:
    """Checkpoints on disk as sources of one owner's state. Main thread only."""

    def __init__(self, owner: StateOwner, session: Session, script: Callable[[], ScriptSetup]) -> None:
        """Raises ConfigError if the checkpoint to resume from belongs to a different model."""
        identity = session.identity
        self._owner = owner
        self._session = session
        self._script = script
        self._first_values = FirstValues()
        self.report = ResumeReport()
        """How the script differs from the checkpoint that the job has started from, until that is logged."""
        self.assumed: Assumptions | None = None
        """What the last restore has assumed about a foreign checkpoint."""
        self.compared = bool(identity.incarnation)
        """Whether that report was already made, or is not wanted."""
        self._folder = folder_of(identity.checkpoints, session.trainer) if identity.checkpoints else None
        self._listed = store_at(self._folder).steps if self._folder else dict
        self._bad: set[int] = set()
        self._outages = Counter[int]()
        step, _, self._path = identity.resume.partition(":")
        self._start = int(step) if self._path else NO_STEP
        if session.trainer > 1:  # --resume names the first trainer's checkpoint; later ones use their own folder
            there = (self._published() or set(self._listed())) if self._path else set()
            if self._folder and self._path and not there and identity.incarnation == 0:
                there = set(committed_steps(self._folder))  # raises in an outage, which must not restart it from step 0
            self._start = max(there, default=NO_STEP)
            self._path = str(self._folder / name_of(self._start)) if self._folder and there else ""
        if self.resumes and identity.incarnation == 0:
            self.check()

    @property
    def resumes(self) -> bool:
        """Whether the job started from a checkpoint, in which case no rank's initial state is valid."""
        return self._start != NO_STEP

    def steps(self) -> list[int]:
        """Return the steps that this rank could restore from disk. A recovery waits only briefly for storage."""
        published = self._published()
        found = set(self._listed() if published is None else published)
        if self.resumes and self._start not in found and (published is not None or not self._start_is_gone()):
            found.add(self._start)
        return sorted(found - self._bad)

    def _published(self) -> set[int] | None:
        """The steps according to the agent's saver, for a folder that does not answer or is in object storage.

        Some may have been pruned, which restore() finds out. Without an agent, the saver is no older than the rank.
        """
        identity = self._session.identity
        if self._folder is None or not identity.agent:
            return None
        is_recovery = identity.incarnation > 0 or self._session.generation > 0
        if isinstance(self._folder, Location) or (is_recovery and not answers(self._folder)):
            return published_checkpoints(identity.saver, self._session.trainer)
        return None

    def _start_is_gone(self) -> bool:
        start = locate(self._path)
        with contextlib.suppress(ObjectStoreError), within(BRIEF_S):
            return (isinstance(start, Location) or answers(start)) and not still_exists(start, self._start)
        return False

    def open_first(self) -> Checkpoint | None:
        """Open the checkpoint that the job has started from, if a job wrote it. A recovery waits only briefly for it.

        Raises CheckpointError.
        """
        start = locate(self._path)
        is_recovery = self._session.identity.incarnation > 0
        if is_recovery and not (isinstance(start, Location) or answers(start)):
            return None
        with within(BRIEF_S) if is_recovery else contextlib.nullcontext():
            checkpoint = open_start(self._path)
        return checkpoint if is_of_job(checkpoint) else None

    def check(self) -> None:
        """Raise a one-line ConfigError unless the job's starting checkpoint matches this model and has no NaNs."""
        try:
            checkpoint = self._open(self._path_of(self._start), self._start).checkpoint
        except CheckpointError as error:
            raise self._refusal(error) from None
        if checks_finite() and has_nan_weights(checkpoint):
            raise ConfigError(
                f"cannot resume from {self._path}: its weights contain NaNs. Move it out of its folder to resume from "
                "the checkpoint before it"
            )

    def _refusal(self, error: CheckpointError) -> ConfigError:
        """Why the job cannot start from its checkpoint. After damage, `--resume latest` can use an older one."""
        reason = f"--resume {self._path}: {error}"
        is_latest = os.environ.get(env.RESUME) == f"{self._start}:{self._path}" and env.RESUME_NAMED not in os.environ
        if is_latest and has_wrong_digest(error) and mark_damaged(locate(self._path), str(error)):
            return TransientError(f"{reason}; the same command now passes over this checkpoint")
        return refusal_for(error, reason)

    def restore(self, formed: Form) -> list[Fetched]:
        """Load the state after formed.resume_step, if the Form says that it comes from disk.

        Raises:
            SnapshotCorrupt: The checkpoint is damaged. The next generation resumes from another source.
            ConfigError: The job's starting checkpoint is damaged, so there is no other source.
        """
        step = formed.resume_step
        if formed.sources[self._session.identity.rank].kind != "disk":
            return []
        path = self._path_of(step)
        try:
            found = self._open(path, step)
            with found.reader() as reader:
                tensors = self._tensors(reader, found)
                meta = self._metadata(reader, found, is_start=step == self._start)
                self._owner.load(step, tensors, meta)
                size, pieces = reader.bytes_read, len(tensors)
        except CheckpointError as error:
            if step == self._start and self._session.generation <= 1:
                raise self._refusal(error) from None
            self._outages[step] += 1
            if not isinstance(error, ObjectStoreError) or self._outages[step] >= _OUTAGES_MAX:
                self._bad.add(step)
            raise SnapshotCorrupt(f"the checkpoint cannot be read: {error}", path=path) from error
        self.assumed = found.assumed
        if step != self._start and found.report.notes and not self._session.identity.rank:
            log.warning("%s", "; ".join(found.report.notes))
        if step == self._start and not self.compared:
            self.report, self.compared = found.report, True
        log.info("restored step %d from %s: %d bytes read", step, path, size)
        return [Fetched("disk", size, pieces)]

    # ---- compatibility --------------------------------------------------------------------------------

    def _open(self, path: str, step: int) -> Restorable:
        """Open a checkpoint under the owner's names. Only the one that the job starts from can be foreign."""
        checkpoint = open_start(path) if step == self._start else open_checkpoint(path)
        if checkpoint.topic("trainer").get(BY_RANK):
            return self._own_part(checkpoint)
        if is_of_job(checkpoint) or step != self._start:
            old = Old.of(checkpoint)
            own = self._owner.metadata()
            if old.by_trainer == is_from_trainer(own["origin"]):
                if old.by_trainer:
                    script = self._script()
                    layers = own["origin"]["units"]
                    checkpoint, old = relayer(checkpoint, old, script.split_tensors, script.split_modules, layers)
                    names = [*(entry.name for entry in self._owner.entries()), *own.get("extra", ())]
                    checkpoint, old = rewrap(checkpoint, old, names)
                kept = self._omitted_buffers(checkpoint, old)
                return Restorable(checkpoint, old, self._examine(checkpoint, old, kept), kept=kept)
        identity = self._session.identity
        if (saved := start_step(checkpoint, identity.resume_step)).step != step:
            raise CorruptError("the checkpoint was replaced while the job was running", step=saved.step, expected=step)
        from ...foreign.choice import Chooser
        from ...foreign.present import present  # These load the converter.

        chooser = Chooser(path, parse_resume_map(identity.resume_map))
        return present(checkpoint, saved, self._owner, self._script(), chooser, self._first_values)

    def _own_part(self, checkpoint: Checkpoint) -> Restorable:
        """Select this rank's part of a model. Raises ConfigError if the checkpoint comes from another layout."""
        own = self._owner.metadata()
        part = ModelPart.of(own)
        checkpoint = part.view_of(checkpoint) if part else checkpoint
        old = Old.of(checkpoint)
        if not same_part(old.slots, own):
            raise other_layout(old.where, old.replicas)
        rank = own["origin"]["replica"]
        old = replace(old, slots={rank: old.slots[rank]})
        return Restorable(checkpoint, old, self._examine(checkpoint, old))

    def _omitted_buffers(self, checkpoint: Checkpoint, old: Old) -> dict[tuple[str, str], torch.Tensor]:
        """Return the script's values of the buffers that the Trainer of an earlier release has not saved."""
        if not old.by_trainer or old.first.get("all_buffers"):
            return {}
        buffers = {(entry.name, "buffer"): entry.tensor for entry in self._owner.entries() if entry.state == "buffer"}
        return {key: self._first_values.tensor(key, now) for key, now in buffers.items() if not _find(checkpoint, *key)}

    def _examine(self, checkpoint: Checkpoint, old: Old, omitted: Collection[tuple[str, str]] = ()) -> ResumeReport:
        """Check that a job's checkpoint matches this model. Raises a one-line ConfigError."""
        own, where, report = self._owner.metadata(), old.where, ResumeReport()
        origin = own["origin"]
        if old.layers != origin["units"]:
            raise ConfigError(f"{where} has {old.layers} layers, but the script's model has {origin['units']}")
        ours = {(entry.name, entry.state): entry for entry in self._owner.entries() if entry.state in MODEL_STATES}
        if omitted:
            report.lost.append(f"buffers that an earlier release did not save ({some(name for name, _ in omitted)})")
        for (name, state), entry in (pair for pair in ours.items() if pair[0] not in omitted):
            its_own = _own(checkpoint, old, own, name, state) if entry.whole is None else None
            found = its_own or _find(checkpoint, name, state)
            if found is None:
                raise ConfigError(f"{where} is missing {state} {name}; it comes from a different model")
            mine = arena_entry(entry)
            ours_is, theirs = f"{mine.dtype}{list(mine.shape)}", f"{found.dtype}{list(found.shape)}"
            if ours_is != theirs and (state == "weight" or entry.whole is not None):
                raise ConfigError(f"{where} has {name} as {theirs}, but the script has it as {ours_is}")
            if mine.shape != found.shape and entry.tensor.numel() > 1:  # A smaller buffer is a placeholder.
                report.differs(f"the buffer {name}", theirs, ours_is, applies="checkpoint")
        if not checkpoint.topic("trainer").get(BY_RANK):  # Otherwise its layout was compared.
            self._check_surplus(checkpoint, old, own, ours)
        _check_masters(old, origin)
        kind = origin["optimizer"]
        # A stage may have any part of the script's optimizers.
        is_staged = old.by_trainer or is_restaged(old.slots, own)
        is_part = is_staged and {*kind.split(" and ")} <= {*" and ".join(old.optimizers).split(" and ")}
        if kind and old.optimizers and kind not in old.optimizers and not is_part:
            raise ConfigError(f"{where} has the state of {' and '.join(old.optimizers)}, but the script uses {kind}")
        if missing := sorted(set(own["user"]) - old.user_names(own) - {*self._script().implicit}):
            raise ConfigError(f"{where} has no state for {', '.join(missing)}: the run that wrote it did not save that")
        copies = {name for meta in old.slots.values() for name in StagePlace.copies_of(meta)}
        lost = [name for name in weights_by_replica(checkpoint) if name not in copies]
        if lost and (origin["replicas"] != old.replicas or old.is_resharded(own)):
            report.notes.append(
                f"{lost[0]} differed between the {old.replicas} ranks: all resume with rank 0's weights"
            )
        return report

    def _check_surplus(
        self, checkpoint: Checkpoint, old: Old, own: SnapshotMetadata, ours: Collection[tuple[str, str]]
    ) -> None:
        """Raise ConfigError for a saved weight or buffer that no rank would load. `ours` are those of this rank."""
        origin = own["origin"]
        known = {*ours, *((name, "buffer") for name in self._script().unset_buffers)}
        if not old.by_trainer:  # Other stages have these, or had their own copy of a tied weight.
            copies = [second for _, second in origin["ties"]] if is_restaged(old.slots, own) else []
            known |= {(name, state) for name in (*self._script().split_tensors, *copies) for state in MODEL_STATES}
        hosted = set(map(str, origin["hosted"]))
        everything = len(hosted) == origin["units"]  # then names without a layer number count too
        tied = {second for _, second in origin["ties"]}
        names = [*checkpoint.states, *((alias, "weight") for alias in checkpoint.aliases if alias not in tied)]
        uneven = tuple(f"{label}." for label in own.get("uneven", {}).get("names", ()))
        for name, state in names:
            here = (everything or name.partition(".")[0] in hosted) and not name.startswith(uneven)
            if state in MODEL_STATES and here and (name, state) not in known:
                raise ConfigError(f"{old.where} has a {state} {name} that the script's model does not have")

    # ---- reading --------------------------------------------------------------------------------------

    def _metadata(self, reader: Reader, found: Restorable, *, is_start: bool) -> SnapshotMetadata:
        """Return the metadata to load. The script can differ only from the checkpoint that its job starts from."""
        if found.assumed:
            return found.old.slots[0]
        meta = compose(self._owner, found.old, lambda name, state: read_tensor(reader, name, state))
        if found.old.by_trainer and meta.get("data") is None:  # Earlier releases derived the position from the step.
            meta["data"] = {
                "samples": meta["step"] * meta["origin"]["microbatches"] * meta["origin"]["microbatch_size"]
            }
        if is_start:
            meta["user"] = expanded(meta["user"])
            found.report.add(reconcile(meta, expanded(self._owner.metadata()), found.old, self._script()))
        return meta

    def _tensors(self, reader: Reader, resumed: Restorable, *, with_optimizer: bool = True) -> BatchedTensors:
        """Return every tensor of the owner's state, keyed by the owner's names."""
        own, checkpoint, old = self._owner.metadata(), reader.checkpoint, resumed.old
        tensors = {key: kept.to(resumed.dtypes.get(key, kept.dtype)) for key, kept in resumed.kept.items()}
        keys = [key for key in wanted(self._owner.entries(), own, old) if key not in tensors]
        keys += [(name, "buffer") for name in self._script().unset_buffers if _find(checkpoint, name, "buffer")]
        saved = {}
        for name, state in (key for key in keys if with_optimizer or key[1] in MODEL_STATES):
            found = _own(checkpoint, old, own, name, state) or checkpoint.tensor(name, state)
            region = self._owner.region(name, state, found.shape)
            saved[name, state] = SavedRegion(found, region, resumed.dtypes.get((name, state)))
        if old.step_dtype:
            for name in trained(own, old):
                value = checkpoint.steps.get(checkpoint.aliases.get(name, name))
                if count := _own(checkpoint, old, own, name, "step"):
                    tensors[name, "step"] = read_tensor(reader, count.name, count.state)
                elif value is not None:
                    tensors[name, "step"] = torch.tensor(value, dtype=STORED[old.step_dtype])
        return BatchedTensors(reader, saved, tensors, partial(self._session.lease.renew, Phase.RECOVERING))

    def own_weights(self, step: int) -> dict[tuple[str, str], torch.Tensor]:
        """Read the owner's part of the weights and buffers of one of steps(). Raises SnapshotCorrupt."""
        try:
            found = self._open(self._path_of(step), step)
            with found.reader() as reader:
                return dict(self._tensors(reader, found, with_optimizer=False))
        except CheckpointError as error:
            self._bad.add(step)
            raise SnapshotCorrupt(f"the checkpoint cannot be read: {error}", path=self._path_of(step)) from error

    def weights(self, step: int, keys: Iterable[tuple[str, str]]) -> dict[tuple[str, str], torch.Tensor] | None:
        """Read complete tensors of one of steps() without loading them. Returns None if that is impossible."""
        try:
            saved = self._open(self._path_of(step), step)
            with saved.reader() as reader:
                found = {}
                for key in sorted(keys):
                    self._session.lease.renew(Phase.RECOVERING)
                    tensor = saved.kept[key] if key in saved.kept else read_tensor(reader, *key)
                    found[key] = tensor.to(saved.dtypes.get(key, tensor.dtype))
                return found
        except CheckpointError as error:
            log.warning("the checkpoint of step %d cannot be read: %s", step, error)
            return None

    def _path_of(self, step: int) -> str:
        assumed = self._path if step == self._start or not self._folder else str(self._folder / name_of(step))
        return str(stored_at(locate(assumed))) if self._folder else assumed


def _check_masters(old: Old, origin: Origin) -> None:
    """Raise ConfigError if only one of the runs has master weights, which also set the dtype of the optimizer state."""
    before = old.first.get("master_weights", False)
    if before != origin.get("master_weights", False):
        raise ConfigError(
            f"{old.where} was written with master_weights={before}, but the script has master_weights={not before}: "
            "use the same setting, or load only the weights with holdfast.ckpt.tensors.load()"
        )


def _find(checkpoint: Checkpoint, name: str, state: str) -> TensorState | None:
    return checkpoint.states.get((checkpoint.aliases.get(name, name), state))


def _own(checkpoint: Checkpoint, old: Old, own: SnapshotMetadata, name: str, state: str) -> TensorState | None:
    """Find this replica's own copy of a state or shard, provided that the replicas and the sharding are unchanged."""
    origin = own["origin"]
    same = origin["replicas"] == old.replicas and not old.is_resharded(own)
    return _find(checkpoint, name, of_replica(state, origin["replica"])) if same else None
