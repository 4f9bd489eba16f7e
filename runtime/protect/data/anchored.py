"""A protected loop's position in a stream: the anchor (data/anchors/) after the last batch that was used.

While there is an anchor, the log of random draws needs only the reads that are ahead of the loop. Without one, as in a
position from an earlier release, the epoch is read again.
"""

from collections.abc import Callable, Iterator
from itertools import chain, count
from typing import Any

from ...base.data.anchors.loader import Anchors, can_anchor
from ...base.data.loaders import END, layers
from .introspection import is_fabrics
from .map_style import Around
from .reread_check import RereadCheck
from .rng_log import DrawLog


class AnchoredPosition:
    """Reads `loader`, which is `inner` or passes on its batches one by one."""

    def __init__(self, loader: Any, inner: Any, log: DrawLog, check: RereadCheck) -> None:
        self._loader = loader
        self._anchors = Anchors(inner)
        self._log = log
        self._check = check
        self.anchor: Any = None
        self._reached: Any = []
        self._after: dict[int, tuple[Any, Any]] = {}  # Both, after each batch that is read but not used.
        self._on_doubt: Callable[[], None] | None = None

    @property
    def is_followed(self) -> bool:
        """Whether the batches of this pass come with notes. Those of an iterator that was already running do not."""
        return self._anchors.tally.latest is not None

    @property
    def checks_itself(self) -> bool:
        """Whether each reader that has begun will compare a batch with that of its mark when it resumes."""
        pairs = zip(self.anchor["marks"], self.anchor["counts"], strict=True)
        return all(mark is not None or not count for mark, count in pairs)

    def watch(self, on_doubt: Callable[[], None]) -> None:
        """Call `on_doubt` once if the restored anchor cannot be used, or if one of those batches differs."""
        self._on_doubt = on_doubt

    def _doubt(self) -> None:
        if (on_doubt := self._on_doubt) is not None:
            self._on_doubt = None
            on_doubt()

    def new_epoch(self) -> None:
        """See BatchSource."""
        self._anchors.new_epoch()
        self.anchor = None
        self._reached = []
        self._after = {}

    def check(self, taken: int) -> None:
        """Drop the anchor unless it is that of this loader after `taken` batches."""
        if self.anchor is not None and not (self._anchors.fits(self.anchor) and sum(self.anchor["counts"]) == taken):
            self.anchor = None
            self._doubt()

    def open(self) -> Iterator[Any]:
        """Call iter()."""
        return self._anchors.open(self.anchor, self._loader)

    def batches(self, opened: Callable[[], Iterator[Any]], taken: int, around: Around) -> Iterator[Any]:
        """Iterate over the rest of the epoch. `opened` is called within the first read."""
        given = None
        self._after = {}
        for number in chain(range(taken if self.anchor is None else 1), count(taken)):
            is_new = not self._log.happened(number)
            with around(number):
                given = opened() if given is None else given
                batch = next(given, END)
            if batch is END:
                return
            if self.anchor is None:
                self._check.read(number, batch, taken)
            if number >= taken:
                self._after[number] = self._usable_anchor(is_new=is_new), self._anchors.tally.reached
                yield batch

    def _usable_anchor(self, *, is_new: bool) -> Any:
        anchor = self._anchors.tally.latest
        if anchor is None or not any(anchor["marks"]):
            return None
        if is_new:
            self._log.separate()
        return anchor if self._log.separated else None

    def use(self, taken: int) -> None:
        """See BatchSource."""
        if self._anchors.tally.differs:
            self._doubt()
        self.anchor, self._reached = self._after.get(taken - 1, (self.anchor, self._reached))
        self._after = {number: after for number, after in self._after.items() if number >= taken}
        if self.anchor is not None:
            self._log.forget(taken)

    def state_dict(self) -> dict[str, Any]:
        """See BatchSource."""
        return {"anchor": self.anchor, **self._anchors.state_dict(self._reached)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See BatchSource."""
        self.anchor = state.get("anchor")
        self._anchors.restore(state)
        self._reached = self._anchors.tally.reached
        self._after = {}

    def continue_sources(self, state: dict[str, Any], remaining: frozenset[str]) -> None:
        """See Streamed."""
        self.load_state_dict(self._anchors.after_change(state, remaining))


def anchored(loader: Any, log: DrawLog, check: RereadCheck) -> AnchoredPosition | None:
    """The position in `loader`, or None if it cannot have anchors."""
    inner = layers(loader)[-1] if is_fabrics(loader, "_FabricDataLoader") else loader
    return AnchoredPosition(loader, inner, log, check) if can_anchor(inner) else None
