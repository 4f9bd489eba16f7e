"""Restores each rank's state at the start of a generation, exactly or, where permitted, approximately.

1. Roll forward: ranks that missed the end of the last barrier receive its result and apply the step.
2. Exact sources: each rank uses its own memory, a snapshot, parity, a checkpoint or a live replica.
3. Inexact sources: the remaining ranks are rebuilt, or return to an older snapshot (rebuild.py).

Phases 1 and 3 run only if the Form names a recovery source that needs them. proto/recovery/fallback.py chooses the
sources.
"""

import logging
from dataclasses import asdict, replace

from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Fetched, Form, Restored
from holdfast.proto.recovery.choice import RebuildChoice
from holdfast.proto.recovery.durability import Holdings
from holdfast.proto.recovery.fallback import INEXACT

from ...base.rank.heartbeat import Lease
from ...base.recovery.disk import Checkpoints
from ...base.recovery.memory import Memory
from ..comm.group import Group, allgather_json
from ..comm.peer import transfer_state
from ..engine import Engine
from ..parallel.step_barrier import BarrierResult
from ..step import StepRunner
from .candidates import Candidates
from .rebuild import rebuild, stages_by_rank
from .survey import Survivor

log = logging.getLogger(__name__)


def is_inexact(formed: Form) -> bool:
    """Whether any rank has an inexact source."""
    return any(source.kind in INEXACT for source in formed.sources.values())


def roll_forward(runner: StepRunner, group: Group | None, formed: Form, lease: Lease) -> BarrierResult | None:
    """Run phase 1, before any layers move. Returns the barrier's result if it was shared. Raises Fenced or PeerLost."""
    engine = runner.engine
    step = formed.resume_step
    shared = None
    if group is not None and (is_inexact(formed) or any(source.kind == "ready" for source in formed.sources.values())):
        shared = _share_barrier_result(engine, group, step, lease)
    is_pending = step in (engine.roll_forward.ready_step, engine.roll_forward.partial_step)
    if shared is not None and is_pending and formed.sources[engine.rank].kind in ("ready", "neighbours"):
        runner.apply_pending(*shared)
    engine.roll_forward.pending = None  # a step that no other rank applied is repeated
    return shared[0] if shared is not None else None


def restore_state(
    engine: Engine,
    *,
    memory: Memory,
    checkpoints: Checkpoints,
    candidates: Candidates,
    group: Group | None,
    formed: Form,
    lease: Lease,
    moved: list[Fetched] | None,
    survivor: Survivor | None,
) -> Restored:
    """Restore the state after `formed.resume_step`, unless a migration has already `moved` it to this rank.

    Raises Fenced, PeerLost or SnapshotError.
    """
    lease.renew(Phase.RECOVERING)
    sources = moved or []
    if moved is None and formed.sources[engine.rank].kind != "stale":
        sources = memory.restore(formed) + checkpoints.restore(formed)
    if group is None:
        return Restored(formed.generation, formed.resume_step, tuple(sources))
    lease.renew(Phase.WAITING)
    sources += transfer_state(engine, group, formed)
    note = ""
    if is_inexact(formed):
        rebuilt, note = rebuild(
            engine, survivor, memory=memory, candidates=candidates, group=group, formed=formed, lease=lease
        )
        sources += rebuilt
    if formed.inexact_since:
        engine.lossy.began(formed.inexact_since)
    lease.renew(Phase.RECOVERING)
    return Restored(formed.generation, formed.resume_step, tuple(sources), note)


def _share_barrier_result(engine: Engine, group: Group, step: int, lease: Lease) -> tuple[BarrierResult, int] | None:
    """Return the result of the barrier of `step`, and the generation in which the step was applied. Collective."""
    rolled, mine = engine.roll_forward, None
    if rolled.result is not None and rolled.reported_step == step and step in (engine.step, rolled.partial_step):
        mine = {"gathered": asdict(rolled.result), "born": engine.born}
    lease.renew(Phase.WAITING)
    rows = allgather_json(group, mine).values()
    row = next((row for row in rows if row is not None), None)
    if row is None:
        return None
    holdings = tuple(Holdings(*rank) for rank in row["gathered"]["holdings"])
    return BarrierResult(**{**row["gathered"], "holdings": holdings}), row["born"]


def choose_weights(engine: Engine, candidates: Candidates, formed: Form, restored: Restored) -> tuple[Restored, str]:
    """Finish an inexact recovery once the ranks are attached. Collective. Raises Fenced or PeerLost.

    Returns this rank's report and the description of the generation, both with the choices for the rebuilt stages.
    """
    choices, description = candidates.choose(formed), formed.inexact
    numbers = stages_by_rank(engine, formed) if choices else {}
    for stage, choice in {numbers[rank]: choice for rank, choice in choices.items()}.items():
        description = description.replace(RebuildChoice().line(stage), choice.line(stage))
    if (own := choices.get(engine.rank)) is not None:
        note = restored.note + own.measured if own.chosen == "average" else own.line(numbers[engine.rank])
        restored = replace(restored, note=note, choice=own)
    if restored.note:
        log.warning("step %d is not exact: %s", formed.resume_step, restored.note)
    return restored, description
