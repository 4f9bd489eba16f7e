"""State for inexact recovery: the first inexact step, gradient norms, and learning-rate boosts of rebuilt layers.

Gradient norms need no extra messages, because they are computed for the barrier anyway. rebuild.py rebuilds the layers.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Any

from holdfast.proto.recovery.choice import RECENT_STEPS
from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.neighbours import NeighbourOptions

from ...base.recovery.boosts import Boosts
from ..layers.optimizers import members_of
from ..layers.state import OUTSIDE, Key, ModelState, name_in_block
from ..parameters.slicing import slicing_of
from .progress import initial_settings


def parts_of(state: ModelState, key: Key) -> int:
    """Return over how many ranks a parameter's final gradient is divided."""
    slicing = slicing_of(state.parameters[key])
    parts = slicing.slices // slicing.count if slicing else 1
    if state.shards is not None and key in state.shards.apart:
        parts *= len(state.shards.cuts[key].holders)
    return parts


class Lossy:
    """Records when a run became inexact, and the gradient norms needed to rebuild other ranks. Main thread only."""

    def __init__(self, mode: Mode, boosts: Boosts, *, clipped: bool, extras: Collection[Key] = ()) -> None:
        """`clipped` selects the norms after gradient clipping. They omit `extras`, which are not in a layer's block."""
        self.mode: Mode = mode
        self.boosts = boosts
        self.norms: dict[int, float] = {}
        """Norm of each hosted layer's latest gradient. A layer that a step skips keeps its norm."""
        self.recent: deque[float] = deque(maxlen=RECENT_STEPS)
        """The finite losses of the latest steps."""
        self.since = 0
        """First step that was not exact, or 0 if all steps were exact."""
        self._clipped = clipped
        self._extras = extras
        self._raw: dict[int, float] = {}
        self.initial: dict[str, Any] = {}
        """The groups and the scheduler as the script has created them."""

    @staticmethod
    def of(state: ModelState, mode: Mode, options: NeighbourOptions, committed: Callable[[], int]) -> Lossy:
        """Start the record of a state that has just been built. For `committed`, see Boosts."""
        trained = {layer: [state.trained[key] for key in state.keys([layer])] for layer in state.modules}
        boosts = Boosts(members_of(state.optimizer), trained, options, committed)
        extras = {key for key in state.parameters if name_in_block(state.modules[key[0]], key[1]).startswith(OUTSIDE)}
        lossy = Lossy(mode, boosts, clipped=options.clip == "after", extras=extras)
        if lossy.allowed:
            lossy.initial = initial_settings(state.groups(), state.scheduler)
            state.note_created_state()
        return lossy

    @property
    def allowed(self) -> bool:
        """Whether this job may resume without a snapshot of its last step."""
        return self.mode != "exact"

    def began(self, step: int) -> None:
        """Mark the run as inexact from `step` on, unless it already is from an earlier step."""
        self.since = min(self.since or step, step)

    def measured(self, norms: Mapping[tuple[int, str], float]) -> None:
        """Record the unscaled norms of this rank's final gradients, which are passed per parameter."""
        squares: dict[int, list[float]] = {}
        for key, norm in norms.items():
            if key not in self._extras:
                squares.setdefault(key[0], []).append(norm**2)
        self._raw = {layer: math.sqrt(math.fsum(listed)) for layer, listed in squares.items()}

    def applied(self, mean: float, final: float, loss: float = math.nan) -> None:
        """Record a commit. The gradients were multiplied by `final`; `mean` is that factor without clipping."""
        if math.isfinite(loss):
            self.recent.append(loss)
        scale = final if self._clipped else mean
        if all(map(math.isfinite, self._raw.values())):
            self.norms |= {layer: norm * scale for layer, norm in self._raw.items()}

    def metadata(self) -> dict[str, Any]:
        """Return the snapshot metadata, which is empty while the run is exact."""
        if not self.since and not self.boosts.since:
            return {}
        return {"lossy": {"since": self.since, "rebuilt": {str(u): s for u, s in sorted(self.boosts.since.items())}}}

    def load(self, metadata: Mapping[str, Any]) -> None:
        """Load the output of metadata()."""
        lossy = metadata.get("lossy", {"since": 0, "rebuilt": {}})
        self.since, self.norms = int(lossy["since"]), {}
        self.recent.clear()
        self.boosts.since = {int(layer): int(step) for layer, step in lossy["rebuilt"].items()}
