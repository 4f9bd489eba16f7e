"""Complete weights for a ZeRO rank that restores the state after the last step alone.

Its snapshot has only its shards, and the other ranks have left that loop. So a host that lacks some replicas' snapshots
keeps one copy of the complete weights, in a store of the snapshot manager that neither parity nor checkpoints read.
"""

import logging
from contextlib import ExitStack, closing, suppress

from holdfast.ckpt.memory.store import ANNEX
from holdfast.ckpt.memory.table import arena_bytes
from holdfast.proto.errors import PeerLost, SnapshotError
from holdfast.proto.messages.rank import Form

from ...base.device.write_tracking import WriteTracker
from ...base.rank.session import Session
from ...base.recovery.assemble import Pieces
from ...base.recovery.disk import Checkpoints
from ...base.recovery.memory import Memory, Snapshot
from ...base.snapshot.arenas import connect_manager
from ...base.snapshot.buffer import CopyJob, SnapshotBuffer
from ...base.state.owner import mark_of
from ...base.state.tensor_views import arena_entry
from ..comm.group import allgather_json
from ..engine import Engine
from ..parallel.zero1 import Shards

log = logging.getLogger(__name__)


def _completed(engine: Engine) -> Shards | None:
    """The shards whose weights are complete after the loop. With ZeRO-3, only those of the script's own layers are."""
    is_wanted = engine.config.zero != 3 or (engine.model is None and not engine.deterministic_start)
    return engine.state.shards if is_wanted else None


def _holders(shards: Shards) -> list[int]:
    return sorted({rank for cut in shards.cuts.values() for rank in cut.holders})


def keep_final_weights(engine: Engine, session: Session) -> None:
    """Call it after the last step. Collective. Raises Fenced or PeerLost."""
    hosts = allgather_json(engine.group, session.identity.host)
    if (shards := _completed(engine)) is None:
        return
    if shards.stage == 3:
        shards.refresh(engine.group)
    holders = _holders(shards)
    local = [rank for rank in holders if hosts[rank] == hosts[engine.rank]]
    if local == holders or local[0] != engine.rank or not session.identity.snapshots:
        return
    entries = [engine.state.unsharded(key) for key in shards.gathered if key not in shards.same]
    job = CopyJob(engine.step, entries, {}, engine.device.mark(), mark_of(engine))
    try:
        with connect_manager(session, ANNEX + session.trainer) as client:
            mapped = client.arena(holders[0], 0, arena_bytes([*map(arena_entry, entries)], job.metadata))
            with closing(SnapshotBuffer(mapped, engine.device)) as buffer:
                buffer.write(job, session.identity.incarnation, WriteTracker(), lambda: None)
            client.copied(holders[0], 0, job.step)
    except (PeerLost, SnapshotError) as error:
        log.warning("a rank that is replaced from now on may need a checkpoint for its complete weights: %s", error)


def fetch_other_parts(engine: Engine, memory: Memory, formed: Form) -> None:
    """Bring the other hosts' snapshots of the last step to this one, if this rank needs them to save the model."""
    assert engine.model is not None
    is_complete = not engine.model.weights.divided and len(engine.state.modules) == len(engine.layers)
    if is_complete or formed.overtaken or not engine.identity.parity_service:
        return
    ranks = {rank for stage in formed.kept.stages for rank in stage.ranks} or range(engine.identity.world_size)
    try:
        with ExitStack() as opened:
            memory.open(formed, ranks, opened)
    except (PeerLost, SnapshotError) as error:
        log.warning("cannot fetch the final weights from other hosts: %s", error)


def restore_final_weights(
    engine: Engine, session: Session, memory: Memory, checkpoints: Checkpoints, formed: Form
) -> None:
    """Complete the restored shards from that copy, the replicas' snapshots or a checkpoint, or else end the job."""
    if (shards := _completed(engine)) is None or not shards.stale or not shards.gathered:
        return
    shards.make_room()
    targets = {key: engine.state.unsharded(key) for key in shards.gathered if key not in shards.same}
    step, holders = formed.resume_step, _holders(shards)
    with suppress(PeerLost, SnapshotError), ExitStack() as opened:
        if session.identity.snapshots:
            client = opened.enter_context(connect_manager(session, ANNEX + session.trainer))
            if any((one.slot, one.step) == (holders[0], step) and one.whole for one in client.list()):
                found = [Snapshot(opened.enter_context(client.open(holders[0], 0)), step, client, digests=False)]
                found[0].verify()
            else:  # Once a later trainer has run, the parity service has that one's steps.
                found = memory.open(formed, holders, opened, local_only=formed.overtaken)[1]
            pieces = Pieces(found)
            for entry in targets.values():
                entry.tensor.copy_(pieces.read(entry.name, "weight", entry.region).view(entry.tensor.shape))
            return
    names = [(entry.name, "weight") for entry in targets.values()]
    if (saved := checkpoints.weights(step, names) if step in checkpoints.steps() else None) is None:
        session.fail(
            f"rank {engine.rank} cannot restore its replicas' shards of the final weights of trainer "
            f"{session.trainer}: use --checkpoint-dir to make them available on every host"
        )
    for key, entry in targets.items():
        engine.state.start_weight(key, saved[entry.name, "weight"])
