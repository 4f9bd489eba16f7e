"""The user's loader as a stream of batches over epochs, with a position that a restarted process can resume from.

    torch's DataLoader over a map-style dataset   map_style.py: the sampler skips ahead, and nothing is loaded twice
    any other loader                              iterable.py: it resumes from a state or an anchor, or is read again

Invariant: an uninterrupted run gets the same batches and RNG states as it would without Holdfast; differences.py
reports the exceptions. protect/state/script_state.py snapshots the global generators, and this module those of the
loader and its samplers. dataset_state.py adds the state of the samplers, the dataset and the collator. position.py
translates the position for another batch size or number of ranks.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict, fields, replace
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol, Self
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from holdfast.proto.errors import ConfigError
from holdfast.proto.global_batch import cannot_keep

from ...base.data.generators import CPU, Generators
from ...base.data.loaders import is_map_style, layers, name_of, nested, of_torch, offered
from ...base.data.phases import START_OVER, DataChange, planned_change
from ...base.data.rebatching import RestOfEpoch
from ...base.data.sources import Sources, sources_of
from ...base.data.stream import END
from ...base.data.workers import unchanged
from ...base.recovery.restorable import SavedProgress
from ...base.recovery.settings import ResumeReport
from ..state import differences
from .dataset_state import DatasetState
from .introspection import (
    SAMPLERS,
    DataDoubt,
    check,
    dataset_objects,
    epoch_receivers,
    has_fixed_order,
    has_indices,
    is_accelerates,
    is_deepspeeds_own,
    is_endless,
    keeper_of,
    own_generators,
    samplers_of,
)
from .iterable import Streamed
from .legacy_position import Reseeded, is_legacy
from .map_style import Indexed, TaskReader
from .position import LoaderLayout, Sharding, with_order_only
from .sealed_states import unsealed_position
from .substitutes import Origin

_ALL: Final = 1 << 62
"""More samples than any epoch has."""


class BatchRead(NamedTuple):
    """A batch, and where it came from."""

    batch: object
    dataset: str
    indices: dict[str, int]
    """The digest of its indices by the sampler's name. Empty for a loader that does not show them."""


def _dataset_state_of(loader: Any, logged: Generators, device: torch.device) -> DatasetState:
    """A stream, or a loader with a state_dict(), has its own position, which its attributes must not contradict."""
    inner = layers(loader)[-1]
    if not is_map_style(inner) or keeper_of(loader) is not None:
        return DatasetState(dataset_objects(None, None), unchanged)
    objects = dataset_objects(inner.dataset, inner.collate_fn, samplers_of(inner), list(logged.named.values()))
    return DatasetState(objects, TaskReader.of(inner).read, device, logged)


def _goes_on(loader: DataLoader[Any]) -> bool:
    """Whether its next epoch depends on its earlier ones, through its workers, generators or samplers."""
    return loader.persistent_workers or bool(own_generators(loader)) or not all(map(of_torch, samplers_of(loader)))


class BatchSource(Protocol):
    """Reads one kind of loader, an epoch at a time."""

    @property
    def doubt(self) -> DataDoubt:
        """Why the batches after load_state_dict() may differ from those of an uninterrupted run."""

    def new_epoch(self) -> None:
        """Finish the current epoch. Draws no random numbers."""

    def batches(self, epoch: int, taken: int, *, early: bool = False) -> Iterator[Any]:
        """Iterate over the epoch, skipping `taken` batches. With `early`, other code runs before the first read."""

    def use(self, taken: int) -> None:
        """Record that the loop has finished `taken` batches of the epoch."""

    def state_dict(self) -> dict[str, Any]:
        """The state needed to resume after the last batch that was used."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict(). `state` also contains "epoch"."""

    def close(self) -> None:
        """Stop the worker processes."""


