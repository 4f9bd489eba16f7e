"""Parses and validates mapping files. No checkpoint is needed for this.

    [layout]     name, about, otherwise = "error" | "keep" | "drop", stacked = another mapping
    [variables]  heads = { config = "num_attention_heads" }    head_dim = "$hidden / $heads"    vocab = 32000
    [[rule]]     match, to, op and its arguments; over, optional, lossy, about

Invariants of a MappingFile: every operation is known and has its required arguments and no unknown ones, both sides of
a rule have the same placeholders, every variable is declared, and every rule is invertible or sets lossy = true.
"""

import difflib
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from importlib import resources
from typing import Any, Final, Literal

from holdfast.proto.inputs.limits import NESTING, InputError, excerpt
from holdfast.proto.inputs.text import decode, too_deep
from holdfast.proto.inputs.values import parse_path

from ..disk import explained
from ..errors import MappingError, UsageError
from .expression import names
from .operations import CHECKS, EACH, INVERSES, JOIN, KEYS, SPLIT, Op, inverse, lossy
from .pattern import Pattern, expand

FILE_BYTES_MAX: Final = 1 << 20
RULES_MAX: Final = 10_000
VARIABLES_MAX: Final = 256
_KEY_PART: Final = r"""[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+"""
_DEEP_KEY: Final = re.compile(rf"(?:^|[{{,\[])(?:{_KEY_PART}\.){{{NESTING}}}", re.MULTILINE)
Otherwise = Literal["error", "keep", "drop"]
_RULE_KEYS: Final = ("match", "to", "op", "over", "optional", "lossy", "about")


@dataclass(frozen=True, slots=True)
class Rule:
    """Describes how the tensors that match `sources` are transformed into `targets`."""

    label: str
    sources: tuple[Pattern, ...]
    targets: tuple[Pattern, ...]
    op: Op
    over: str = ""
    """The placeholder that enumerates the parts of a join or a split."""
    optional: bool = False
    lossy: bool = False

    def inverted(self) -> Rule | None:
        """Return the inverse rule, or None for a rule that drops tensors."""
        if self.op.kind == "drop":
            return None
        if self.op.kind == "tie":  # the pattern that matched the tied name also restores it
            return replace(self, sources=self.targets, targets=self.sources, optional=True)
        return replace(self, sources=self.targets, targets=self.sources, op=inverse(self.op))


@dataclass(frozen=True, slots=True)
class MappingFile:
    """A parsed and validated mapping file.

    Attributes:
        name: The mapping's name, used in messages.
        rules: The rules, in file order.
        variables: The declared variables. Each is an integer, an expression or a lookup table.
        otherwise: What to do with tensors that match no rule: "error", "keep" or "drop".
        about: A description for users.
        stacked: A built-in mapping that may have stacked this mapping's output. If it has, a reverse mapping undoes
            it first.
        later: Built-in mappings from this mapping's output to the names of later releases. A reverse mapping first
            undoes the one whose names the checkpoint has.
    """

    name: str
    rules: tuple[Rule, ...]
    variables: Mapping[str, Any] = field(default_factory=dict)
    otherwise: Otherwise = "error"
    about: str = ""
    stacked: str = ""
    later: tuple[str, ...] = ()

    def inverted(self) -> MappingFile:
        """Return the mapping that undoes this one. Rules that drop tensors have no inverse and are omitted."""
        rules = [rule.inverted() for rule in self.rules]
        return replace(self, name=f"{self.name} backwards", rules=tuple(rule for rule in rules if rule is not None))


def shipped() -> list[str]:
    """Return the names of the built-in mapping files."""
    folder = resources.files("holdfast.ckpt") / "maps"
    return sorted(entry.name.removesuffix(".toml") for entry in folder.iterdir() if entry.name.endswith(".toml"))


def load_layout(text: str) -> MappingFile:
    """Load a mapping file.

    Args:
        text: The path of a TOML file, or the name of a built-in mapping.

    Returns:
        The validated mapping.

    Raises:
        UsageError: `text` is neither a file nor a built-in mapping.
        StorageError: The file cannot be read.
        MappingError: The file is too large or invalid.
    """
    path = parse_path(text, "--layout")
    if path.suffix.lower() == ".toml" or path.is_file() or path.is_fifo():
        with explained(path, "reading a mapping file"), path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise MappingError("the mapping file is too large", file=text, limit_bytes=FILE_BYTES_MAX)
        try:
            return parse_layout(decode(data), text)
        except InputError as error:
            raise MappingError("not TOML", file=text, reason=str(error)) from error
    known = shipped()
    if text not in known:
        near = difflib.get_close_matches(text, known, n=1)
        raise UsageError("no such mapping file or built-in mapping", layout=text, known=near or known)
    return parse_layout((resources.files("holdfast.ckpt") / "maps" / f"{text}.toml").read_text("utf-8"), text)


