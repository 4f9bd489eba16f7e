"""Gives a Trainer's stream a state_dict() that consists of its anchor."""

from collections.abc import Iterator
from typing import Any

from holdfast.proto.errors import ConfigError

from ..loaders import has_state
from .loader import Anchors
from .preparation import NOT_LAST, UNDECLARED, Preparation
from .stream_state import ANCHOR_KEY, is_anchored


class AnchoredStream:
    """A stream.Stream. After a state of the loader itself is loaded, it uses such states until that epoch ends."""

    def __init__(self, loader: Any, preparation: Preparation | None = None) -> None:
        self.loader = loader
        self.preparation = preparation
        self._anchors = Anchors(loader, preparation)
        self._by_own_state = False
        self.behind = 0
        """The number of batches that the caller must drop from the last iter(), which could not skip them."""

    @property
    def why_prepared(self) -> str:
        """Why every rank runs the functions for all microbatches, as far as that is known. Needs a preparation."""
        assert self.preparation is not None
        if self.preparation.saves_work and not self.preparation.is_declared:
            return UNDECLARED
        return NOT_LAST if self.preparation.is_partial else self._anchors.tally.why_prepared

    def __iter__(self) -> Iterator[Any]:
        """Go to the position now, so that this draws none of the next step's random numbers."""
        self.behind = 0
        if self._by_own_state:
            return self._until_end(iter(self.loader))
        anchor = self._anchors.tally.latest
        if anchor is not None and not (self._anchors.fits(anchor) and any(anchor["marks"])):
            self.behind = sum(anchor["counts"])
            anchor = None
        batches = self._anchors.open(anchor)
        if anchor is not None:
            next(batches, None)
        return self._until_end(batches)

    def _until_end(self, batches: Iterator[Any]) -> Iterator[Any]:
        yield from batches
        if self._by_own_state:
            self._by_own_state = False
            self._anchors.drop_workers()
        self._anchors.new_epoch()

    def state_dict(self) -> Any:
        """See stream.Stream."""
        if self._by_own_state:
            return self.loader.state_dict()
        tally = self._anchors.tally
        return {ANCHOR_KEY: tally.latest, **self._anchors.state_dict(tally.reached), "prepares": self._prepares}

    def after_change(self, state: Any, remaining: frozenset[str]) -> Any:
        """The state with which these sources continue from another stream's `state`. Raises ConfigError."""
        return {ANCHOR_KEY: None, **self._anchors.after_change(state, remaining), "prepares": self._prepares}

    @property
    def _prepares(self) -> bool:
        return self.preparation is None or not (self.preparation.saves_work and self.preparation.is_declared)

    def can_compare(self, state: Any) -> bool:
        """Whether the digests that were saved with a state are not of rows that this stream would prepare."""
        is_withdrawn = self.preparation is not None and self.preparation.saves_work and self._prepares
        return not (is_withdrawn and is_anchored(state)) or bool(state.get("prepares"))

    def load_state_dict(self, state: Any) -> None:
        """See stream.Stream."""
        self._by_own_state = not is_anchored(state)
        if not self._by_own_state:
            self._anchors.drop_workers()
            self._anchors.tally.latest = state[ANCHOR_KEY]
            self._anchors.restore(state)
        elif has_state(self.loader):
            self.loader.load_state_dict(state)
        else:
            raise ConfigError("the saved position belongs to a loader with state_dict(): resume with that loader")