class Batches:
    """A resumable iterator for a loop that requests one batch at a time."""

    def __init__(self, loader: Any, device: torch.device = CPU, *, ahead: bool = False) -> None:
        """Wrap `loader`, without reading from it or drawing random numbers.

        Args:
            loader: A DataLoader or another iterable.
            device: The loader may also draw from this device's generator.
            ahead: Batches may be read before the earlier ones are used.

        Raises:
            ConfigError: The loader is empty or not iterable.
        """
        check(loader)
        self.original = loader
        self._ahead = ahead
        self._device = device
        self._earlier: WeakSet[DataLoader[Any]] = WeakSet()  # The loaders of earlier epochs.
        self._generators = Generators(own_generators(loader))
        self._dataset_state = _dataset_state_of(loader, self._generators, device)
        self._dataset_state.observer.on_doubt = lambda reason: self.on_doubt(reason)
        self._dataset_state.observer.on_loss = lambda reason: self.on_loss(reason)
        self._unrestored: list[str] = []  # Attributes that had changed before the loaded position, which lacks them.
        self._source: BatchSource
        if has_indices(loader):
            self._source = Indexed(loader, self._dataset_state, ahead=ahead)
            self._source.on_other_order = lambda reason: self.on_doubt(reason)  # Its owner replaces that.
        else:
            self._source = Streamed(loader, self._dataset_state, device, ahead=ahead)
        self.on_doubt: Callable[[str], None] = lambda reason: None
        """Called with the reason if resuming the epoch shows that the next batches may differ."""
        self.on_loss: Callable[[str], None] = lambda reason: self.on_doubt(reason)
        """The same, if later batches are known to differ."""
        self.on_batch: Callable[[BatchRead], None] = lambda read: None
        """Called for a batch when it is next to be used, perhaps twice, for the comparison after a recovery."""
        self.timed: Callable[[Iterator[Any], bool], Iterator[Any]] = lambda batches, has_workers: batches
        self._reads: dict[int, BatchRead] = {}  # Of the batches that are read and not yet used.
        self.epoch = 0
        """The epoch of the most recent batch, from 0."""
        self.taken = 0
        """The number of batches taken in this epoch."""
        self.counted_by_script = False
        """Whether the script has its own loop over epochs, in which it may call set_epoch() itself."""
        self.is_unwrapped = False
        """Whether the loader is from a framework's wrapper, which would call set_epoch()."""
        self._given: Iterator[Any] | None = None
        self._loaded: dict[str, Any] | None = None  # The position that was loaded, until reading continues.
        self._announced: list[int] | None = None  # The argument of each set_epoch() call in this epoch.
        self._left_at: dict[int, Any] = {}  # The `epoch` attribute of each receiver when it was last seen.
        self._rest: RestOfEpoch | None = None  # The batches of this epoch, if it began in another layout.
        self._start = self._first = 0  # The sample and the batch with which they begin.
        self.moved = False
        """Whether load_state_dict() has recomputed `epoch` and `taken`. A framework must then update its counters."""
        self.report = ResumeReport()
        """How the loader differs from the one whose position was loaded."""
        self._keeps_steps = False
        self.ends_by_steps = False
        """Whether the loop ends after a number of steps, so that new data can begin with epoch 0."""
        self.changes: tuple[str, ...] = ()
        """How load_state_dict() has found the data changed on purpose, until on_change() has been called."""
        self.on_change: Callable[[tuple[str, ...]], None] = lambda changes: None
        """Called with those once a batch of the new data has been read."""
        self.guarded: Callable[[Callable[[], Any]], Any] = lambda read: read()
        """Makes that read, which raises ConfigError if a source cannot continue."""
        self.place(0, 1)

    def place(self, rank: int, ranks: int, batches_per_step: int = 1) -> None:
        """Describe the job, before a position is saved or loaded."""
        self._sharding, self._ranks, self._per_step = Sharding(self.original, rank, ranks), ranks, batches_per_step
        self._rank = rank
        self._layout = {**asdict(self._sharding.layout), "accumulation": batches_per_step}
        self._sources = sources_of(self.original, self._sharding.layout.length)
        self._stored_sources = self._sources.encoded()

    @property
    def layout(self) -> dict[str, Any]:
        """How the ranks divide a step, as a position stores it."""
        return self._layout

    def keep_steps(self) -> None:
        """Declare that a step has the same microbatches on any number of ranks. Raises ConfigError."""
        sharding = self._sharding
        shows_share = sharding.is_known and sharding.counts_samples and sharding.layout.shards == self._ranks
        if not shows_share or not has_fixed_order(samplers_of(layers(self.original)[-1])[-1]):
            raise cannot_keep(
                "the loader does not show each rank's share of an epoch: use a DataLoader with a DistributedSampler"
            )
        self._keeps_steps = True

    @property
    def own_generators(self) -> dict[str, Any]:
        """The generators of the loader and its samplers, by their names in a position."""
        return self._generators.named

    @property
    def shares_order(self) -> bool:
        """Whether Accelerate deals out one order, which all ranks must draw alike."""
        return any(is_accelerates(one, "BatchSamplerShard") for one in nested(layers(self.original)[-1]))

    @property
    def doubt(self) -> DataDoubt:
        """Why the batches after load_state_dict() may differ from those of an uninterrupted run."""
        if self._source.doubt.reason or not self._unrestored:
            return self._source.doubt
        reason = f"no snapshot has {', '.join(self._unrestored[:3])}, which may have changed"
        known = self._dataset_state.observer.known_losses
        return DataDoubt(reason, verifiable=True, lost=tuple(self._unrestored), known=tuple(known))

    def warning(self) -> str:
        """Why no recovery can be relied on to give the same batches; or "". Call after the first read."""
        inner = layers(self.original)[-1]
        if keeper_of(self.original) is None and is_endless(inner):
            return (
                f"{name_of(inner)} cuts its epochs from one endless iterator, whose state cannot be saved, so a "
                "failure in a later epoch will stop the job if the batches differ: use torch's DataLoader, with "
                "persistent_workers=True to keep its workers"
            )
        doubt = self.doubt
        if not doubt.reason or doubt.verifiable:
            return ""
        return (
            f"the batches of {name_of(inner)} may differ after a recovery, because {doubt.reason}. A failure "
            "will stop the job if they do (see docs/guides/protect.md#data-loading)"
        )

    def _noted(self, batches: Iterator[Any], first: int) -> Iterator[Any]:
        if self.changes and (head := self.guarded(partial(next, batches, END))) is not END:
            self.on_change(self.changes)
            self.changes = ()
            batches = chain([head], batches)
        inner = layers(self.original)[-1]
        dataset = name_of(inner.dataset if isinstance(inner, DataLoader) else inner)
        for number, batch in enumerate(
            self.timed(batches, isinstance(inner, DataLoader) and inner.num_workers > 0), first
        ):
            indices = self._source.indices_of(number) if isinstance(self._source, Indexed) else {}
            self._reads[number] = BatchRead(batch, dataset, indices)
            self.report_next_batch()
            yield batch

    def report_next_batch(self) -> None:
        """Call on_batch() if the batch after the used ones has been read."""
        used = self.taken - self._first
        self._reads = {number: read for number, read in self._reads.items() if number >= used}
        if used in self._reads:
            self.on_batch(self._reads[used])

    @property
    def epoch_steps(self) -> int:
        """The number of steps in an epoch, or 0 if the loader has no length."""
        return -(-self._sharding.batch_count // self._per_step)

    @property
    def exact(self) -> str:
        """The reason for `doubt`; empty if the batches cannot differ."""
        return self.doubt.reason

    def why_no_substitutes(self) -> str:
        """Why a batch that fails cannot be replaced; empty if it can."""
        if isinstance(self._source, Indexed):
            return ""
        return "the loader is not torch's own DataLoader over a map-style dataset, so it cannot read past an error"

    def substitute(self, failed: Collection[tuple[int, int]]) -> None:
        """Replace these batches, by epoch and number, and any whose read raises. The loop must check each origin()."""
        assert isinstance(self._source, Indexed)
        self._source.substitutes.failed = failed
        if failed and self._given is not None:  # Workers may have begun to read.
            self._given = self._read(early=True)

    def origin(self) -> Origin:
        """The origin of the batch that the loop is about to compute."""
        if not isinstance(self._source, Indexed):
            return Origin()
        return self._source.substitutes.origin(self.taken - self._first - (not self._ahead))

    def may_read(self, dataset: Any) -> bool:
        """Whether a DataLoader over `dataset` may be the source of these batches."""
        return isinstance(dataset, TaskReader) or not has_indices(self.original)

    def __next__(self) -> Any:
        """The next batch, from the next epoch if necessary. After an error, the next call retries the same batch."""
        while (batch := self.within()) is END:
            self.begin(self.epoch + 1)
        return batch

    def within(self) -> Any:
        """The next batch of this epoch, or END."""
        given, self._given = self._given, None
        if given is None:
            if self._announced is None:
                self._continue()
            self._announce()
            self._continue()  # The position of an epoch that has begun includes the effects of set_epoch().
            given = self._read()
        if (batch := next(given, END)) is not END:
            self.taken += 1
            self._source.use(self.taken - self._first)
            self._given = given
            self._reads = {}
            if self.taken == 1:
                self._adopt_loaders_epoch()
        elif not self.taken:
            raise ConfigError(
                f"the loader yields no batches in epoch {self.epoch}: every `iter(loader)` must start a new epoch"
            )
        else:
            self._see_epochs()
        return batch

    def _read(self, *, early: bool = False) -> Iterator[Any]:
        """Iterate over the rest of the epoch. See BatchSource.batches() for `early`."""

        self._reads = {}
        if isinstance(self._source, Indexed):
            self._source.substitutes.first = self._first

        def begin() -> Iterator[Any]:
            first = self.taken - self._first
            return self._noted(self._source.batches(self.epoch, first, early=early), first)

        return begin() if self._rest is None else self._sharding.reading(self._rest, begin)

    def begin(self, epoch: int) -> None:
        """Start `epoch`, unless it is already the current one."""
        if epoch != self.epoch:
            self._continue()
            self.epoch, self.taken, self._given, self._announced = epoch, 0, None, None
            self._reads = {}
            self._source.new_epoch()
            keeps_workers = getattr(layers(self.original)[-1], "persistent_workers", False)
            self._dataset_state.new_epoch(keeps_workers=keeps_workers)
            self._begin_at(0)

    def continued_by(self, loader: Any, epoch: int) -> Self:
        """The batches of a loop that has another loader from `epoch` on. Raises ConfigError."""
        old = layers(self.original)[-1]
        new = layers(loader)[-1]
        is_earlier = isinstance(new, DataLoader) and new is not old and new in self._earlier
        if isinstance(new, DataLoader) and (new.persistent_workers if new is old else is_earlier and _goes_on(new)):
            raise ConfigError(
                f"epoch {epoch} returns to an earlier DataLoader, whose workers and generators are no longer "
                "protected: pass the same object to run.batches() in every epoch, or create a new DataLoader"
            )
        self._continue()
        self.close()
        batches = self._of(loader)
        batches.place(self._rank, self._ranks, self._per_step)
        batches.counted_by_script = self.counted_by_script
        batches.on_batch = self.on_batch
        batches.timed = self.timed
        batches._dataset_state.observer.follow(self._dataset_state.observer)
        batches._left_at = self._left_at
        batches._earlier = self._earlier | ({old} if isinstance(old, DataLoader) else set())
        if isinstance(batches._source, Indexed):
            batches._source.follow(self._source, epoch)
        return batches

    def _of(self, loader: Any) -> Self:
        return type(self)(loader, self._device)

    def _continue(self) -> None:
        """Restore the loader's own generators, discarding the draws of a restarted script's setup code."""
        loaded, self._loaded = self._loaded, None
        if loaded is not None:
            self._generators.put({} if self.changes else loaded.get("generators", {}))
            self._dataset_state.restore()

    def _announce(self) -> None:
        """Call set_epoch(), except where the script has just done so itself, perhaps with another number."""
        if isinstance(self._source, Reseeded):
            return
        receivers = epoch_receivers(self.original)
        if self._announced is None:
            self._announced = [self._number_for(receiver) for receiver in receivers]
        for receiver, number in zip(receivers, self._announced, strict=False):
            receiver.set_epoch(number)
        self._see_epochs()

    def _number_for(self, receiver: Any) -> int:
        number = offered(receiver, "epoch")
        by_script = type(number) is int and number != self._left_at.get(id(receiver), 0)
        if not self.counted_by_script or not isinstance(number, int):
            return self.epoch
        if by_script or is_deepspeeds_own(self.original, receiver):
            return number
        is_plain = has_indices(self.original) and not self.is_unwrapped
        if is_plain and number != self.epoch and offered(receiver, "shuffle", True):
            differences.note(f"run.batches() calls set_epoch() of the {name_of(receiver)}, which the script does not")
        return self.epoch

    def _adopt_loaders_epoch(self) -> None:
        """A loader such as LitData's gives its dataset its own number, but not when it resumes from a state."""
        number = offered(self.original, "current_epoch")
        if type(number) is int and self._announced is not None:
            pairs = zip(epoch_receivers(self.original), self._announced, strict=False)
            self._announced = [number if offered(part, "current_epoch") == number else ours for part, ours in pairs]

    def _see_epochs(self) -> None:
        self._left_at = {id(one): offered(one, "epoch") for one in epoch_receivers(self.original)}

    def state_dict(self) -> dict[str, Any]:
        """The position after the last batch that was used."""
        if self._loaded is not None:
            return self._loaded
        position = {"epoch": self.epoch, "taken": self.taken, **self._source.state_dict()}
        if not is_legacy(position):
            position |= {"announced": self._announced, "generators": self._generators.get()}
            position["path"] = self._dataset_state.state_dict()
            position = self._dataset_state.with_sealed_workers(position)
        sharding = self._sharding
        ended = sharding.counts_samples and self.taken >= sharding.batch_count
        samples = _ALL if ended else sharding.used(self.taken - self._first, self._start)
        layout = {**self._layout, "samples": samples, "start": self._start}
        return position | {"layout": layout, "sources": self._stored_sources}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume with the batch that followed `state`.

        Raises:
            ConfigError: The position was saved with another kind of loader, or this one cannot go back to it, or it has
                attributes that only the heuristics restore.
        """
        self._loaded, self._given, self._left_at, self.report = state, None, {}, ResumeReport()
        self._reads = {}
        if change := self._planned_change(state):
            self._begin_with(change, state)
        else:
            self._load(state)

    def _planned_change(self, state: dict[str, Any]) -> DataChange | None:
        """A rank's own part of a dataset shows no length, so a job that has or had only such parts compares nothing."""
        stored = state.get("sources")
        is_resized = state.get("layout", {}).get("shards") != self._sharding.layout.shards
        if stored and is_resized and Sources() in (self._sources, Sources.decoded(stored)):
            stored = None
        return planned_change(stored, self._sources, is_foreign="foreign" in state)

    def _begin_with(self, change: DataChange, state: dict[str, Any]) -> None:
        """Begin the epoch again with other data. An epoch that the old data has completed stays complete."""
        self.changes = change.phrases
        self.moved = True
        self.epoch = state["epoch"]
        self.taken = 0
        self._announced = None
        self._source.new_epoch()
        if change.remaining:
            assert isinstance(self._source, Streamed)
            self._announced = state.get("announced")
            self._source.continue_sources(state, change.remaining)
        elif self.ends_by_steps:
            self.epoch = 0
        elif state.get("layout", {}).get("samples", 0) >= _ALL:
            if self._sharding.counts_samples:
                self.taken = self._sharding.batch_count
            else:
                self.epoch += 1

    def _load(self, state: dict[str, Any]) -> None:
        state, without_key = unsealed_position(state)
        state = self._dataset_state.observer.usable_part(state)
        if "foreign" in state:
            self._seek(SavedProgress(*state["foreign"]))
            return
        if is_legacy(state):
            self._source.close()
            self._source = Reseeded(self.original, ahead=self._ahead)
            differences.note("the job began in an earlier release, which seeded each read of data separately")
        elif not state.keys() >= self._source.state_dict().keys() - {
            "anchor",
            "carried",
            "continued",
            "reached",
            "checked",
            "drawn",
            "earlier",
        }:
            raise ConfigError(
                "the saved position in the data belongs to another kind of loader: resume with the loader that the "
                f"job used, wrapped in the same way, or {START_OVER}"
            )
        self.epoch, self.taken, self._announced = state["epoch"], state["taken"], state.get("announced")
        now, saved = self._sharding.layout, state.get("layout") or self._earlier_layout(state)
        before = LoaderLayout(*(saved[field.name] for field in fields(LoaderLayout)))
        if self._keeps_steps and before.shards != now.shards:
            self._move_to_step(state, saved, before)
            return
        self.report.compare(before.settings(), now.settings())
        self.report.differs(
            "the number of batches in a step", saved.get("accumulation", self._per_step), self._per_step
        )
        if before.sampler != now.sampler or before.length != now.length:
            self.report.notes.append("the order of the data has changed, so this epoch may repeat or skip samples")
        self.moved = (before.batch_size, before.shards) != (now.batch_size, now.shards)
        self.moved |= bool(saved["start"]) and (before.length != now.length or not self._sharding.can_rebatch)
        fits = not self.moved and before == now
        has_shard = replace(before, batch_size=now.batch_size) == now
        self._unrestored = self._dataset_state.load_state_dict(state.get("path"), fits=fits, has_shard=has_shard)
        self._unrestored = [*self._unrestored, *self._dataset_state.note_left_out(without_key)]
        if not self.moved:
            self._source.load_state_dict(state if fits else state | {"drawn": (0, 0)})
            self._begin_at(saved["start"])
        elif self._sharding.is_torchs or self._ahead:  # A state_dict() of these counts the batches of one shard.
            self._source.load_state_dict(with_order_only(state) | ({"own": None} if "own" in state else {}))
            self._move_to(saved["samples"])
        else:
            self._source.load_state_dict(state | {"drawn": (0, 0)})
            self._move_to(saved["samples"])

    def _move_to_step(self, state: dict[str, Any], saved: dict[str, Any], before: LoaderLayout) -> None:
        """Continue after the same step of the epoch, which another number of ranks has reached."""
        now = self._sharding.layout
        for name, value in replace(before, shards=now.shards).settings().items():
            if value not in (0, now.settings()[name]):
                raise cannot_keep(f"{name} was {value} and is {now.settings()[name]} now: leave it unchanged")
        steps, surplus = divmod(self.taken * before.shards, now.shards * self._per_step)
        has_ended = saved["samples"] >= _ALL
        if not has_ended and (surplus or saved["start"]):
            raise cannot_keep(f"the batch has changed within this epoch: finish it on {before.shards} ranks")
        self.moved = True
        unrestored = self._dataset_state.load_state_dict(state.get("path"), fits=False)
        self._unrestored = [name for name in unrestored if not name.startswith(SAMPLERS)]  # They have a fixed order.
        self._source.load_state_dict(with_order_only(state))
        self._begin_at(0)
        self.taken = self._sharding.batch_count if has_ended else steps * self._per_step

    def _earlier_layout(self, state: dict[str, Any]) -> dict[str, Any]:
        """Earlier releases have recorded only the number of ranks, so the batch size is assumed to be the same."""
        now = self._sharding.layout
        before = replace(now, shards=max(now.shards * state.get("ranks", self._ranks) // self._ranks, 1))
        return {**asdict(before), "samples": self.taken * before.shards * max(before.batch_size, 1), "start": 0}

    def _seek(self, progress: SavedProgress) -> None:
        """Go to the position of another framework, whose epochs end with a step."""
        sharding, self.moved = self._sharding, True
        step, per_batch = progress.step, sharding.used(1, 0)
        per_step = per_batch * self._per_step
        if sharding.layout.batch_size:
            per_step = progress.step_samples(sharding.layout.length, per_step)
        length = sharding.batch_count * per_batch
        if per_step != per_batch * self._per_step and sharding.layout.length:
            length = sharding.layout.length
        self.epoch, steps = divmod(step, -(-length // per_step)) if length else (0, step)
        if step and not sharding.can_rebatch and keeper_of(self.original) is not None:
            self.report.lost.append(
                "the position of a loader that has a state_dict(), which the script may load itself"
            )
            self.epoch = steps = 0
        self._announced = None
        self._source.new_epoch()
        self._move_to(steps * per_step)

    def _move_to(self, samples: int) -> None:
        """Continue the epoch after that many samples of all ranks."""
        sharding = self._sharding
        self._begin_at(samples if sharding.can_rebatch else 0)
        self.taken, again = (self._first, 0) if sharding.can_rebatch else divmod(samples, sharding.used(1, 0))
        self.taken = min(self.taken, sharding.batch_count or self.taken)
        if again and samples < _ALL:
            self.report.notes.append(f"this loader can skip only complete batches, so {again} samples are read again")
        if samples and not (sharding.is_known and sharding.can_rebatch):
            self.report.notes.append(
                "the position in the data is right only if the ranks take turns in one order, which does not depend "
                "on the batch size"
            )

    def _begin_at(self, samples: int) -> None:
        """Make the batches of this epoch begin after that many samples of all ranks."""
        if self._rest is not None:
            self._sharding.drop_workers()
        self._rest, self._start = self._sharding.rest(samples) if samples else None, samples
        self._first = 0 if self._rest is None else self._sharding.batch_count - len(self._rest)

    def close(self) -> None:
        """Stop the worker processes."""
        self._given = None
        self._source.close()
