"""Matches rules to tensors and resolves a mapping's variables, without reading tensor data.

    tensor names x rule patterns ─▶ Set(rule, bindings, input names in order, output names)

MappingError is raised unless every name matches exactly one rule, every rule that is not optional matches a name, and
every set is complete.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from ..accounting import is_private, is_unnamed
from ..errors import MappingError
from ..model import Checkpoint
from .expression import evaluate
from .language import MappingFile, Rule
from .operations import JOIN, SPLIT, Op

SHOWN_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class Set:
    """The tensors that one application of a rule consumes, in the order of its sources."""

    rule: Rule
    bindings: Mapping[str, str]
    names: tuple[str, ...]
    targets: tuple[str, ...] = ()
    """Empty if the number of outputs depends on the tensor."""


def variables(layout: MappingFile, checkpoint: Checkpoint, given: Mapping[str, int]) -> dict[str, int]:
    """Resolve the variables that can be determined. An expression that needs any other one raises when evaluated."""
    for name in given:
        if name not in layout.variables:
            known = sorted(layout.variables)
            raise MappingError("the mapping has no such variable", variable=name, known=known)
    values = dict(given)
    waiting: dict[str, str] = {}
    for name, value in layout.variables.items():
        if name in values or value == "":
            continue
        found = _looked_up(value, checkpoint) if isinstance(value, dict) else value
        if isinstance(found, str):
            waiting[name] = found
        elif found is not None:
            values[name] = int(found)
    for _ in range(len(waiting)):  # each round resolves at least one variable, or none can be resolved
        for name, text in list(waiting.items()):
            try:
                values[name] = evaluate(text, values)
            except MappingError as error:
                if error.fields.get("variable") is None:
                    raise
                continue
            del waiting[name]
    return values


def _looked_up(value: Mapping[str, Any], checkpoint: Checkpoint) -> int | str | None:
    """Look a variable up in the model's config, then in a tensor's shape, and fall back to its default."""
    config = checkpoint.topic("model_config")
    key = value.get("config")
    if isinstance(key, str) and isinstance(config.get(key), int):
        return int(config[key])
    match value.get("shape"):
        case [*candidates, int(axis)]:  # names on either side of the mapping
            shapes = [t.shape for (name, _), t in checkpoint.states.items() if name in candidates and t.shape]
            if shapes and -len(shapes[0]) <= axis < len(shapes[0]):
                return shapes[0][axis]
    default = value.get("default")
    return default if isinstance(default, (int, str)) and not isinstance(default, bool) else None


def mapped_names(checkpoint: Checkpoint) -> list[str]:
    """Return the names that a mapping applies to: parameters and buffers, including tied ones."""
    own = [name for (name, _), tensor in checkpoint.states.items() if not is_private(tensor)]
    return [name for name in dict.fromkeys([*own, *checkpoint.aliases]) if not is_unnamed(name)]


def match(layout: MappingFile, checkpoint: Checkpoint) -> tuple[list[Set], list[str]]:
    """Return the complete sets in checkpoint order, and the unmatched names that are kept."""
    taken: dict[tuple[int, tuple[tuple[str, str], ...]], dict[tuple[str, int], str]] = {}
    unmatched: list[str] = []
    for name in mapped_names(checkpoint):
        found = [
            (number, side, bindings)
            for number, rule in enumerate(layout.rules)
            for side, pattern in enumerate(rule.sources)
            if (bindings := pattern.match(name)) is not None
        ]
        if not found:
            unmatched.append(name)
            continue
        number, side, bindings = found[0]
        if len(found) > 1:
            labels = [layout.rules[number].label for number, _, _ in found[:2]]
            raise MappingError("two rules match the same tensor", tensor=name, one=labels[0], other=labels[1])
        over = bindings.pop(layout.rules[number].over, "") if layout.rules[number].op.kind in JOIN else ""
        key = (number, tuple(sorted(bindings.items())))
        taken.setdefault(key, {})[over, side] = name
    sets: list[Set] = []
    for (number, items), members in taken.items():
        sets += _complete(layout.rules[number], dict(items), members)
    used = {number for number, _ in taken}
    for number, rule in enumerate(layout.rules):
        if number not in used and not rule.optional:
            raise MappingError("the rule matches no tensor: check its names or set optional = true", rule=rule.label)
    if unmatched and layout.otherwise == "error":
        shown = unmatched[:SHOWN_MAX]
        raise MappingError("some tensors match no rule", count=len(unmatched), tensors=shown, layout=layout.name)
    if unmatched and layout.otherwise == "drop":
        names = ", ".join(unmatched[:SHOWN_MAX])
        dropped = Rule(f"{len(unmatched)} tensors that match no rule: {names}", (), (), Op("drop"), lossy=True)
        return [*sets, Set(dropped, {}, tuple(unmatched))], []
    return sets, unmatched


def _complete(rule: Rule, bindings: dict[str, str], members: Mapping[tuple[str, int], str]) -> list[Set]:
    """Build the sets of a rule. A join's members are ordered by `over` and then by side; other members are single."""
    overs = sorted({over for over, _ in members}, key=lambda text: (len(text), text))
    if rule.over and rule.op.kind in JOIN and overs != [str(at) for at in range(len(overs))]:
        shown = overs[:SHOWN_MAX]
        raise MappingError(
            "the parts are not numbered consecutively from 0", rule=rule.label, over=rule.over, found=shown
        )
    joins = rule.op.kind in JOIN
    names = []
    for over in overs:
        for side, pattern in enumerate(rule.sources):
            name = members.get((over, side))
            if name is not None:
                names.append(name)
            elif joins:
                wanted = pattern.substitute({**bindings, rule.over: over})
                has = next(iter(members.values()))
                raise MappingError("a part is missing", rule=rule.label, missing=wanted, has=has)
    if joins or rule.op.kind in (*SPLIT, "drop", "tie"):
        # A split with `over` has a number of outputs that depends on the tensor.
        targets = () if rule.over and rule.op.kind in SPLIT else rule.targets
        return [Set(rule, bindings, tuple(names), tuple(pattern.substitute(bindings) for pattern in targets))]
    return [
        Set(rule, bindings, (name,), (rule.targets[side].substitute(bindings),)) for (_, side), name in members.items()
    ]
