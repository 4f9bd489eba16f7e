"""Predicts a script's state from an earlier step, so that a commit need not visit every tensor.

Most steps write to the same tensors equally often, and leave everything else about them as it was. Each commit checks
that for a few parameters in turn. Invariant: changed() checks it for all, so a wrong prediction costs a snapshot of the
step, which is then not taken.
"""

from collections.abc import Callable
from functools import cached_property
from operator import sub
from typing import Any, Final

from holdfast.ckpt.memory.metadata import Constant

from ...base.snapshot.deferred import Listing
from ...base.snapshot.mutation_check import Watch
from ...base.state.owner import Entry
from .module_flags import probed
from .script_state import ScriptState

_CONSTANT: Final = (
    *("signature", "origin", "scalars", "report", "scaler", "gradients", "graded", "grown", "config"),
    *("early", "separate", "model_topics", "sharding", "part", "paths", "uneven"),
)


class Routine:
    """The complete description of one step, and how it followed from the step before. Main thread only."""

    def __init__(self, state: ScriptState, before: Routine | None, *, sums: bool) -> None:
        """Describe the state as it is now. With `sums`, the watch has checksums."""
        self._state = state
        entries = state.entries()
        self.listed: list[Entry] = state.listed
        before = before if before is not None and before.listed is self.listed else None
        self._parameters: Listing = before._parameters if before else Listing.of(self.listed, state.averages())
        self.listing = Listing(entries, self._parameters.lasting, self._parameters.early + entries[len(self.listed) :])
        watched = ((entry.name, state.watched(entry)) for entry in self.listing.lasting)
        self.watch: Watch = (
            before.watch.again(state.step, sums=sums) if before else Watch(state.step, watched, sums=sums)
        )
        self._metadata: dict[str, Any] = dict(state.metadata())
        self._is_plain = state.is_predictable and not (self._metadata["gradients"] or self._metadata["scalars"])
        self._constant: dict[str, Any] = {
            k: self._metadata[k] for k in _CONSTANT if k in self._metadata and self._is_plain
        }
        self._checks: list[Callable[[], bool]] = []  # Of the values that the last metadata() has skipped.
        self._names = [group["names"] for group in self._metadata["groups"]]
        self._trainable = self._metadata["flags"][1]
        self._outline: Any = state.outline()
        self.steps = 0
        """The number of steps since."""
        self._writes: list[int] = []  # To each tensor in a step.
        self.repeats = False
        """Whether the prediction of `before` has come true."""
        if before is not None and self._is_plain:
            is_alike = (before._constant, before._outline) == (self._constant, self._outline)
            self.repeats = is_alike and before._versions(before.steps, slice(None)) == self.watch.versions
            self._writes = (
                before._writes if self.repeats else list(map(sub, self.watch.versions, before.watch.versions))
            )

    def take_metadata(self) -> dict[str, Any]:
        """Return the metadata of the described step, once."""
        metadata = self._metadata
        self._metadata = {}
        return metadata

    @cached_property
    def constant(self) -> Constant:
        """The metadata that the next steps share."""
        return Constant(self._constant)

    @cached_property
    def _constant_names(self) -> list[Constant]:
        return [Constant(names) for names in self._names]

    def advance(self) -> bool:
        """Count a commit, and return whether the part that it checks is as predicted."""
        self.steps += 1
        state = self._state
        if not self.repeats or state.listed is not self.listed or state.outline() != self._outline:
            return False
        some = probed(len(self._writes), self.steps)
        if self.watch.versions_now(some) != self._versions(self.steps, some):
            return False
        return state.probe(self.steps, self._constant)

    def early(self) -> list[Entry]:
        """The entries that the commit must copy."""
        return self._parameters.early + self._state.buffers()

    def metadata(self) -> dict[str, Any]:
        """The rest of the metadata of the step that is being committed."""
        metadata = self._state.varying_metadata(self._constant_names, self._trainable)
        self._checks = [other.prediction_check() for other in self._state.objects.implicit()]
        return metadata

    def is_current(self) -> bool:
        """Whether the script still has the described tensors (any thread)."""
        return not self._is_plain or self._state.matches(self.listed)

    def changed(self, steps: int) -> set[str]:
        """What differs now from the prediction for so many `steps` later (any thread)."""
        written = self.watch.written(self._versions(steps, slice(None)))
        is_predicted = all(check() for check in self._checks)
        return written or (set() if is_predicted and self.is_current() else {"a tensor or an attribute of the model"})

    def _versions(self, steps: int, some: slice) -> list[int]:
        pairs = zip(self.watch.versions[some], self._writes[some], strict=False)
        return [version + steps * writes for version, writes in pairs]
