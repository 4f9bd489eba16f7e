"""Audits a step for --audit-every, before its update. Imported only under that option.

    the microbatches on other replicas ▸ the step itself, with each product repeated ▸ compare ─┬─ equal: commit
      ▲                                                                                         │
      └─ a rank's first fault: undo ◀───────────────────────────────────────────────────────────┤
                                       its process's second fault: that rank exits ◀────────────┘

A repeated product names the rank and the operator on any device. The pass on other replicas also covers the other
operators, and faults that repeat, but needs deterministic kernels and replicas without state of their own.
The invariants of redo.py apply.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import chain
from typing import Final

import torch

from holdfast.proto.lease import Phase
from holdfast.proto.messages.bad_steps import StepAudited, StepRedone
from holdfast.proto.planning.plan import Plan

from ...base.compat import features
from ...base.compat.torch_table import TORCH
from ...base.device.determinism import is_repeatable
from ...base.guard.audit import ProductAudit
from ...base.rank.fault_injection import Injector
from ...base.rank.session import Session
from .. import replica_buffers
from ..comm.group import allgather_json
from ..engine import Engine
from ..parallel.step_barrier import BarrierResult
from ..pipeline.evidence import Details, Evidence, reals
from ..recovery.roll_forward import Gradients
from ..recovery.trial import extra_pass
from ..rollback import Undo
from .diagnosis import Culprit, differing_bits, outvoted, rotated
from .redo import Halted
from .repeatability import Discarded, attribute_restorers

Attempt = Callable[[Evidence], tuple[BarrierResult, Gradients]]
Sums = list[tuple[tuple[int, ...], int]]
_DATA: Final = -1
"""Takes the place of Measured in the key of a microbatch's digest."""
_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class _Bits(Evidence):
    """Its details are sums of the values' bits, which any change to one element changes."""

    def _measure(self, key: tuple[int, ...], tensor: torch.Tensor | None) -> None:
        if self._detailed:
            self._details += [(key, real.view(_INTEGERS[real.element_size()]).sum()) for real in reals([tensor])]

    def sums(self) -> Sums:
        return [(key, int(total)) for key, total in self._details]


@dataclass(frozen=True, slots=True)
class _Round:
    """What all ranks have found in the two passes."""

    here: Details
    elsewhere: Details
    """Empty if there was no comparable pass on other replicas."""
    wrong_products: list[Culprit]
    named: set[int]
    """The ranks whose processes have had a fault before."""


def _faults(plan: Plan, latest: _Round, earlier: _Round | None) -> list[Culprit]:
    """The ranks that have contradicted themselves. `earlier` is a round whose mismatch is still unexplained."""
    if latest.wrong_products or earlier is None:
        return latest.wrong_products
    changed = differing_bits(plan, earlier.here, latest.here)
    changed += differing_bits(rotated(plan), earlier.elsewhere, latest.elsewhere)
    return list({at.rank: at for at in changed}.values())


