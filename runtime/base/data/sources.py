"""Identifies the sources of a loader's data by what `datasets` declares, without running the user's code.

    load_dataset()          the first of its files: the URL, or the name and the first bytes of a local file
    from_generator()        the generator's name, and its `gen_kwargs`
    a Dataset               the first row of its table

Invariant: an identity is stored, and a requeue must not change it. So it omits local folders, which may be a job's
scratch space, a repository's revision, and fingerprints, which `datasets` draws at random if it cannot hash a function.
"""

import hashlib
import json
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import takewhile
from pathlib import PurePath
from typing import Any, Final

from torch.utils.data import DataLoader

from .hugging_face import generator_of, inputs_of, is_batching, is_table, stages_in, streams_in
from .loaders import is_map_style, layers, name_of

MIXTURES: Final = (
    "CyclingMultiSourcesExamplesIterable",
    "RandomlyCyclingMultiSourcesExamplesIterable",
    "VerticallyConcatenatedMultiSourcesExamplesIterable",
)
_HOLDERS: Final = {"BufferShuffledExamplesIterable": "shuffle()", "SkipExamplesIterable": "skip()"}
_HEAD_BYTES: Final = 1 << 16
_VOLATILE: Final = re.compile(r"(?<=://)[^/]*@|@[0-9a-f]{40}|\?.*")
"""The credentials, the revision and the query of a URL."""
_FOLDER: Final = re.compile(r"(?<=')/[^' ]*/")
"""The folder of a path in a row's repr()."""
_UNDECLARED: Final = "\0"


@dataclass(frozen=True, slots=True)
class Source:
    """One source of rows."""

    id: str
    name: str
    share: float = 1.0
    """The probability that a row of an interleaved stream is from this source."""
    is_certain: bool = True
    """Whether no other data can have this `id`."""
    blocks: str = ""
    """The sizes of the batched map() calls before its first mixture, each followed by a space."""
    after_mixture: str = ""
    """A later call that takes more rows than it has passed on."""


@dataclass(frozen=True, slots=True)
class Sources:
    """What a loader reads. The default stands for a stream that declares nothing."""

    parts: tuple[Source, ...] = ()
    mixing: str = ""
    """The stages that combine the parts."""
    length: int = 0
    """The number of samples, if they are read by index."""

    def encoded(self) -> str:
        """As a position stores it."""
        return json.dumps(asdict(self))

    @staticmethod
    def decoded(text: str) -> Sources:
        """Inverse of encoded()."""
        stored = json.loads(text)
        return Sources(tuple(Source(**part) for part in stored["parts"]), stored["mixing"], stored["length"])


def sources_of(loader: Any, length: int = 0) -> Sources:
    """Describe a loader or a dataset. `length` is the number of its samples, if they are read by index."""
    inner = layers(loader)[-1]
    if length or is_map_style(inner):
        dataset: Any = inner.dataset if isinstance(inner, DataLoader) else loader
        if not (length and is_table(dataset)):
            return Sources(length=length)
        first_row = _rows_digest(dataset.data.slice(0, 1).to_pylist())
        return Sources((Source(first_row, f"a Dataset of {length:,} rows"),), length=length)
    lasts = [stream._ex_iterable for stream in streams_in(loader) if hasattr(stream, "_ex_iterable")]
    mixtures = [stage for last in lasts for stage in stages_in(last) if name_of(stage) in MIXTURES]
    mixing = " ".join(f"{name_of(stage)}({getattr(stage, 'stopping_strategy', '')})" for stage in mixtures)
    return Sources(tuple(part for last in lasts for part in Catalog(last).parts), mixing)


class Catalog:
    """The sources of the stream that ends with a stage. It recognizes their shards after the library has dealt them."""

    def __init__(self, last: Any) -> None:
        leaves = [(path, _shards(path[0]), share) for path, share in _paths(last, 1.0)]
        uses = Counter(shard for _, shards, _ in leaves for shard in set(shards))
        self.parts: list[Source] = []
        self._places: dict[_Shard, tuple[str, int]] = {}
        for path, shards, share in leaves:
            ordered = sorted(set(shards)) or [(_UNDECLARED,)]
            words = ordered[0] if generator_of(path[0]) else ordered[0][:1]  # The rest depends on the release.
            identity = short_digest([*map(_lasting, words)])
            is_certain = _UNDECLARED not in ordered[0] and all(uses[shard] == 1 for shard in ordered)
            title = _title(ordered[0], identity)
            self.parts.append(Source(identity, title, round(share, 9), is_certain, *_holders(path)))
            self._places |= {shard: (identity, number) for number, shard in enumerate(ordered)}

    def places(self, leaf: Any) -> list[tuple[str, int]]:
        """The source and the number of each shard that a first stage reads, in its order."""
        return [self._places.get(shard, ("", 0)) for shard in _shards(leaf)]


