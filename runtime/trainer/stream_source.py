"""The microbatches of a stream. Every rank reads all of a step, so that the stream's position is the same on each.

State outside the stream's `state_dict()` is checked only in the first step after a restore, unless two ranks prepare
the same microbatch.
"""

import os
import time
from collections.abc import Mapping
from typing import Any, Final

from holdfast.proto.log import terminal

from ..base.data.anchors.preparation import is_unprepared
from ..base.data.anchors.trainer_stream import AnchoredStream
from ..base.data.microbatch import Batch, copied, pair
from ..base.data.stream import Steps
from ..base.state.digest import digest

_TIMED_FROM: Final = 2
"""The first step that a process reads includes the start of the stream."""
_BY_INDEX: Final = "pass a map-style dataset, of which each rank reads only its own samples"


class StreamSource:
    """The DataSource for an iterable of (inputs, targets) microbatches that has state_dict and load_state_dict."""

    def __init__(self, stream: Any, *, microbatches: int, seed: int, wanted: Mapping[int, int]) -> None:
        self.position = Steps(stream, count=microbatches, seed=seed, what="the data stream")
        self.names: tuple[str, ...] | None = ()
        self._stream = stream
        self._preparation = stream.preparation if isinstance(stream, AnchoredStream) else None
        self._microbatches = microbatches
        self._step = 0
        self._prepared: dict[int, Any] = {}
        self._steps_read = 0
        self._has_reported = os.environ.get("RANK", "0") != "0"
        self.want(wanted)

    def resume(self) -> None:
        """The items that were read are retained by step, but a new generation may replace them."""
        self._prepared = {}

    def want(self, wanted: Mapping[int, int]) -> None:
        """Set the microbatches that this rank requests."""
        self._wanted = wanted
        if self._preparation is not None:
            self._preparation.want(wanted)

    def begin(self, step: int) -> None:
        """Read the step's microbatches."""
        began = time.perf_counter()
        items = self.position.read(step)
        if step == self._step:
            return
        self._step = step
        self._prepared = {}
        self._steps_read += 1
        if self._preparation is not None:
            indexed = enumerate(items, (step - 1) * self._microbatches)
            self._preparation.received({index: item for index, item in indexed if is_unprepared(item)})
        if not self._has_reported and self._steps_read >= _TIMED_FROM and len(self._wanted) < self._microbatches:
            self._report_cost(time.perf_counter() - began)

    def _report_cost(self, read_s: float) -> None:
        if self._preparation is None:
            reason = "a stream cannot skip samples"
            remedy = _BY_INDEX
        else:
            reason = self._stream.why_prepared
            remedy = f"declare the rows independent, as Trainer's `data` describes; or {_BY_INDEX}"
        if reason:
            self._has_reported = True
            terminal.info(
                f"every rank prepares all {self._microbatches} microbatches of a step and uses {len(self._wanted)}, "
                f"because {reason}. Training has waited {read_s * 1000:,.1f} ms for this step's data. To prepare each "
                f"microbatch once, {remedy}"
            )

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """Return a copy, because a layer may change its input in place and the step may be recomputed."""
        batch = self.position.read(step)[microbatch]
        if is_unprepared(batch):
            self.begin(step)
            if microbatch not in self._prepared:
                self._prepared[microbatch] = self.position.prepared(batch)
            batch = self._prepared[microbatch]
        return pair(copied(batch), "a microbatch of the data stream", self.names)

    def digests(self, step: int) -> dict[int, int]:
        """The digests of the step's microbatches that this rank has prepared."""
        read = enumerate(zip(self.position.read(step), self.position.digests(step), strict=True))
        found = {microbatch: value for microbatch, (item, value) in read if not is_unprepared(item)}
        return found | {microbatch: digest(batch) for microbatch, batch in self._prepared.items()}

    def rewind(self, wanted: Mapping[int, int] | None = None) -> None:
        """Nothing to do, because all items of the step are retained."""

    def samples(self, step: int, microbatch: int) -> tuple[int, ...]:
        """A stream has no indices."""
        return ()

    def close(self) -> None:
        """Nothing to do, because the user owns the stream."""
