"""Where microbatches come from: samples by number, or a stream that only goes forward.

    map-style dataset, DataLoader over one   samples.py: each rank reads its own microbatches, workers load ahead
    anything else that has a position        an iterator of microbatches with state_dict / load_state_dict: every
                                             rank reads the whole step's, since nothing can be left out of it

Order, augmentation and position belong to the job, whatever the script seeded. That ranks read the same is seen from
digests of their microbatches, which the barrier compares (barrier.py). Invariant: a step that is done again after a
failure has the same microbatches, or the recovery is said not to be exact (Position.differs).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from torch.utils.data import DataLoader, IterableDataset, default_collate

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import Path, Plan

from .dataset import DatasetSource, SampleReader
from .microbatch import Batch, copied, pair, stacked
from .sampler import Counted, order_of
from .stream import Position, Steps


class DataSource(Protocol):
    """What the executor reads from."""

    names: tuple[str, ...] | None
    """How batches that are dictionaries are taken apart; see batch.pair()."""

    @property
    def position(self) -> Position:
        """What belongs to the state of the job."""

    def resume(self) -> None:
        """A generation begins: any step may be asked for next."""

    def want(self, wanted: Mapping[int, int]) -> None:
        """This rank asks for other microbatches from now on; see wanted()."""

    def begin(self, step: int) -> None:
        """The microbatches of `step` are asked for next. May be called ahead, and again."""

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """(inputs, targets) of one microbatch of the step that was begun."""

    def digests(self, step: int) -> Mapping[int, int]:
        """Microbatch -> digest of what this rank has read of `step`."""

    def close(self) -> None:
        """Nothing is read any more."""


class StreamSource:
    """An iterable of (inputs, targets) microbatches that has state_dict and load_state_dict."""

    def __init__(self, stream: Any, *, microbatches: int, seed: int) -> None:
        self.position = Steps(stream, count=microbatches, seed=seed, what="the data stream")
        self.names: tuple[str, ...] | None = ()

    def resume(self) -> None:
        """What was read is kept by step."""

    def want(self, wanted: Mapping[int, int]) -> None:
        """Every rank reads all of them."""

    def begin(self, step: int) -> None:
        """Read the step's microbatches; every rank reads all, so positions agree."""
        self.position.read(step)

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """A copy: a layer may change its input in place, and the step may have to be done again."""
        read = self.position.read(step)[microbatch]
        return pair(copied(read), "a microbatch of the data stream", self.names)

    def digests(self, step: int) -> dict[int, int]:
        """Of all of the step's microbatches."""
        return dict(enumerate(self.position.digests(step)))

    def close(self) -> None:
        """The stream is the user's."""


def readers(path: Path, *, every_hop: bool) -> list[int]:
    """The rank of each read of a microbatch: for the first hop's input and the last one's target, or for every hop."""
    return [hop.rank for hop in (path.hops if every_hop else (path.hops[0], path.hops[-1]))]


def wanted(plan: Plan, rank: int, *, every_hop: bool = False) -> dict[int, int]:
    """Microbatch -> how often `rank` asks for it in a step."""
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
    once: bool = False,
) -> DataSource:
    """Source for a user's data. Raises ConfigError when it is no kind that is known.

    `shuffle`: a plain dataset; a DataLoader says so itself. `wanted`: see there; None: all. `once`: step 1 alone.
    """
    wanted = dict.fromkeys(range(microbatches), 2) if wanted is None else wanted
    size = microbatch_size
    if isinstance(data, DataLoader) and not isinstance(data.dataset, IterableDataset) and not _positioned(data):
        collate = stacked if data.collate_fn is default_collate else data.collate_fn
        reader = SampleReader(data.dataset, collate, seed, whole=data.batch_sampler is None)
        order = order_of(data, size=size, count=microbatches, seed=seed)
        return DatasetSource(reader, order, wanted=wanted, loader=data, once=once)
    if hasattr(data, "state_dict") and hasattr(data, "load_state_dict") and hasattr(data, "__iter__"):
        return StreamSource(data, microbatches=microbatches, seed=seed)
    if isinstance(data, DataLoader):
        raise ConfigError(
            "a DataLoader over an iterable dataset cannot go back after a failure: use torchdata's StatefulDataLoader, "
            "which takes the same arguments"
        )
    if hasattr(data, "__getitem__") and hasattr(data, "__len__"):
        counted = Counted(len(data), size=size, count=microbatches, seed=seed, shuffle=shuffle)
        return DatasetSource(SampleReader(data, stacked, seed), counted, wanted=wanted, once=once)
    raise ConfigError(
        "data must be a map-style dataset (__len__, __getitem__), a DataLoader, or an iterable with state_dict and "
        f"load_state_dict, got {type(data).__module__}.{type(data).__qualname__}"
    )


def _positioned(loader: Any) -> bool:
    """Whether the script has put a StatefulDataLoader to some position, or has begun to read it: it goes on there."""
    return getattr(loader, "next_iter_state", None) is not None or (
        hasattr(loader, "state_dict") and getattr(loader, "_iterator", None) is not None
    )
