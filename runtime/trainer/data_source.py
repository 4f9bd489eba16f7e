"""Sources of microbatches: a dataset with random access, or a stream that can only be read forward.

    map-style dataset, or a DataLoader over one   dataset.py: each rank reads its own microbatches, and workers prefetch
    any other data that has a position            an iterable of microbatches with state_dict() and load_state_dict():
                                                  stream_source.py: every rank reads all of a step

The order, augmentation and position depend on the job's seed, not on the script's. The step barrier compares digests of
the microbatches to check that the ranks read the same data (parallel/step_barrier.py). Invariant: a step that is
recomputed after a failure has the same microbatches, or the recovery is reported as inexact (Position.differs).
"""

import logging
from collections.abc import Mapping
from typing import Any, Protocol

from torch.utils.data import DataLoader, default_collate

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Path, Plan

from ..base.data.anchors.cursor import prefers_cursor, why_no_cursor
from ..base.data.anchors.loader import can_anchor
from ..base.data.anchors.preparation import Preparation
from ..base.data.anchors.stages import makes_batches
from ..base.data.anchors.trainer_stream import AnchoredStream
from ..base.data.dataset import DatasetSource, SampleReader
from ..base.data.hugging_face import loses_samples, streams_in
from ..base.data.loaders import has_state, is_map_style, length_of
from ..base.data.microbatch import Batch, stacked, stacked_rows
from ..base.data.sampler import Counted, order_of
from ..base.data.sources import Sources, sources_of
from ..base.data.stream import Position, Stream
from .stream_source import StreamSource

log = logging.getLogger(__name__)


class Microbatches(Protocol):
    """The interface through which the executor reads microbatches."""

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """(inputs, targets) of one microbatch of the current step."""


class DataSource(Microbatches, Protocol):
    """The training data, step by step."""

    names: tuple[str, ...] | None
    """How dictionary batches are unpacked; see microbatch.pair()."""

    @property
    def position(self) -> Position:
        """The part of the source that belongs to the job's state."""

    def resume(self) -> None:
        """Prepare for a new generation, which may request any step next."""

    def want(self, wanted: Mapping[int, int]) -> None:
        """Change the microbatches that this rank requests; see wanted()."""

    def begin(self, step: int) -> None:
        """Prepare for requests for the microbatches of `step`. May be called early, and repeatedly."""

    def digests(self, step: int) -> Mapping[int, int]:
        """The digest of each microbatch of `step` that this rank has read."""

    def rewind(self, wanted: Mapping[int, int] | None = None) -> None:
        """Prepare for another pass through the current step, and change the requested microbatches if given."""

    def samples(self, step: int, microbatch: int) -> tuple[int, ...]:
        """The dataset indices of a microbatch of the current step; empty if they are unknown."""

    def close(self) -> None:
        """Release the source's resources."""


def readers(path: Path, *, every_hop: bool) -> list[int]:
    """The rank for each read of a microbatch: the first hop (input) and the last (target), or every hop."""
    return [hop.rank for hop in (path.hops if every_hop else (path.hops[0], path.hops[-1]))]


def wanted(plan: Plan, rank: int, *, every_hop: bool = False) -> dict[int, int]:
    """How often `rank` requests each microbatch in a step."""
    counts = (readers(path, every_hop=every_hop).count(rank) for path in plan.paths)
    return {microbatch: count for microbatch, count in enumerate(counts) if count}


