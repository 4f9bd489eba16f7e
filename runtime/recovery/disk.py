"""The "disk" rung: a rank reads its own units from a universal checkpoint, whatever layout wrote it.

    steps()    what this host can read: the checkpoint that the job started from, and those in its folder
    check()    at the start: is it of this model?                one line if not, before anybody has joined
    restore()  when the Form says "disk": regions of own units ──▶ tensors ──▶ owner.load()

A resumed run is this rung at its first generation: nobody has a state, so all take the newest that all can read.
Not here: which step that is (decide.py), what a rank takes from which of the old ranks (recovery/remap.py).
Invariants: only bytes of units that this rank hosts are read; nothing is loaded unless all of it was read and
verified; a checkpoint that turned out bad is not offered again.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, Final

import torch

from holdfast.ckpt.saver.compose import of_replica
from holdfast.ckpt.saver.step_selection import committed_steps, folder_of
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.model import Checkpoint, TensorState
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import committed
from holdfast.proto.errors import ConfigError, SnapshotCorrupt
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages import Fetched, Form

from ..rank.session import Session
from ..state.owner import MODEL_STATES, StateOwner
from ..state.tensor_views import TORCH, arena_entry, bytes_of
from .remap import Old, compose, trained, wanted

log = logging.getLogger(__name__)

_BATCH_BYTES: Final = 256 << 20


class Checkpoints:
    """Checkpoints on disk, as sources of one owner's state. Main thread only."""

    def __init__(self, owner: StateOwner, session: Session) -> None:
        """Raises ConfigError if the job is to resume from what is of another model."""
        identity = session.identity
        self._owner = owner
        self._session = session
        self._folder = str(folder_of(identity.checkpoints, session.trainer)) if identity.checkpoints else ""
        self._bad: set[int] = set()
        step, _, self._path = identity.resume.partition(":")
        self._start = int(step) if self._path else NO_STEP
        if session.trainer > 1:  # what the job resumed from is of the first; this one's own folder says how far it came
            there = committed_steps(self._folder) if self._folder and self._path else {}
            self._start = max(there, default=NO_STEP)
            self._path = str(there.get(self._start, ""))
        if self.resumes and identity.incarnation == 0:
            self.check()

    @property
    def resumes(self) -> bool:
        """Whether the job started from a checkpoint: its initial state is then nobody's."""
        return self._start != NO_STEP

    def steps(self) -> list[int]:
        """Steps that this rank could restore from disk."""
        found = set(committed_steps(self._folder)) if self._folder else set()
        if self.resumes and committed(Path(self._path)):
            found.add(self._start)
        return sorted(found - self._bad)

    def check(self) -> None:
        """Raise ConfigError, one line, unless the checkpoint that the job starts from is of this model."""
        try:
            self._examine(open_checkpoint(self._path))
        except CheckpointError as error:
            raise ConfigError(f"--resume {self._path}: {error}") from None

    def restore(self, formed: Form) -> list[Fetched]:
        """Load the state after formed.resume_step, if the Form says that it comes from disk.

        Raises SnapshotCorrupt when it is damaged: the next generation goes on from something else; ConfigError when
        it is what the job was to start from, and there is nothing else.
        """
        step = formed.resume_step
        if formed.sources[self._session.identity.rank].rung != "disk":
            return []
        path = self._path if step == self._start else str(committed_steps(self._folder).get(step, ""))
        try:
            checkpoint = open_checkpoint(path)
            old = self._examine(checkpoint)
            with Reader(checkpoint, jobs=2) as reader:
                tensors = self._tensors(reader, old)
                meta = compose(self._owner, old, lambda name, state: self._read(reader, name, state))
                size, pieces = reader.bytes_read, len(tensors)
        except CheckpointError as error:
            if step == self._start and self._session.generation <= 1:
                raise ConfigError(f"--resume {self._path}: {error}") from None
            self._bad.add(step)
            raise SnapshotCorrupt(f"the checkpoint cannot be read: {error}", path=path) from error
        self._owner.load(step, tensors, meta)
        log.info("restored step %d from %s: %d bytes read", step, path, size)
        return [Fetched("disk", size, pieces)]

    # ---- is it ours? ----------------------------------------------------------------------------------

    def _examine(self, checkpoint: Checkpoint) -> Old:
        """What is to be read, if this is the state of our model. Raises ConfigError with one line."""
        own, where = self._owner.metadata(), str(checkpoint.root)
        old, origin = Old.of(checkpoint), own["origin"]
        if old.by_trainer != bool(origin["microbatches"]):
            that, this = ("a Trainer", "a loop of its own")[:: 1 if old.by_trainer else -1]
            raise ConfigError(
                f"{where} is of a script with {that}, this one has {this}: take the weights alone from it, with "
                "holdfast.ckpt.tensors.load()"
            )
        if old.units != origin["units"]:
            raise ConfigError(f"{where} is of a model of {old.units} layers, the script has {origin['units']}")
        ours = {(entry.name, entry.state): entry for entry in self._owner.entries() if entry.state in MODEL_STATES}
        for (name, state), entry in ours.items():
            found = _own(checkpoint, old, origin, name, state) or _find(checkpoint, name, state)
            if found is None:
                raise ConfigError(f"{where} has no {state} of {name}: it is of another model")
            mine = arena_entry(entry)
            if (found.shape, found.dtype) != (mine.shape, mine.dtype):
                ours_is, theirs = f"{mine.dtype}{list(mine.shape)}", f"{found.dtype}{list(found.shape)}"
                raise ConfigError(f"{where} has {name} as {theirs}, the script as {ours_is}")
        hosted = set(map(str, origin["hosted"]))
        everything = len(hosted) == origin["units"]  # also names without a number
        tied = {second for _, second in origin["ties"]}
        names = [*checkpoint.states, *((alias, "weight") for alias in checkpoint.aliases if alias not in tied)]
        for name, state in names:
            here = everything or name.partition(".")[0] in hosted
            if state in MODEL_STATES and here and (name, state) not in ours:
                raise ConfigError(f"{where} has a {state} {name} that the script's model has not")
        kind = origin["optimizer"]
        if kind and old.optimizers and kind not in old.optimizers:
            raise ConfigError(f"{where} has the state of {' and '.join(old.optimizers)}, the script uses {kind}")
        if missing := sorted(set(own["user"]) - old.user_names()):
            raise ConfigError(f"{where} has no state of {', '.join(missing)}: it was written without")
        if self._session.identity.rank == 0:
            for difference in old.differences(origin):
                log.warning("resumed with another %s: the run does not go on as it would have", difference)
            apart = {of_replica("weight", replica) for replica in range(old.replicas)}
            lost = [name for name, state in checkpoint.states if state in apart]
            if lost and origin["replicas"] != old.replicas:
                log.warning("%s differed between the %d ranks: all go on with rank 0's weights", lost[0], old.replicas)
        return old

    # ---- reading --------------------------------------------------------------------------------------

    def _tensors(self, reader: Reader, old: Old) -> dict[tuple[str, str], torch.Tensor]:
        """Every tensor that the owner's state consists of, by our names."""
        own, checkpoint = self._owner.metadata(), reader.checkpoint
        tensors: dict[tuple[str, str], torch.Tensor] = {}
        batch: list[Any] = []
        size = 0
        for name, state in wanted(self._owner.entries(), own, old):
            found = _own(checkpoint, old, own["origin"], name, state) or checkpoint.tensor(name, state)
            region = self._owner.region(name, state, found.shape)
            shape = found.shape if region is None else (region[1] - region[0],)
            tensors[name, state] = made = torch.empty(shape, dtype=TORCH[found.dtype])
            batch.append((found.name, found.state, region, bytes_of(made)))
            size += made.nbytes
            if size >= _BATCH_BYTES:
                self._take(reader, batch)
                batch, size = [], 0
        self._take(reader, batch)
        if old.step_dtype:
            for name in trained(own, old):
                value = checkpoint.steps.get(checkpoint.aliases.get(name, name))
                if count := _own(checkpoint, old, own["origin"], name, "step"):
                    tensors[name, "step"] = self._read(reader, count.name, count.state)
                elif value is not None:
                    tensors[name, "step"] = torch.tensor(value, dtype=TORCH[old.step_dtype])
        return tensors

    def _take(self, reader: Reader, batch: list[Any]) -> None:
        self._session.lease.renew(Phase.RECOVERING)  # a big state takes a while, batch by batch
        reader.read_many(batch)

    @staticmethod
    def _read(reader: Reader, name: str, state: str) -> torch.Tensor:
        found = reader.checkpoint.tensor(name, state)
        tensor = torch.empty(found.shape, dtype=TORCH[found.dtype])
        reader.read(name, state, None, bytes_of(tensor))
        return tensor


def _find(checkpoint: Checkpoint, name: str, state: str) -> TensorState | None:
    return checkpoint.states.get((checkpoint.aliases.get(name, name), state))


def _own(checkpoint: Checkpoint, old: Old, origin: dict[str, Any], name: str, state: str) -> TensorState | None:
    """What this replica had for itself, if the job has as many replicas as it had."""
    same = origin["replicas"] == old.replicas
    return _find(checkpoint, name, of_replica(state, origin["replica"])) if same else None
