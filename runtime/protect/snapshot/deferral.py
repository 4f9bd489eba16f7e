"""Defers a script's steps between automatic snapshots, in constant time once its steps repeat each other.

    describe all tensors ── the same changes several times ──▶ check a few in each commit, and all before a snapshot
            ▲──────────────── any deviation, a snapshot, or an audit ◀──────────┘

An *audit* compares checksums of all weights in each backward pass. It finds weights that the script moves through
`.data` and moves back, which are then copied at each commit. Invariant: a step with more backward passes than any
audited one is not saved once the additional pass has begun.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Final

import torch

from ...base.device.backend import is_capturing
from ...base.snapshot import mutation_check
from ...base.snapshot.deferred import DeferredSnapshot, Deferrer, Listing
from ...base.snapshot.mutation_check import Watch
from ...base.state.digest import checksum, hash_of
from ..state.adapters import parameters_of
from ..state.module_flags import PROBES
from ..state.routine import Routine
from ..state.script_state import ScriptState

STREAK: Final = 2
STREAK_MAX: Final = 128
"""How many steps must repeat each other. Each deviation raises that number."""
FIRST_AUDITS: Final = 2
"""In each generation."""
TENSOR_S: Final = 0.01
"""A step that takes this long for each tensor can afford to sample all of them, and to look at all gradients."""
COPIED_BYTES: Final = 1 << 20
SMALL_BYTES: Final = 16 << 10
"""If the script's objects have more than COPIED_BYTES in larger tensors, such as averages, those are not copied."""
LEFT_BYTES: Final = 256 << 20
"""A state up to this size is copied when the script leaves its loop, so that it may then load other weights."""