def make_source(
    data: Any,
    *,
    microbatch_size: int,
    microbatches: int,
    seed: int,
    shuffle: bool = True,
    wanted: Mapping[int, int] | None = None,
) -> DataSource:
    """Create the source for a user's data.

    Args:
        data: A map-style dataset, a DataLoader, or an iterable with state_dict() and load_state_dict().
        microbatch_size: Samples per microbatch.
        microbatches: Microbatches per step.
        seed: The job's seed.
        shuffle: Whether to shuffle a plain dataset. A DataLoader uses its own setting.
        wanted: The result of wanted(); None for all microbatches.

    Raises:
        ConfigError: `data` is of an unsupported kind.
    """
    wanted = dict.fromkeys(range(microbatches), 2) if wanted is None else wanted
    if not has_random_access(data):
        stream = AnchoredStream(data, Preparation.of(data, microbatches)) if needs_anchors(data) else stream_of(data)
        if stream is data and loses_samples(data):
            log.warning(
                "the state of this Hugging Face stream may omit samples in its shuffle buffer, map() or filter(), so "
                "the data may change when all ranks restart: use a map-style dataset to resume exactly"
            )
        return StreamSource(stream, microbatches=microbatches, seed=seed, wanted=wanted)
    if isinstance(data, DataLoader):
        order = order_of(data, size=microbatch_size, count=microbatches, seed=seed)
        return DatasetSource(reader_of(data, seed), order, wanted=wanted, loader=data)
    counted = Counted(len(data), size=microbatch_size, count=microbatches, seed=seed, shuffle=shuffle)
    return DatasetSource(reader_of(data, seed), counted, wanted=wanted)


def in_microbatches(data: Any, size: int) -> Any:
    """Return a loader if `data` is a Hugging Face stream of rows, and otherwise `data` itself."""
    is_stream = any(stream is data for stream in streams_in(data))
    if not is_stream or makes_batches(data._ex_iterable):
        return data
    return DataLoader(data, size, collate_fn=stacked_rows, drop_last=True)


def describe(data: Any) -> Sources:
    """The sources of a user's data."""
    dataset = data.dataset if isinstance(data, DataLoader) else data
    return sources_of(data, (length_of(dataset) or 0) if has_random_access(data) else 0)


def has_random_access(data: Any) -> bool:
    """Whether the data is read by index, and not as a stream."""
    if isinstance(data, DataLoader):
        return is_map_style(data) and not _positioned(data)
    is_stream = needs_anchors(data) or (has_state(data) and hasattr(data, "__iter__"))
    return not is_stream and hasattr(data, "__getitem__") and hasattr(data, "__len__")


def reader_of(data: Any, seed: int) -> SampleReader:
    """Return the reader of data that has random access."""
    if not isinstance(data, DataLoader):
        return SampleReader(data, stacked, seed)
    collate = stacked if data.collate_fn is default_collate else data.collate_fn
    return SampleReader(data.dataset, collate, seed, batched=data.batch_sampler is None)


def stream_of(data: Any) -> Stream:
    """Return data without random access as a stream that has a position. Raises ConfigError if that is impossible."""
    if needs_anchors(data):
        return AnchoredStream(data)
    if has_state(data) and hasattr(data, "__iter__"):
        stream: Stream = data
        return stream
    if isinstance(data, DataLoader):
        raise ConfigError(
            "a DataLoader over an iterable dataset cannot be rewound after a failure: use torchdata's "
            "StatefulDataLoader, which takes the same arguments"
        )
    raise ConfigError(
        "data must be a map-style dataset (__len__, __getitem__), a DataLoader, or an iterable with state_dict and "
        f"load_state_dict, got {type(data).__module__}.{type(data).__qualname__}"
    )


def needs_anchors(data: Any) -> bool:
    """Whether it is a stream whose own state is missing or incomplete, and whose position can be followed."""
    dataset = data.dataset if isinstance(data, DataLoader) else data
    is_complete = has_state(data) and not loses_samples(data) and not prefers_cursor(dataset)
    if is_complete or not can_anchor(data) or _positioned(data):
        return False
    return not why_no_cursor(dataset)


def _positioned(loader: Any) -> bool:
    """Whether the script has set or advanced the position of a StatefulDataLoader, which then resumes from there."""
    return getattr(loader, "next_iter_state", None) is not None or (
        hasattr(loader, "state_dict") and getattr(loader, "_iterator", None) is not None
    )
