"""Snapshots and restores a state owner as a job does, but without an agent.

Keeper(owner, rank, world_size, smp).keep() ──▶ snapshot manager ──▶ save(smp, folder): a universal checkpoint
Keeper(another, ...).from_memory(step)  ◀──┘                              └──▶ .from_disk(step, folder)
"""

from dataclasses import replace
from pathlib import Path

from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.saver.compose import compose
from holdfast.ckpt.saver.local_share import free, take
from holdfast.ckpt.saver.step_selection import name_of
from holdfast.ckpt.universal.write.save import save_universal
from holdfast.proto.messages.rank import Fetched, Form, Participant, Source
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.recovery.disk import Checkpoints
from holdfast.runtime.base.recovery.memory import Memory
from holdfast.runtime.base.snapshot.writer import Snapshots
from holdfast.runtime.base.state.owner import StateOwner
from holdfast.runtime.trainer.retention import BarrierRetention

from support.protected import JOB, TOKEN
from support.threaded_job import FakeSession


class Keeper:
    """Snapshots and restores the state of one rank."""

    def __init__(
        self, owner: StateOwner, rank: int, world_size: int, manager_socket: str, folder: Path | str = ""
    ) -> None:
        identity = Identity(
            rank, rank, world_size, 0, JOB, TOKEN, "", manager_socket, "", snapshots=True, checkpoints=str(folder)
        )
        self.owner = owner
        self.session = FakeSession(identity)
        self.snapshots = Snapshots(owner, self.session, CpuDevice(), every=1)  # type: ignore[arg-type]
        self.snapshots.arenas.reserve()
        self.retention = BarrierRetention(self.snapshots, self.session, CpuDevice().device)

    def keep(self) -> None:
        """Snapshot the owner's state and wait for the copy."""
        self.retention.begin(self.owner.step, must=True)
        self.snapshots.wait_before_update()
        assert self.owner.step in self.snapshots.arenas.steps(), "the snapshot copy failed; see the log"

    def _formed(self, step: int, source: Source) -> Form:
        identity = self.session.identity
        return Form(2, tuple(Participant(rank, 1, 0, source) for rank in range(identity.world_size)), step)

    def from_memory(self, step: int) -> list[Fetched]:
        """Restore the snapshot of `step`, which another Keeper may have taken."""
        memory = Memory(self.owner, self.snapshots, self.session)  # type: ignore[arg-type]
        return memory.restore(self._formed(step, Source("snapshot")))

    def from_disk(self, step: int) -> list[Fetched]:
        """Restore the checkpoint of `step` from the folder, regardless of which job wrote it."""
        checkpoints = Checkpoints(self.owner, self.session, self.owner.setup)  # type: ignore[arg-type]
        return checkpoints.restore(self._formed(step, Source("disk")))

    def resume(self, step: int, checkpoint: Path, **decisions: str) -> str:
        """Restore as a job does that starts with `--resume checkpoint`, and return its message."""
        self.session.identity = replace(self.session.identity, resume=f"{step}:{checkpoint}", **decisions)
        checkpoints = Checkpoints(self.owner, self.session, self.owner.setup)  # type: ignore[arg-type]
        checkpoints.restore(self._formed(step, Source("disk")))
        self.assumed = checkpoints.assumed
        self.restore_again = lambda: checkpoints.restore(self._formed(step, Source("disk")))
        return checkpoints.report.text()


def save(manager_socket: str, step: int, world_size: int, folder: Path) -> Path:
    """Write a checkpoint as the saver does once all ranks hold `step`."""
    with ManagerClient(manager_socket, job=JOB, token=TOKEN, role="rank", timeout_s=60) as client:
        taken = take(client, step, client.list(), range(world_size))
    composed = compose(taken, job=JOB, time_s=0.0)
    try:
        return save_universal(folder / name_of(step), composed.parts, composed.details).root
    finally:
        composed.parts.clear()
        free(taken)