class ScriptDeferrer:
    """One rank's deferred states. Main thread only, except for the gradient hooks."""

    def __init__(self, state: ScriptState, deferrer: Deferrer) -> None:
        self._state = state
        self._deferrer = deferrer
        self._hooks: list[Any] = []
        self._passes: list[int] = []
        self._needed = STREAK
        self._has_routine = True
        self._audited_passes = 0
        self._shapes: set[torch.Size] = set()
        self._addresses: dict[str, int] = {}
        self._copied: set[str] = set()  # Tensors of the metadata that were seen to change before an update.
        self._lasting: list[tuple[str, torch.Tensor]] = []
        self.resumed(0)

    def resumed(self, step: int) -> None:
        """Forget the steps so far, because a generation begins after `step`."""
        self.is_regular = False
        """Whether the last steps that were deferred have repeated each other."""
        self._step = step
        self._commits = 0
        self._routine: Routine | None = None
        self._streak = 0
        self._audits_left = 0
        self._audit: Watch | None = None
        self._watches: list[Watch] = []
        self._audited = 0
        self._doubts: set[str] = set()

    def take(self, step: int, *, step_s: float, complete: bool) -> DeferredSnapshot | None:
        """Defer the state after `step`. With `complete`, nothing is taken over from earlier steps."""
        period = mutation_check.PERIOD_STEPS
        is_early = step <= mutation_check.FIRST_STEPS or self._commits < FIRST_AUDITS
        all_audit = is_early or step // period > self._step // period
        audits = all_audit or self._audits_left > 0
        self._audits_left -= 1
        self._commits += 1
        self._step = step
        routine = self._routine
        thorough = step_s > TENSOR_S * len(self._state.listed)
        self.is_regular = self._has_routine and self._streak >= self._needed
        skips = self.is_regular and not (complete or audits)
        if routine is not None and routine.advance() and skips:
            listing = Listing(routine.listing.entries, routine.listing.lasting, routine.early())
            deferred = self._defer(listing, routine.metadata(), constant=routine.constant, thorough=thorough)
            checks: list[Callable[[], Collection[str]]] = [partial(routine.changed, routine.steps)]
            self._watches = []
        else:
            deferred, watch = self._describe(audits=audits)
            if all_audit and len(self._state.replicas()) > 1:
                others = hash_of([repr([int(checksum(tensor)) for _, tensor in self._lasting]).encode()])
                self._audited = others ^ (watch.digest() if self._state.may_differ else 0)
            checks = []
            self._watches = [watch]
        self._state.gradients.probes = PROBES if skips and not thorough else 0
        self._passes = [0] * len(self._hooks)
        self._doubts = set()
        if deferred is not None:
            self._watches += [Watch(step, self._lasting, sums=False)] if self._lasting else []
            deferred.changed = partial(_first_found, [*checks, *[w.changed for w in self._watches], self._doubts.copy])
            deferred.audited = self._audited
        return deferred

    def take_uncommitted(self) -> DeferredSnapshot | None:
        """Defer a state that has been updated but not committed. The loop may still continue."""
        routine = Routine(self._state, None, sums=True)
        metadata = routine.take_metadata()
        entries = routine.listing.entries
        if copy := self._deferrer.take(self._state.step, Listing(entries, [], entries), metadata, bytes_max=LEFT_BYTES):
            return copy
        deferred = self._deferrer.take(self._state.step, routine.listing, metadata, lasts=self._lasts)
        if deferred is not None:
            deferred.changed = partial(_first_found, [routine.watch.changed, Watch(0, self._lasting).changed])
        return deferred

    def _describe(self, *, audits: bool) -> tuple[DeferredSnapshot | None, Watch]:
        before = self._routine
        routine = self._routine = Routine(self._state, before, sums=audits)
        if not routine.repeats and self._streak >= self._needed:
            self._needed = min(4 * self._needed, STREAK_MAX)
        self._streak = self._streak + 1 if routine.repeats else 0
        self._audit = routine.watch if audits else None
        if before is None or routine.listed is not before.listed:
            self._count_passes()
            self._shapes = {entry.tensor.shape for entry in routine.listed if entry.state == "weight"}
        return self._defer(routine.listing, routine.take_metadata()), routine.watch

    def _defer(self, listing: Listing, metadata: dict[str, Any], **options: Any) -> DeferredSnapshot | None:
        if any(other.is_costly for other in self._state.objects.implicit()):
            return None
        return self._deferrer.take(
            self._step, listing, metadata, lasts=self._lasts, compare_all=self._state.may_differ, **options
        )

    def _lasts(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> Collection[str]:
        """Choose the tensors that may be averages of weights. Samples and audits show whether the replicas share them.

        A table that is written sparsely could differ unnoticed. A tensor at a new address may be a copy that
        state_dict() has made, which counts as work of the step.
        """
        large = [(path, t) for path, t in tensors if t.nbytes > SMALL_BYTES and path.startswith("user.")]
        large = [(path, t) for path, t in large if t.is_floating_point() and t.shape in self._shapes]
        before = self._addresses
        self._addresses = {path: tensor.data_ptr() for path, tensor in large if path not in self._copied}
        stay = [(p, t) for p, t in large if p in self._addresses and before.get(p, t.data_ptr()) == t.data_ptr()]
        self._lasting = stay if sum([tensor.nbytes for _, tensor in stay]) > COPIED_BYTES else []
        return dict(self._lasting).keys()

    def release(self) -> set[str]:
        """Call before an update. Returns the parameters that were found to have changed since the commit."""
        names = {name for watch in self._watches for name in watch.changed()}
        if self._audit is not None and max(self._passes, default=0) > self._audited_passes:
            self._audited_passes = max(self._passes)
            self._audits_left = 0
        self._watches = []
        self._passes = []
        self._audit = None
        self._copied |= names & self._addresses.keys()
        return names - self._copied

    def detach(self) -> None:
        """Remove the hooks."""
        while self._hooks:
            self._hooks.pop().remove()

    def _count_passes(self) -> None:
        """An optimizer's last parameter usually gets its gradient first, before any collective of the pass."""
        self.detach()
        for optimizer in self._state.optimizers:
            for parameter in [p for p in parameters_of(optimizer) if p.requires_grad and p.is_leaf][-1:]:
                hook = partial(self._on_gradient, len(self._hooks))
                self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))

    def _on_gradient(self, index: int, _: torch.Tensor) -> None:
        if torch.compiler.is_compiling() or not self._passes:
            return
        self._passes[index] += 1
        if self._audit is not None and self._routine is not None and not is_capturing():
            self._audit.look()
            self._has_routine = self._has_routine and self._routine.is_current()
        elif self._passes[index] > self._audited_passes:
            self._doubts.add("the number of backward passes")
            self._audits_left = mutation_check.FIRST_STEPS


def _first_found(checks: Sequence[Callable[[], Collection[str]]]) -> Collection[str]:
    return next(filter(None, (check() for check in checks)), ())