def short_digest(value: object) -> str:
    """A digest of the value's repr()."""
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:12]


def _rows_digest(rows: object) -> str:
    return short_digest(_FOLDER.sub("", ascii(rows)))


type _Shard = tuple[str, ...]


def _paths(stage: Any, share: float, *later: Any) -> Iterator[tuple[list[Any], float]]:
    """For each source, the stages that its rows pass through, and its share."""
    inputs = inputs_of(stage)
    if not inputs:
        yield [stage, *later], share
    weights = getattr(stage, "probabilities", None)
    if weights is None:
        weights = [1 / len(inputs) if hasattr(stage, "stopping_strategy") else 1 for _ in inputs]
    for source, weight in zip(inputs, weights, strict=False):
        yield from _paths(source, share * float(weight), stage, *later)


def _holders(path: list[Any]) -> tuple[str, str]:
    """The `blocks` and `after_mixture` of a Source."""
    own = list(takewhile(lambda stage: name_of(stage) not in MIXTURES, path))
    blocks = "".join(f"{stage.batch_size} " for stage in own if _reads_blocks(stage))
    calls = ["a batched map()" if _reads_blocks(stage) else _HOLDERS.get(name_of(stage)) for stage in path[len(own) :]]
    return blocks, next(filter(None, calls), "")


def _reads_blocks(stage: Any) -> bool:
    """batch() passes each block on as one row."""
    return bool(getattr(stage, "batched", False)) and stage.batch_size != 1 and not is_batching(stage)


def _shards(leaf: Any) -> list[_Shard]:
    """The library divides each list among a stage's arguments into shards."""
    arguments = dict(sorted(getattr(leaf, "kwargs", {}).items()))
    lists = [value for value in arguments.values() if isinstance(value, list)]
    if (generator := generator_of(leaf)) is None:
        shards = [tuple(word for word in _words(items) if word != _UNDECLARED) for items in zip(*lists, strict=False)]
        return [shard or (_UNDECLARED,) for shard in shards]
    common = [getattr(generator, "__qualname__", _UNDECLARED)]
    common += _words([value for value in arguments.values() if not isinstance(value, list)])
    if getattr(generator, "__closure__", None) or hasattr(generator, "__self__"):
        common.append(_UNDECLARED)
    return [(*common, *_words(items)) for items in zip(*lists, strict=False)] or [tuple(common)]


def _words(value: Any) -> Iterator[str]:
    if isinstance(value, (str, PurePath, int, float, range)):
        yield str(value)
    elif isinstance(value, (list, tuple, dict)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _words(item)
    elif is_table(value):
        ends = value.with_format("arrow")[[0, -1]].to_pylist() if len(value) else []
        yield f"Dataset {_rows_digest([len(value), ends])}"
    elif name_of(value) in ("FilesIterable", "ArchiveIterable"):
        yield from _words(value.args[0])
    elif value is not None:
        yield _UNDECLARED


def _lasting(word: str) -> object:
    """What remains of an argument if the same data is stored elsewhere."""
    place = word.rpartition("::")[2].removeprefix("file://")
    if "://" in place:
        return _VOLATILE.sub("", place)
    if os.path.isfile(place):
        with open(place, "rb") as file:
            return os.path.basename(place), file.read(_HEAD_BYTES)
    return PurePath(place).name if os.path.isabs(place) else place


def _title(shard: _Shard, identity: str) -> str:
    """A name for messages. It has only paths of a generator's arguments, because others may be secrets."""
    for word in shard:
        place = word.rpartition("::")[2]
        if "://" in place or os.path.isfile(place):
            return "/".join(_VOLATILE.sub("", place).split("/")[-2:])
    return f"{shard[0].strip(_UNDECLARED).partition(' ')[0] or 'source'} #{identity[:4]}"