class Audit:
    """One rank's part in the audits of a Trainer. Its methods are collective, and raise Fenced or PeerLost."""

    def __init__(self, engine: Engine, session: Session, on_redone: Callable[[StepRedone], None]) -> None:
        TORCH.require(features.AUDIT)
        self._engine = engine
        self._session = session
        self._on_redone = on_redone
        self._is_named = False

    def run(self, before: Undo, attempt: Attempt) -> tuple[tuple[BarrierResult, Gradients], Evidence]:
        """Compute the next step, whose state `before` has, and return the pass to commit. Raises Halted."""
        engine = self._engine
        restorers = [*attribute_restorers(engine)]
        rotates = self._can_rotate()
        unexplained = None
        while True:
            elsewhere = self._run_elsewhere(restorers) if rotates else []
            evidence = _Bits(engine.step + 1, engine.injector, detailed=rotates)
            with ProductAudit() as products:
                result = attempt(evidence)
            audited = products.read()
            latest = self._gather(self._recorded(evidence), elsewhere, audited.operator)
            faults = _faults(engine.plan, latest, unexplained)
            self._blame(faults, latest.named)
            differs = differing_bits(engine.plan, latest.here, latest.elsewhere)
            if not differs and not latest.wrong_products:
                if not engine.judge(result[0]).trigger:  # Otherwise a redo replaces this pass.
                    passed = StepAudited(engine.group.generation, engine.step + 1, audited.products)
                    self._session.send(replace(passed, is_recomputed=bool(latest.elsewhere)))
                return result, evidence
            if unexplained is not None and not faults:
                if (faulty := outvoted(engine.plan, latest.here, latest.elsewhere)) is not None:
                    raise Halted(self._report("device", faulty))
                self._on_redone(self._report("undecided", replace(differs[0], rank=-1)))
                return result, evidence
            unexplained = None if latest.wrong_products else latest
            del result  # the next pass reuses the memory of the gradients
            self._session.lease.renew(Phase.USER)
            for restore in (*restorers, before.restore, engine.prefetcher.source.rewind):
                restore()

    def _can_rotate(self) -> bool:
        """Whether each microbatch must give the same bits on the next replica."""
        engine = self._engine
        if rotated(engine.plan) == engine.plan or engine.config.expert_slices or engine.tensor_group.degree > 1:
            return False
        self._session.lease.renew(Phase.WAITING)
        repeats = is_repeatable(engine.device.device) and not engine.unrepeatable
        is_alike = repeats and not engine.config.state and not engine.state.declares_extra()
        if not all(allgather_json(engine.group, is_alike).values()):
            return False
        return not replica_buffers.differing(engine.state, engine.plan, engine.group)

    def _run_elsewhere(self, restorers: Sequence[Callable[[], object]]) -> Sums:
        """Compute the previous replica's microbatches, with no effect on the state."""
        engine = self._engine
        step = engine.step + 1
        harmless = Injector(engine.rank, (), self._session.lease.page)
        evidence = _Bits(step, harmless, detailed=True)
        sink = Discarded(engine.state.by_layer, evidence.weight_gradients)
        with extra_pass(engine, rotated(engine.plan), injector=harmless, restorers=restorers) as executor:
            with ProductAudit(repeats=False):
                executor.run(step, engine.prefetcher.source, sink, scaler=engine.scaler, evidence=evidence)
            self._session.lease.renew(Phase.USER)  # undoing the pass runs user code
            return self._recorded(evidence)

    def _recorded(self, evidence: _Bits) -> Sums:
        digests = self._engine.prefetcher.source.digests(self._engine.step + 1)
        return [*evidence.sums(), *(((_DATA, microbatch), digest) for microbatch, digest in digests.items())]

    def _gather(self, here: Sums, elsewhere: Sums, operator: str) -> _Round:
        self._session.lease.renew(Phase.WAITING)
        rows = allgather_json(self._engine.group, [here, elsewhere, operator, self._is_named])
        ours, theirs = (_added(row[index] for row in rows.values()) for index in (0, 1))
        # A dataset may return another sample when it is read again, as after a read error.
        is_comparable = all(ours.get(key) == digest for key, digest in theirs.items() if key[0] == _DATA)
        return _Round(
            here=ours,
            elsewhere=theirs if is_comparable else {},
            wrong_products=[Culprit(rank, operator=row[2]) for rank, row in rows.items() if row[2]],
            named={rank for rank, row in rows.items() if row[3]},
        )

    def _blame(self, faults: Sequence[Culprit], named: set[int]) -> None:
        """Report each fault as transient, but raise Halted for a rank that has had one before."""
        for at in sorted(faults, key=lambda at: at.rank in named):
            if at.rank in named:
                raise Halted(self._report("device", at))
            self._is_named |= at.rank == self._engine.rank
            self._on_redone(self._report("transient", at))

    def _report(self, cause: str, at: Culprit) -> StepRedone:
        redone = StepRedone(self._engine.group.generation, self._engine.step + 1, "audit", cause, "continued")
        return replace(redone, **asdict(at))


def _added(ranks: Iterable[Sums]) -> Details:
    totals: Counter[tuple[int, ...]] = Counter()
    for key, value in chain.from_iterable(ranks):
        totals[tuple(key)] += value
    return totals
