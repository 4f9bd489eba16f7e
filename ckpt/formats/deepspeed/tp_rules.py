"""Derives how each parameter is split over tensor-parallel ranks from DeepSpeed's universal_checkpoint_info. No I/O.

    category     split along dim 0 (default), along dim 1 (row parallel), not at all (replicated), or per part (fused)
    affine map   lists every rank's pieces explicitly (0.19 and later)

Megatron-DeepSpeed and DeepSpeed's AutoTP save this information with the model. Without it the split is unknown, and the
checkpoint is rejected. Invariants:

* an inconsistency is an error that names the parameter, and is never resolved by guessing;
* the information written for another tensor-parallel size contains nothing that holds only for the source's size.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ...universal.errors import CorruptError, MappingError
from ..torch_files.read import is_counts
from .tp_split import Shape, Split, affine, clipped, counts, joined, listed, mapping, replicated

UNSUPPORTED: Final = "autotp_unsupported_parameter_patterns"
AFFINE_VERSION: Final = 1
FUSED_MAX: Final = 4096
"""The maximum number of equal parts in a fused parameter."""
PATTERN_MAX: Final = 512
NAME_MAX: Final = 256
CHOICES_MAX: Final = 3
"""The maximum repeats and alternatives in a pattern. Matching a name of length n takes at most n to this power."""


class Patterns:
    """Regular expressions from an untrusted file, matched like `re.match`. Patterns that could hang are rejected.

    Most patterns are escaped literal names and are looked up directly. The others may have a few repeats and
    alternatives, but no repeated groups. Names are short, so matching takes bounded time for any file.
    """

    def __init__(self, patterns: object, what: str) -> None:
        if not isinstance(patterns, (list, tuple)) or not all(isinstance(p, str) for p in patterns):
            raise CorruptError("the patterns are not a list of strings", key=what)
        self._what = what
        self._names: dict[str, str] = {}
        self._expressions: dict[str, re.Pattern[str]] = {}
        for pattern in patterns:
            name = re.sub(r"\\(.)", r"\1", pattern[1:-1])
            if pattern == rf"^{re.escape(name)}$":
                self._names[name] = pattern
            else:
                self._expressions[pattern] = _compiled(pattern, what)
        self.unused = {*self._names.values(), *self._expressions}

    def match(self, name: str) -> str | None:
        """Return the pattern that matches `name`, or None. Raises MappingError if several do."""
        found = [self._names[name]] if name in self._names else []
        if self._expressions and len(name) > NAME_MAX:
            raise MappingError("the name is too long to match against patterns", key=self._what, name=name[:80])
        found += [pattern for pattern, expression in self._expressions.items() if expression.match(name)]
        self.unused.difference_update(found)
        if len(found) > 1:
            raise MappingError("two patterns match one parameter", key=self._what, name=name, patterns=found[:2])
        return found[0] if found else None


def _compiled(pattern: str, what: str) -> re.Pattern[str]:
    """Compile a pattern. Raises MappingError if it is invalid or could take unbounded time to match."""
    plain = re.sub(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]", "x", pattern, flags=re.DOTALL)
    choices = len(re.findall(r"[*+?|]|\{", plain.replace("(?:", "(")))
    if len(pattern) > PATTERN_MAX or choices > CHOICES_MAX or re.search(r"\)\s*[*+?{]|\(\?[^:]", plain):
        raise MappingError("a pattern is too complex to match in bounded time", key=what, pattern=pattern[:80])
    try:
        return re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        raise MappingError(
            "a pattern is not a valid regular expression", key=what, pattern=pattern[:80], why=error
        ) from None


@dataclass(frozen=True, slots=True)
class Fused:
    """A parameter made of parts that are each split separately, such as query, key and value in one matrix."""

    shape: tuple[Any, ...]
    """At `dim`, the lengths of the parts or the number of equal parts. Elsewhere, the length or -1."""
    dim: int

    def lengths(self, name: str, length: int) -> list[int]:
        """Return the lengths of the parts along `dim`, given the parameter's length in that dimension."""
        given = self.shape[self.dim]
        count = given if isinstance(given, int) else 0
        if not isinstance(given, tuple) and not 0 < count <= min(length, FUSED_MAX):
            raise MappingError("invalid number of fused parts", name=name, parts=given, length=length)
        found = list(given) if isinstance(given, tuple) else [length // count] * count
        if sum(found) != length:
            raise MappingError("the fused parts do not add up to the parameter", name=name, parts=given, length=length)
        return found


def _check_dims(name: str, fused: Fused, shape: Shape) -> None:
    given = [*fused.shape[: fused.dim], -1, *fused.shape[fused.dim + 1 :]]
    if len(given) != len(shape) or any(n not in (-1, own) for n, own in zip(given, shape, strict=True)):
        raise MappingError(
            "fused parts whose other dimensions differ from the parameter's are not supported", name=name
        )


class Rules:
    """The validated universal_checkpoint_info. Raises CorruptError for content that DeepSpeed never writes."""

    def __init__(self, info: Mapping[str, Any]) -> None:
        self._replicated = Patterns(info.get("tp_replicated_parameter_patterns") or [], "replicated")
        self._averaged = Patterns(info.get("parameter_to_average_patterns") or [], "averaged")
        self._rows = Patterns(info.get("parameter_with_row_parallelism_patterns") or [], "row parallel")
        self._vocabulary = Patterns(info.get("vocabulary_parameter_patterns") or [], "vocabulary")
        self._halves = Patterns(info.get("parameter_with_2_sub_params_cat_dim_0") or [], "two parts")
        entries = [mapping(entry) for entry in listed(info.get("parameter_with_sub_params"))]
        fused = [(pattern, entry) for entry in entries for pattern in listed(entry.get("patterns"))]
        self._fused = Patterns([pattern for pattern, _ in fused], "fused")
        self._parts = {pattern: _fused(entry) for pattern, entry in fused}
        lists = (self._replicated, self._averaged, self._rows, self._vocabulary, self._halves, self._fused)
        self._lists: tuple[Patterns, ...] = lists
        self._widths = mapping(info.get("sub_param_shard_widths"))
        unsupported = mapping(info.get(UNSUPPORTED))
        self._unsupported = Patterns(list(unsupported), "unsupported")
        maps = mapping(info.get("affine_map"))
        version = maps.get("version", AFFINE_VERSION)
        if maps and version != AFFINE_VERSION:
            raise MappingError("this version of affine maps is not supported", version=version, known=AFFINE_VERSION)
        self._maps = mapping(maps.get("params"))
        self._affine = Patterns(list(self._maps), "affine maps")
        self._vocabulary_size = info.get("original_vocab_size")
        self.kept: dict[str, str] = {}
        """Parameters whose split the patterns cannot reproduce for another number of ranks -> the reason."""

    def split(self, name: str, parts: Sequence[Shape]) -> Split:
        """Return how `name` is split, given the shapes of the ranks' shards."""
        if len({len(shape) for shape in parts}) != 1:
            raise CorruptError(
                "the tensor-parallel shards differ in their number of dimensions", name=name, shapes=list(parts)
            )
        self._use(name)
        pattern = self._affine.match(name)
        if pattern is not None:  # the map is authoritative; the lists are for converters that do not support maps
            return affine(name, parts, self._maps[pattern])
        if self._replicated.match(name):
            found = replicated(name, parts)
        elif self._averaged.match(name):
            raise MappingError("parameters that must be averaged across ranks are not supported", name=name)
        else:
            found = joined(name, parts, *self._cut(name, parts))
        if len(set(found.locals)) > 1:
            self.kept[name] = "the ranks' shards have different lengths"
        if self._vocabulary.match(name):
            padded, found = found.shape, clipped(name, found, self._vocabulary_size)
            if found.shape != padded:
                self.kept[name] = "the vocabulary padding depends on the number of ranks"
        return found

    def _use(self, name: str) -> None:
        """Mark every pattern that matches `name` as used, whichever of them decides the split."""
        for one in self._lists:
            one.match(name)
        if self._unsupported.match(name):
            raise MappingError("DeepSpeed marked the split of this parameter as unsupported", name=name)

    def check_used(self) -> None:
        """Raise MappingError if a pattern matched nothing, which suggests that the parameters have other names."""
        unused = sorted(pattern for one in self._lists for pattern in one.unused)
        if unused:
            raise MappingError("some patterns match no parameter of this checkpoint", patterns=unused[:4])

    def divide(self, name: str, shape: Shape, tp: int) -> Split:
        """Plan how to split a parameter over `tp` ranks: by its affine map, or in equal shares."""
        self._use(name)
        pattern = self._affine.match(name)
        if pattern is None:
            return self._by_category(name, shape, tp)
        known = affine(name, None, self._maps[pattern])
        if known.shape != shape:
            raise MappingError(
                "the affine map is for a parameter of a different shape", name=name, shape=shape, map=known.shape
            )
        if len(known.locals) == tp:
            return known
        if self._by_category(name, shape, len(known.locals)) != known:
            raise MappingError(
                "the affine map is valid only for the original number of ranks",
                name=name,
                tp=len(known.locals),
                asked=tp,
            )
        return self._by_category(name, shape, tp)

    def needs_map(self, name: str) -> bool:
        """Whether the parameter's affine map gives a different split than the patterns would."""
        pattern = self._affine.match(name)
        if pattern is None:
            return False
        known = affine(name, None, self._maps[pattern])
        try:
            return self._by_category(name, known.shape, len(known.locals)) != known
        except MappingError:
            return True

    def _by_category(self, name: str, shape: Shape, tp: int) -> Split:
        if self._averaged.match(name):
            raise MappingError("parameters that must be averaged across ranks are not supported", name=name)
        if self._replicated.match(name):
            return replicated(name, [shape] * tp)
        dim, sizes = self._sizes(name, shape)
        if dim >= len(shape) or any(size % tp for size in sizes):
            raise MappingError(
                "the parameter does not divide evenly over the ranks", name=name, tp=tp, dim=dim, lengths=sizes
            )
        part = (*shape[:dim], sum(sizes) // tp, *shape[dim + 1 :])
        return joined(name, [part] * tp, dim, [[size // tp] * tp for size in sizes])

    def hints(self, name: str, shape: Shape) -> dict[str, Any]:
        """Return the hints that DeepSpeed's universal loader needs in addition to the complete parameter."""
        if self._replicated.match(name):
            return {}
        dim, sizes = self._sizes(name, shape)
        found: dict[str, Any] = {"cat_dim": dim}
        if self._halves.match(name):
            found["param_n_sub_params"] = 2
        elif len(sizes) > 1:
            found = {"sub_param_shape": (*shape[:dim], tuple(sizes), *shape[dim + 1 :]), "partition_dim": dim}
        return {**found, "vocab_tensor": True} if self._vocabulary.match(name) else found

    def _sizes(self, name: str, shape: Shape) -> tuple[int, list[int]]:
        """Return the dimension along which the parameter is split, and the lengths of its parts there."""
        if self._halves.match(name):
            if not shape or shape[0] % 2:
                raise MappingError("a parameter with two equal parts has an odd length", name=name, shape=shape)
            return 0, [shape[0] // 2] * 2
        if pattern := self._fused.match(name):
            fused = self._parts[pattern]
            _check_dims(name, fused, shape)
            return fused.dim, fused.lengths(name, shape[fused.dim])
        dim = 1 if self._rows.match(name) else 0
        return dim, [shape[dim]] if dim < len(shape) else [0]

    def _cut(self, name: str, parts: Sequence[Shape]) -> tuple[int, list[list[int]]]:
        """Return the split dimension, and the length of each rank's piece of each part."""
        if self._halves.match(name):
            return 0, [[shape[0] // 2 if shape else 0 for shape in parts]] * 2
        if pattern := self._fused.match(name):
            fused = self._parts[pattern]
            _check_dims(name, fused, parts[0])
            return fused.dim, self._widths_of(name, parts, fused, pattern)
        dim = 1 if self._rows.match(name) else 0
        return dim, [[shape[dim] if dim < len(shape) else 0 for shape in parts]]

    def _widths_of(self, name: str, parts: Sequence[Shape], fused: Fused, pattern: str) -> list[list[int]]:
        """Return the widths as recorded (since version 0.4), or else equal shares."""
        recorded = self._widths.get(pattern)
        if recorded is not None:
            widths = [counts(one) for one in listed(recorded)]
            if any(len(one) != len(parts) for one in widths):
                raise CorruptError("the widths of the fused parts do not match the number of ranks", name=name)
            if any(len(set(one)) > 1 for one in widths):
                self.kept[name] = "the ranks' fused parts have different lengths"
            return widths
        sizes = fused.lengths(name, sum(shape[fused.dim] for shape in parts))
        if any(size % len(parts) for size in sizes):
            raise MappingError(
                "the fused parts do not divide evenly, and no widths are recorded", name=name, parts=sizes
            )
        return [[size // len(parts)] * len(parts) for size in sizes]


def _fused(value: Mapping[str, Any]) -> Fused:
    shape, dim = value.get("shape"), value.get("partition_dim")
    inner = tuple(tuple(n) if isinstance(n, (list, tuple)) else n for n in listed(shape))
    numbers = all(is_counts(n) if isinstance(n, tuple) else type(n) is int for n in inner)
    if not numbers or type(dim) is not int or not 0 <= dim < len(inner):
        raise CorruptError("a fused parameter has an invalid shape", shape=shape, dim=dim)
    return Fused(inner, dim)


def info_for(
    info: Mapping[str, Any], tp: int, source_tp: int, names: Iterable[str] = (), kept: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Adapt `info` to a job with `tp` ranks: drop what holds only for the source's size, and restore DeepSpeed's
    tuples.

    The parameters in `kept`, and those in `names` that only a dropped map describes, are listed as unsupported in
    DeepSpeed's own way, so that no tool splits them by a pattern.
    """
    found = {key: value for key, value in info.items() if key != "affine_map" or tp == source_tp}
    if tp != source_tp:
        rules = Rules(info)
        lost = {name: "its map is for other ranks" for name in names if rules.needs_map(name)} | dict(mapping(kept))
        if lost:
            refused = {rf"^{re.escape(name)}$": why for name, why in lost.items()}
            found[UNSUPPORTED] = {**mapping(info.get(UNSUPPORTED)), **refused}
    if "parameter_with_sub_params" in info:
        entries = [dict(mapping(entry)) for entry in listed(info["parameter_with_sub_params"])]
        found["parameter_with_sub_params"] = [{**entry, "shape": _fused(entry).shape} for entry in entries]
    if "sub_param_shard_widths" in info:
        widths: dict[str, list[list[int]]] = {}
        for pattern, given in mapping(info["sub_param_shard_widths"]).items():
            if tp == source_tp:
                widths[pattern] = given
                continue
            sizes = [sum(counts(one)) for one in listed(given)]
            if sizes and not any(size % tp for size in sizes):
                widths[pattern] = [[size // tp] * tp for size in sizes]
        found["sub_param_shard_widths"] = widths
    return found
