"""Finds the protected state that the loop's body advances after step.run(), such as an average or a temperature.

A step's snapshot precedes that code, and no recovery repeats it. A statistic that is reset to one value does not count.
Invariant: a tensor is read only if it has been written or replaced, except in a few steps, because torch does not
count a write through `.data`.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import torch

from ..base.rank.session import Session
from ..base.snapshot.mutation_check import PERIOD_STEPS
from ..base.state.digest import checksum, digest
from ..base.state.extra_state import is_transformer_engines
from ..base.state.plain_data import SCALARS, write_count
from .engine import Engine
from .layers.attributes import extra_state_of, has_extra_state, real_module
from .layers.state import ModelState
from .parameters.placeholders import is_absent
from .parameters.registered import buffer_places

ITEMS_MAX: Final = 1024
"""Of a longer container, only the length is compared."""
FIRST_STEPS: Final = 3
CHANGE: Final = "what the loop changes in {} after step.run()"
WARNING: Final = (
    "no snapshot includes {}, so a failure will stop the job. Make that change in the optimizer's "
    "register_step_post_hook(), or keep the value in trainer.memory"
)
Path = tuple[Any, ...]
"""The name of a change, and the keys that lead to a number, a text or a tensor."""


class LateChanges:
    """Compares the objects in `state=`, and the layers' weights, buffers and extra state. Main thread only."""

    def __init__(self, engine: Engine, session: Session) -> None:
        self._engine = engine
        self._session = session
        self._generation: int | None = None
        self._readers: dict[str, Callable[[], Any]] = {}
        self._after_run: dict[Path, tuple[Any, int | None]] = {}
        self._results: dict[Path, int] = {}
        self._steps = 0
        self._is_thorough = False

    def step_ended(self) -> None:
        """Call when step.run() returns."""
        self._steps += 1
        self._is_thorough = self._steps <= FIRST_STEPS or not self._steps % PERIOD_STEPS
        if self._generation != self._session.generation:  # The rank may have other layers.
            self._generation = self._session.generation
            self._readers = dict(_readers_of(self._engine.state))
        self._after_run = {path: (leaf, write_count(leaf)) for path, leaf in self._leaves()}

    def body_ended(self) -> None:
        """Call when the loop asks for the next step."""
        before = self._after_run
        self._after_run = {}
        if self._generation != self._session.generation:
            return
        changed = {path: now for path, now in self._leaves() if path in before and _differs(*before[path], now)}
        changed = changed if self._is_thorough else {path: digest(now) for path, now in changed.items()}
        advanced = {path[0] for path, result in changed.items() if self._results.setdefault(path, result) != result}
        for name in sorted(advanced):
            self._engine.outside.load([name])
            self._session.unprotected(WARNING.format(name), resumed_from=0)

    def _leaves(self) -> Iterator[tuple[Path, Any]]:
        """A thorough step gets their digests."""
        for name, read in self._readers.items():
            if name not in self._engine.outside.names:
                leaves = _leaves_of(read(), (name,))
                yield from ((path, digest(leaf)) for path, leaf in leaves) if self._is_thorough else leaves
        name = CHANGE.format("the weights")
        if self._is_thorough and name not in self._engine.outside.names:
            weights = [weight.detach() for weight in self._engine.state.weights.values() if not is_absent(weight)]
            yield (name,), int(sum(checksum(weight).long() for weight in weights))


def _readers_of(state: ModelState) -> Iterator[tuple[str, Callable[[], Any]]]:
    name = CHANGE.format
    for key, value in state.user.items():
        yield name(f"state[{key!r}]"), value.state_dict
    for number, layer in state.modules.items():
        for path, part in layer.named_modules(prefix=f"layer {number}"):
            if has_extra_state(part) and not is_transformer_engines(real_module(part)):
                yield name(path), partial(extra_state_of, part)
        for path, (part, key) in buffer_places(layer).items():
            yield name(f"layer {number}.{path}"), partial(getattr, part, key, None)


def _leaves_of(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    if type(value) in SCALARS or (type(value) is torch.Tensor and value.layout is torch.strided and not value.is_meta):
        yield path, value
    elif isinstance(value, (dict, list, tuple)):
        yield path, len(value)
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items if len(value) <= ITEMS_MAX else ():
            yield from _leaves_of(item, (*path, key))


def _differs(before: Any, writes: int | None, now: Any) -> bool:
    """A state_dict() may return new views or copies each time."""
    if write_count(before) != writes:
        return True
    if before is now or (torch.is_tensor(before) and torch.is_tensor(now) and before.is_set_to(now)):
        return False
    return digest(before) != digest(now)
