"""Forward passes over the next step's batch that leave no trace, to compare weights or orders of the layers.

They run in training mode with the step's own random numbers. Their loss is therefore the one that the step would
report, and dropout is the same in each. Invariant: the data position, generators, buffers and the user's objects are
unchanged afterwards, also if the pass is interrupted.
"""

from __future__ import annotations

import logging

from holdfast.proto.lease import Phase
from holdfast.proto.planning.plan import Plan
from holdfast.proto.recovery.choice import swap_warning

from ...base.rank.heartbeat import Lease
from ..comm.group import allgather_json
from ..data_source import wanted
from ..engine import Engine
from ..parallel.step_barrier import mean
from ..rollback import Undo

log = logging.getLogger(__name__)


def trial_loss(engine: Engine, lease: Lease, plan: Plan | None = None, counted: slice = slice(None)) -> float:
    """Return the mean loss of the `counted` microbatches under `plan`. Collective. Raises Fenced or PeerLost."""
    plan, prefetcher, step = plan or engine.plan, engine.prefetcher, engine.step + 1
    lease.renew(Phase.USER)  # reading data runs user code
    prefetcher.begin(step, engine.group)
    executor, before = engine.make_executor(plan), Undo(engine.state, engine.device.device)
    executor.attach(engine.group)
    try:
        prefetcher.source.rewind(wanted(plan, engine.rank, every_hop=prefetcher.every_hop))
        outcome = executor.run(step, prefetcher.source, None, training_mode=True)
    finally:
        before.restore()
        prefetcher.source.rewind(wanted(engine.plan, engine.rank, every_hop=prefetcher.every_hop))
    own = [(microbatch, float(value), float(count)) for microbatch, (value, count) in outcome.losses.items()]
    lease.renew(Phase.WAITING)
    rows = allgather_json(engine.group, own)
    losses = sorted(one for row in rows.values() for one in row)[counted]
    lease.renew(Phase.RECOVERING)
    # math.fsum() raises an error for infinities of both signs.
    return mean([sum(value for _, value, _ in losses)], [count for _, _, count in losses])


def check_swap(engine: Engine, lease: Lease, *, warns: bool) -> None:
    """Compare the swapped microbatches of the first batch with the same ones in the normal order. Collective."""
    chain, odd = engine.layout.validation(engine.plan.microbatches), slice(1, None, 2)
    warning = swap_warning(trial_loss(engine, lease, chain, odd), trial_loss(engine, lease, engine.plan, odd))
    if warning and warns:
        log.warning("%s", warning)