def parse_layout(text: str, label: str = "mapping") -> MappingFile:
    """Parse and validate the text of a mapping file.

    Args:
        text: The TOML source.
        label: The file's name in errors, and the default name of the mapping.

    Returns:
        The validated mapping.

    Raises:
        MappingError: The text is invalid. The error names the rule and the key.
    """
    value = _parse_toml(text, label)
    _known(value, ("layout", "variables", "rule"), label)
    head, variables, rules = value.get("layout", {}), value.get("variables", {}), value.get("rule", [])
    if not isinstance(head, dict) or not isinstance(variables, dict) or not isinstance(rules, list) or not rules:
        raise MappingError("a mapping file must consist of [layout], [variables] and at least one [[rule]]", file=label)
    if len(rules) > RULES_MAX:
        raise MappingError("the mapping file has too many rules", file=label, rules=len(rules))
    _known(head, ("name", "about", "otherwise", "source", "target", "stacked", "later"), label)
    otherwise = head.get("otherwise", "error")
    if otherwise not in ("error", "keep", "drop"):
        raise MappingError("otherwise must be error, keep or drop", file=label, found=otherwise)
    _check_variables(variables, label)
    parsed = tuple(_rule(item, index + 1, label, variables) for index, item in enumerate(rules))
    stacked = str(head.get("stacked", ""))
    if stacked and stacked not in shipped():
        raise MappingError("stacked must name a built-in mapping", file=label, found=stacked, known=shipped())
    later = head.get("later", [])
    if not isinstance(later, list) or any(name not in shipped() for name in later):
        raise MappingError("later must be a list of built-in mappings", file=label, known=shipped())
    return MappingFile(
        str(head.get("name", label)), parsed, variables, otherwise, str(head.get("about", "")), stacked, tuple(later)
    )


def _parse_toml(text: str, label: str) -> dict[str, Any]:
    try:
        # tomllib takes time quadratic in the parts of a dotted key.
        if not _DEEP_KEY.search(text) and not too_deep(value := tomllib.loads(text)):
            return value
    except ValueError as error:
        at = re.search(r"at line (\d+)", str(error))
        line = {"line": excerpt(text.split("\n")[int(at[1]) - 1])} if at else {}
        raise MappingError("not TOML", file=label, reason=str(error)[:200], **line) from error
    except RecursionError:
        pass
    raise MappingError(f"the TOML is nested more than {NESTING} levels deep", file=label)


def _known(value: Mapping[str, Any], known: tuple[str, ...], label: str) -> None:
    for key in value:
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            raise MappingError("unknown key", file=label, key=key, known=near or list(known))


def _check_variables(variables: Mapping[str, Any], label: str) -> None:
    if len(variables) > VARIABLES_MAX:
        raise MappingError(
            "the mapping file has too many variables", file=label, variables=len(variables), limit=VARIABLES_MAX
        )
    for name, value in variables.items():
        if isinstance(value, dict):
            _known(value, ("config", "shape", "default"), f"{label} variable {name}")
        elif isinstance(value, bool) or not isinstance(value, (int, str)):
            raise MappingError("a variable must be an integer, an expression or a table", file=label, variable=name)
        for other in names(value) if isinstance(value, str) else ():
            if other not in variables:
                raise MappingError(
                    "a variable is not declared in [variables]", file=label, variable=other, used_by=name
                )


