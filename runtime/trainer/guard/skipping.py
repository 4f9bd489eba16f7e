"""Reports a Trainer's failed step for --skip-bad-steps. launcher/coordinator/script/failed_steps.py decides.

The rank that has failed has undone its pass, and keeps running. All ranks then join the next generation, in which they
redo the step or pass over it (step.py).
"""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import Phase
from holdfast.proto.log import print_verbatim
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.skips import Skip, StepFailed

from ...base.guard.skips import may_be_data
from ...base.rank.excepthook import describe_error
from ...base.rank.heartbeat import Lease
from ..engine import Engine


def is_skippable(engine: Engine, error: BaseException) -> bool:
    """Whether the job redoes and skips a step that raises this.

    Until a layer has succeeded once, the executor wraps its exceptions in a ConfigError. A sample may cause those too.
    """
    cause = error.__context__ if isinstance(error, ConfigError) and error.__context__ else error
    return engine.skips.limit > 0 and may_be_data(cause)


def failure_of(engine: Engine, error: Exception, *, is_redo: bool) -> StepFailed:
    """The report of an exception in the next step. Prints its traceback, unless the step `is_redo`."""
    described = describe_error(error)
    if not is_redo:
        print_verbatim(described["trace"])
    return _next_step_failed(engine, described["what"], described["where"])


def watching_step(engine: Engine, lease: Lease) -> AbstractContextManager[None]:
    """The context in which the next step is computed. After a device's error, it shows whether the step causes it."""
    step = engine.step + 1
    if not lease.batch_watch.is_due(step) or engine.skips.covers(step):
        return nullcontext()
    lease.renew(Phase.USER)  # reading data runs user code
    engine.prefetcher.begin(step, engine.group)
    return lease.batch_watch.watching(_next_step_failed(engine, "", ""), engine.device.devices)


def _next_step_failed(engine: Engine, what: str, where: str) -> StepFailed:
    step = engine.step + 1
    own = [number for number, path in enumerate(engine.plan.paths) if any(hop.rank == engine.rank for hop in path.hops)]
    return engine.skips.failure(
        engine.group.generation,
        Skip(step, step),
        trigger="error",
        what=what,
        where=where,
        samples=(sample for microbatch in own for sample in engine.prefetcher.source.samples(step, microbatch)),
    )


def repeated_failure(engine: Engine, redone: StepRedone) -> StepFailed | None:
    """The report of a step whose redo was not finite either. None if that is to stop the job."""
    if not engine.skips.limit or redone.cause != "data" or redone.trigger not in ("loss", "gradient"):
        return None
    failure = engine.skips.failure(
        engine.group.generation,
        Skip(redone.step, redone.step),
        trigger=redone.trigger,
        what=f"a non-finite {redone.trigger}",
        samples=redone.samples,
    )
    return replace(failure, is_repeated=True)
