"""Finds out whether a recomputed step has the same bits, by computing one microbatch twice before the first step.

torch's deterministic mode does not cover kernels from other packages. Equal gradients do not prove that a kernel is
deterministic, but a race over thousands of additions rarely ends the same way twice.

Invariant: the two passes leave no trace in the data position, the generators, the modules or the user's objects.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.lease import Phase

from ...base.rank.fault_injection import Injector
from ...base.rank.session import Session
from ...base.state.trial_run import restorers
from ..comm.group import allgather_json
from ..engine import Engine
from ..layers.attributes import with_helpers
from ..parameters.placeholders import is_absent
from ..recovery.trial import extra_pass
from ..weight_sync import digest_of_tensors

log = logging.getLogger(__name__)

FROZEN_BYTES: Final = 256 << 20
"""Only this much of the frozen weights is copied, smallest first, because a large model would no longer fit."""
Digests = dict[int, str]


class Discarded:
    """Takes the place of the GradientReducer: it shows each microbatch's gradients to `observe` and drops them."""

    def __init__(
        self,
        parameters: Mapping[int, Sequence[nn.Parameter]],
        observe: Callable[[int, Sequence[tuple[int, torch.Tensor | None]]], None],
    ) -> None:
        self._parameters = parameters
        self._observe = observe

    @contextmanager
    def collecting(self, microbatch: int, layers: Collection[int]) -> Iterator[None]:
        """Wrap one microbatch's backward pass through these layers."""
        own = [(layer, parameter) for layer in layers for parameter in self._parameters[layer]]
        try:
            yield
            self._observe(microbatch, [(layer, parameter.grad) for layer, parameter in own])
        finally:
            for _, parameter in own:
                parameter.grad = None

    def add_experts(self, microbatch: int, number: int, gradients: Mapping[tuple[int, str], torch.Tensor]) -> None:
        """Show the gradients of a slice of experts."""
        self._observe(microbatch, [(layer, gradient) for (layer, _), gradient in gradients.items()])

    def may_launch(self) -> None:
        """Nothing is reduced."""


def check_repeatable(engine: Engine, session: Session) -> None:
    """Set `engine.unrepeatable`, and report a difference. Collective. Raises Fenced or PeerLost."""
    first, second = (_gradients(engine, session) for _ in range(2))
    session.lease.renew(Phase.WAITING)
    rows = allgather_json(engine.group, [layer for layer in first if first[layer] != second[layer]])
    if (layer := max((layer for row in rows.values() for layer in row), default=None)) is None:
        engine.unrepeatable = ""
        return
    engine.unrepeatable = why = f"computing one microbatch twice gave different gradients in layer {layer}"
    if engine.step:  # This is a resume, or a recovery in which every rank was replaced.
        engine.lossy.began(engine.step + 1)
    if engine.rank == engine.group.ranks[0]:
        log.warning("%s, so no recovery will be exact: look for a nondeterministic operator there or after it", why)
        if engine.step:
            session.inexact(engine.step, why)


def _gradients(engine: Engine, session: Session) -> Digests:
    """The digest of each local layer's gradients for the next step's first microbatch."""
    digests: Digests = defaultdict(str)

    def observe(microbatch: int, gradients: Sequence[tuple[int, torch.Tensor | None]]) -> None:
        for layer in {layer for layer, _ in gradients}:
            own = (gradient for at, gradient in gradients if at == layer and gradient is not None)
            digests[layer] += digest_of_tensors(gradient.to_dense().resolve_conj() for gradient in own)

    step = engine.step + 1
    session.lease.renew(Phase.USER)  # reading data runs user code
    engine.prefetcher.begin(step, engine.group)
    harmless = Injector(engine.rank, (), session.lease.page)
    with extra_pass(engine, engine.plan, injector=harmless, restorers=_restorers(engine)) as executor:
        executor.run(step, engine.prefetcher.source, Discarded(engine.state.by_layer, observe), first=1)
    return digests


def _restorers(engine: Engine) -> Iterator[Callable[[], object]]:
    """Functions that restore what Undo leaves alone: weights, and attributes such as counters and caches."""
    weights = sorted({one for one in engine.state.weights.values() if not is_absent(one)}, key=torch.numel)
    frozen_bytes = accumulate(0 if one.requires_grad else one.nbytes for one in weights)
    values: list[Any] = [
        one.detach()
        for one, size in zip(weights, frozen_bytes, strict=True)
        if one.requires_grad or size <= FROZEN_BYTES
    ]
    yield from restorers(values)
    yield from attribute_restorers(engine)


def attribute_restorers(engine: Engine) -> Iterator[Callable[[], object]]:
    """Functions that restore the attributes of the modules, the loss and the metrics."""
    roots = [*engine.state.modules.values(), engine.config.model, engine.config.loss, engine.config.metrics]
    modules = with_helpers({part for root in roots if isinstance(root, nn.Module) for part in root.modules()})
    return restorers([*map(vars, modules), *(getattr(function, "__dict__", None) for function in roots[-2:])])
