"""Extra passes over the next step's batch that leave no trace: to compare weights, orders of the layers, or devices.

They run in training mode with the step's own random numbers. Their loss is therefore the one that the step would
report, and dropout is the same in each. Invariant: the data position, generators, buffers and the user's objects are
unchanged afterwards, also if the pass is interrupted.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from holdfast.proto.lease import Phase
from holdfast.proto.planning.plan import Plan
from holdfast.proto.recovery.choice import swap_warning

from ...base.rank.fault_injection import Injector
from ...base.rank.heartbeat import Lease
from ..comm.group import allgather_json
from ..data_source import wanted
from ..engine import Engine
from ..parallel.step_barrier import mean
from ..pipeline.executor import Executor
from ..rollback import Undo

log = logging.getLogger(__name__)


@contextmanager
def extra_pass(
    engine: Engine, plan: Plan, *, injector: Injector | None = None, restorers: Iterable[Callable[[], object]] = ()
) -> Iterator[Executor]:
    """Yield an executor for `plan`, and then undo its pass. The `restorers` put back what Undo leaves alone."""
    prefetcher = engine.prefetcher
    executor = engine.make_executor(plan, injector=injector)
    executor.attach(engine.group)
    with ExitStack() as undo:
        undo.callback(prefetcher.source.rewind, wanted(engine.plan, engine.rank, every_hop=prefetcher.every_hop))
        for restore in (Undo(engine.state, engine.device.device).restore, *restorers):
            undo.callback(restore)
        prefetcher.source.rewind(wanted(plan, engine.rank, every_hop=prefetcher.every_hop))
        yield executor


def trial_loss(engine: Engine, lease: Lease, plan: Plan | None = None, counted: slice = slice(None)) -> float:
    """Return the mean loss of the `counted` microbatches under `plan`. Collective. Raises Fenced or PeerLost."""
    step = engine.step + 1
    lease.renew(Phase.USER)  # reading data runs user code
    engine.prefetcher.begin(step, engine.group)
    with extra_pass(engine, plan or engine.plan) as executor:
        outcome = executor.run(step, engine.prefetcher.source, None, training_mode=True)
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