def _rule(item: Any, number: int, file: str, variables: Mapping[str, Any]) -> Rule:
    if not isinstance(item, dict):
        raise MappingError("a rule must be a table", file=file, rule=number)
    kind = item.get("op", "rename")
    match = item.get("match")
    label = f"{file} rule {number} ({match if isinstance(match, str) else kind})"
    if not isinstance(kind, str) or kind not in KEYS:
        near = difflib.get_close_matches(str(kind), KEYS, n=1)
        raise MappingError("unknown operation", rule=label, op=kind, known=near or sorted(KEYS))
    words = KEYS[kind].split()
    _known(item, (*_RULE_KEYS, *(word.rstrip("?") for word in words)), label)
    for word in words:
        if not word.endswith("?") and word not in item:
            raise MappingError("the operation is missing a required key", rule=label, op=kind, missing=word)
    args = {key: item[key] for key in (word.rstrip("?") for word in words) if key in item}
    if match is None:
        raise MappingError("the rule has no match key", rule=label)
    sources = expand(match)
    targets = expand(item["to"]) if "to" in item else () if kind == "drop" else sources if kind in EACH else ()
    rule = Rule(
        label,
        sources,
        targets,
        Op(kind, args),
        over=str(item.get("over", "")),
        optional=_flag(item, "optional", label),
        lossy=_flag(item, "lossy", label),
    )
    _check_args(rule, variables)
    _check_sides(rule)
    why = lossy(rule.op)
    if why and not rule.lossy:
        raise MappingError(f"a rule that {why} cannot be undone: set lossy = true", rule=label)
    return rule


def _flag(item: Mapping[str, Any], key: str, label: str) -> bool:
    value = item.get(key, False)
    if not isinstance(value, bool):
        raise MappingError("the value must be true or false", rule=label, key=key, found=value)
    return value


def _check_args(rule: Rule, variables: Mapping[str, Any]) -> None:
    """Check the types of the operation's arguments, and that their variables are declared."""
    for key, value in rule.op.args.items():
        listed = value if isinstance(value, list) else [value]
        if key in ("sizes", "view", "shape", "order") and (not isinstance(value, list) or not value):
            raise MappingError("the value must be a non-empty list", rule=rule.label, key=key, found=value)
        if key == "order" and sorted(map(repr, listed)) != sorted(map(repr, range(len(listed)))):
            raise MappingError("order must list each axis exactly once", rule=rule.label, order=value)
        if key == "check" and value not in CHECKS:
            raise MappingError("check must be equal, first or mean", rule=rule.label, found=value)
        if key in ("sizes", "view", "shape", "groups", "size", "padded", "block", "parts") or (
            key == "by" and not isinstance(value, float)
        ):
            for expression in listed:
                if isinstance(expression, bool) or not isinstance(expression, (int, str)):
                    raise MappingError(
                        "the value must be an integer or an expression", rule=rule.label, key=key, found=value
                    )
                for name in sorted(names(expression) - variables.keys()):
                    raise MappingError("a variable is not declared in [variables]", rule=rule.label, variable=name)
    if rule.op.kind == "permute" and len(rule.op.args["view"]) != len(rule.op.args["order"]):
        raise MappingError("view and order have different lengths", rule=rule.label)
    powers = rule.op.args.get("powers", {})
    if not isinstance(powers, dict) or not all(isinstance(power, int) for power in powers.values()):
        raise MappingError("powers must map state names to integers", rule=rule.label, found=powers)


def _check_sides(rule: Rule) -> None:
    """Check the number of names on each side, and that both sides have the same placeholders."""
    kind, ones, others = rule.op.kind, len(rule.sources), len(rule.targets)
    several = bool(rule.over)
    if rule.over and kind not in (*JOIN, *SPLIT):
        raise MappingError("over is only valid for operations that join or split", rule=rule.label, op=kind)
    fits = (
        (kind in JOIN and others == 1 and (ones > 1 or several))
        or (kind in SPLIT and ones == 1 and (others > 1 or several))
        or (kind in EACH and ones == others)
        or (kind == "drop" and others == 0)
        or (kind == "tie" and ones == others == 1)
    )
    if not fits:
        counts = {"match": ones, "to": others}
        raise MappingError("wrong number of names for this operation", rule=rule.label, op=kind, **counts)
    if kind == "drop":
        return
    source_placeholders = [pattern.placeholders for pattern in rule.sources]
    target_placeholders = [pattern.placeholders for pattern in rule.targets]
    if rule.over:
        side = source_placeholders if kind in JOIN else target_placeholders
        if any(rule.over not in held for held in side) or any(
            rule.over in held for held in (target_placeholders if kind in JOIN else source_placeholders)
        ):
            raise MappingError(
                "over must name a placeholder that is only on the side with several tensors",
                rule=rule.label,
                over=rule.over,
            )
    plain = {rule.over}
    if len({frozenset(held - plain) for held in (*source_placeholders, *target_placeholders)}) > 1:
        raise MappingError(
            "match and to have different placeholders",
            rule=rule.label,
            match=source_placeholders,
            to=target_placeholders,
        )
    assert kind == "tie" or kind in INVERSES
