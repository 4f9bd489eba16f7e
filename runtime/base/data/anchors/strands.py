"""Carries the position of each source into a stream with another mixture.

A *strand* is a longest chain of stages without a mixture in it: the part of one source that a worker, or one input of a
later shuffle(), reads. With each batch, a reader reports how far the stages after each strand have taken its rows.

    files ▸ shuffle() ▸ map() ─┬─▶ interleave ▸ shuffle() ▸ batched map()
    files ▸ shuffle() ▸ map() ─┘
    └─── strands: continue ────┘   └── start again, without the rows that they held

Invariant: a position goes only to a stage with the same key, which covers all that decides the order of its rows.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from ...state.value_bytes import from_bytes
from ..hugging_face import inputs_of, stages_in
from ..loaders import name_of
from ..sources import MIXTURES, Catalog, short_digest

type Levels = dict[str, tuple[Any, int]]
"""The positions of a strand's last stages by their keys, each with the stage's batch size. Empty at its beginning."""
type Reached = dict[str, bytes]
"""The encoded Levels of each strand of one reader."""

_REBATCHING: Final = "RebatchedArrowExamplesIterable"
_TABLE_READERS: Final = ("FormattedExamplesIterable", "MappedExamplesIterable", "FilteredExamplesIterable")
_SETTINGS: Final = (
    *("batched", "batch_size", "drop_last_batch", "with_indices", "buffer_size", "max_input_shards"),
    *("n", "step", "offset", "num_times"),
)


class MisplacedError(Exception):
    """A source that remains has no stage to take its position."""


def has_mixture(stage: Any) -> bool:
    """Whether the stage, or one before it, combines the rows of several sources."""
    return any(name_of(found) in MIXTURES for found in stages_in(stage))


def keeps_order(stage: Any, *, arrow: bool) -> bool:
    """Whether the stage may be added or removed without moving the position of its input."""
    return name_of(stage) in (*_TABLE_READERS, "SelectColumnsIterable") or (name_of(stage) == _REBATCHING and not arrow)


def has_own_position(stage: Any, *, arrow: bool) -> bool:
    """Whether the position of its input does not imply the stage's."""
    holds_rows = getattr(stage, "batched", False) or getattr(stage, "with_indices", False)
    return holds_rows or not keeps_order(stage, arrow=arrow)


def running(stage: Any) -> Any:
    """The stage that does the work of `stage`."""
    while name_of(stage) == "InterleavedShardsExamplesIterable":
        stage = stage._interleaved
    return stage


def strand_name(stage: Any, catalog: Catalog) -> str:
    """Its sources and a digest of its shards, as in "SOURCE/DIGEST"."""
    places = sorted(place for leaf in stages_in(stage) if not inputs_of(leaf) for place in catalog.places(leaf))
    return "/".join([*dict.fromkeys(source for source, _ in places), short_digest(places)])


def of_sources(reached: Reached, sources: frozenset[str]) -> Reached:
    """The strands that read any of these sources."""
    return {name: levels for name, levels in reached.items() if not sources.isdisjoint(name.split("/"))}


def stage_key(stage: Any, catalog: Catalog, *, arrow: bool) -> str:
    """A digest of what decides the stage's rows. The size of the tables in which it yields them does not."""
    parts: list[Any] = [arrow]
    for found in stages_in(stage):
        if found is not stage or name_of(stage) != _REBATCHING:
            parts += [name_of(found), [vars(found).get(name) for name in _SETTINGS]]
        if generator := vars(found).get("generator"):
            parts.append(generator.bit_generator.state)
        if not inputs_of(found):
            parts.append(catalog.places(found))
    return short_digest(parts)


def start_after(reached: Mapping[str, bytes], last: Any, catalog: Catalog, *, arrow: bool) -> Any:
    """The position (stages.py) at which each strand of `last` continues. Raises MisplacedError."""
    names = {part.id: part.name for part in catalog.parts}
    left = of_sources(dict(reached), frozenset(names))

    def start_of(stage: Any, arrow: bool) -> Any:
        if has_mixture(stage):
            return _beginning([start_of(*source) for source in _inputs(stage, arrow)])
        name = strand_name(stage, catalog)
        levels = from_bytes(left.pop(name)) if name in left else {}
        return within(stage, arrow, levels, name) if levels else None

    def within(stage: Any, arrow: bool, levels: Levels, name: str) -> Any:
        if (key := stage_key(stage, catalog, arrow=arrow)) in levels:
            return _rebatched(*levels[key], stage)
        if not keeps_order(stage, arrow=arrow):
            raise MisplacedError(f"{_source(name, names)} has another order, seed or format than before")
        return _beginning([within(*source, levels, name) for source in _inputs(stage, arrow)])

    start = start_of(last, arrow)
    if left:
        raise MisplacedError(
            f"the files of {_source(min(left), names)} have changed, or are divided differently among the ranks or the "
            "inputs of a shuffle() after the mixture (shuffle each source before you mix them)"
        )
    return start


def _source(strand: str, names: Mapping[str, str]) -> str:
    return next(names[part] for part in strand.split("/") if part in names)


def _inputs(stage: Any, arrow: bool) -> Iterator[tuple[Any, bool]]:
    """Each input, and whether the stage reads it as tables."""
    for source in inputs_of(running(stage)):
        yield source, bool(source.iter_arrow) and (arrow or name_of(stage) in _TABLE_READERS)


def _beginning(starts: list[Any]) -> Any:
    """The position of a stage that has yielded nothing and holds nothing, after inputs at these positions."""
    return {}, starts, 0, 0, None


def _rebatched(position: Any, size: int, stage: Any) -> Any:
    """Count in the stage's own batches. Placeholders fill up the rows that were used to complete batches."""
    if name_of(stage) != _REBATCHING or not isinstance(position, tuple) or size == stage.batch_size:
        return position
    counters, starts, outputs, held, generator = position
    rows = outputs * size - held
    placeholders = -rows % stage.batch_size
    return counters, starts, (rows + placeholders) // stage.batch_size, placeholders, generator
