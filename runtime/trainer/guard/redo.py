"""Computes a suspicious step again before its update, and finds out why it was suspicious.

    pass ▸ suspicious ▸ undo ▸ redo ─┬─ good ──────────────────────────────────▶ transient: commit the redo
                                     └─ the same ▸ run on other replicas ─┬─ good ──▶ device: that rank exits
                                                                          └─ bad ───▶ data: commit, skip or stop

All ranks take the same branch, because they decide from the barrier's result and from evidence that they all gather.
Invariant: only the latest complete pass is ever committed. A rank that is interrupted may therefore retain the
gradients of its latest pass for a roll-forward, which happens only if another rank has committed the step.

The run on other replicas is only a test. A faulty device must not compute the update either, so the step is left to the
process that replaces its rank. If one replica's own buffers cause a NaN, its device is blamed. Without deterministic
kernels, any unsuspicious redo counts as transient.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from holdfast.proto.lease import Phase
from holdfast.proto.messages.bad_steps import StepRedone

from ...base.device.determinism import is_repeatable
from ...base.rank.heartbeat import Lease
from ..comm.group import allgather_json
from ..engine import Engine
from ..parallel.step_barrier import BarrierResult
from ..pipeline.evidence import Checksums, Details, Evidence
from ..recovery.roll_forward import Gradients
from ..recovery.trial import extra_pass
from ..rollback import Undo
from .diagnosis import Culprit, faulty_device, first_difference, rotated, suspect
from .repeatability import Discarded

REDOS: Final = 3
"""A step that is suspicious in this many redos, each time with other bits, counts as repeating."""


class Halted(Exception):
    """The step must not be committed: the job stops, or a device is at fault. Every rank raises it."""

    def __init__(self, redone: StepRedone) -> None:
        super().__init__(redone.line())
        self.redone = redone


@dataclass(frozen=True, slots=True)
class _Pass:
    """The evidence of all ranks about one pass."""

    trigger: str
    checksums: Mapping[int, Checksums]
    details: Details


class Redo:
    """One rank's part in redoing a step. Its methods are collective, and raise Fenced or PeerLost."""

    def __init__(
        self,
        engine: Engine,
        lease: Lease,
        before: Undo,
        attempt: Callable[[Evidence], tuple[BarrierResult, Gradients]],
        on_redone: Callable[[StepRedone], None],
    ) -> None:
        """`before` is the state from before the step."""
        self._engine = engine
        self._lease = lease
        self._before = before
        self._attempt = attempt
        self._on_redone = on_redone
        self._step = engine.step + 1

    def run(self, trigger: str, evidence: Evidence) -> tuple[BarrierResult, Gradients]:
        """Redo the step whose first pass left `evidence`, and return the pass to commit. Raises Halted."""
        engine = self._engine
        repeatable = is_repeatable(engine.device.device) and not engine.unrepeatable
        passes = [self._gather(trigger, evidence)]
        while True:
            gathered, gradients = self._attempt(evidence := self._rewind())
            judged = engine.judge(gathered)
            passes.append(last := self._gather(judged.trigger, evidence))
            compare = partial(first_difference, engine.plan, right=last.checksums, repeatable=repeatable)
            origins = [compare(earlier.checksums) for earlier in passes[:-1]]
            settled = not last.trigger or (repeatable and origins[-1] is None)
            if settled or not repeatable or len(passes) > REDOS:
                break
            del gradients  # the next pass reuses their memory
        for earlier, origin in zip(passes[:-1], origins, strict=True):
            if settled and (origin is not None or not last.trigger):
                self._on_redone(self._report(earlier.trigger, "transient", "continued", origin or Culprit()))
        if last.trigger:
            self._repeats(last, judged.action)
        return gathered, gradients

    def _repeats(self, last: _Pass, action: str) -> None:
        """Blame a device or the data for a suspicious result that repeats."""
        plan = self._engine.plan
        origin = suspect(plan, last.details, last.trigger)
        elsewhere = self._run_elsewhere(origin) if origin.microbatch >= 0 else None
        if elsewhere and (at := faulty_device(plan, last.details, elsewhere, last.trigger, origin.microbatch)):
            raise Halted(self._report(last.trigger, "device", "continued", at))
        redone = self._report(last.trigger, "data", action, Culprit(-1, origin.microbatch, origin.layer))
        if action == "stopped":
            raise Halted(redone)
        self._on_redone(redone)

    def _run_elsewhere(self, origin: Culprit) -> Details | None:
        """Run the origin's microbatch without its rank, with no effect on the state. None if there are no replicas."""
        engine = self._engine
        if (plan := rotated(engine.plan)) == engine.plan:
            return None
        path = [hop.rank for hop in engine.plan.paths[origin.microbatch].hops]
        bypassed = origin.rank if origin.rank >= 0 else path[0]
        if bypassed not in path:  # It only owns experts, and a rotation could move the microbatch to it.
            plan = engine.plan
        with extra_pass(engine, plan) as executor:
            evidence = self._rewind()
            sink = Discarded(engine.state.by_layer, evidence.weight_gradients)
            source = engine.prefetcher.source
            executor.run(self._step, source, sink, scaler=engine.scaler, evidence=evidence, bypassed=bypassed)
        return self._gather("", evidence).details

    def _rewind(self) -> Evidence:
        """Undo the latest pass, and return the recorder for the next."""
        self._lease.renew(Phase.USER)
        self._before.restore()
        self._engine.prefetcher.source.rewind()
        return Evidence(self._step, self._engine.injector, detailed=True)

    def _gather(self, trigger: str, evidence: Evidence) -> _Pass:
        self._lease.renew(Phase.EXCHANGE)
        own = evidence.read()
        self._lease.renew(Phase.WAITING)
        rows = allgather_json(self._engine.group, [[*own.checksums.items()], [*own.details.items()]])
        checksums = {rank: {tuple(key): value for key, value in row[0]} for rank, row in rows.items()}
        # The members of a tensor-parallel group have the same keys, and the largest value remains.
        details = sorted((one for row in rows.values() for one in row[1]), key=lambda one: one[1])
        return _Pass(trigger, checksums, {tuple(key): value for key, value in details})

    def _report(self, trigger: str, cause: str, action: str, at: Culprit) -> StepRedone:
        engine, step = self._engine, self._step
        samples = (
            engine.prefetcher.source.samples(step, at.microbatch) if cause == "data" and at.microbatch >= 0 else ()
        )
        return StepRedone(
            engine.group.generation, step, trigger, cause, action, at.rank, at.microbatch, at.layer, samples
        )
