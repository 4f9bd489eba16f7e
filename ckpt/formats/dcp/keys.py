"""Classifies the keys of a distributed checkpoint by their paths. No I/O.

    ("model", "blocks.0.w")                       a parameter's value
    ("optim", "state", "blocks.0.w", "exp_avg")   a parameter's state, nested as get_state_dict returns it
    ("optim", "state.blocks.0.w.exp_avg")         the same, flattened as torchtitan saves it
    ("optim", "param_groups", 0, "betas")         a group's hyperparameter
    ("optim", "param_groups")                     all groups, as torch before 2.4 saves them
    ("optim", "param_groups.blocks.0.w.lr")       a hyperparameter, flattened
    ("step",)                                     one of the job's own values (a "client" value)

A subtree is an optimizer if it has a conventional name or contains both `state` and `param_groups`, because a job can
have several optimizers under any names.

Invariants: each key has exactly one meaning, and no two keys have the same one. An unrecognized key is a client value.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from ...universal.model import Role
from ..pickles.inert import with_items
from ..torch_files.optimizer import unwrapped
from ..torch_files.read import plain

ROOTS: Final = ("app", "model", "state_dict", "module", "model_state_dict")
_MODEL_KEY: Final = r"model(_state|_state_dict|_sd|_weights)?|module|state_dict"
OPTIMIZERS: Final = ("optim", "optimizer", "optimizer_state_dict", "optim_state_dict")
MASTERS: Final = ("fp32_param", "fp32", "master", "param")
WRAPPERS: Final = ("_orig_mod.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module.")
"""Name segments that torch's wrappers add to either the model's or the optimizer's names, but not both."""

Kind = Literal["value", "optim", "step", "group", "client"]
Path = tuple[Any, ...]
Hyper = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Meaning:
    """The meaning of one key. `name` is the parameter; for a hyperparameter, the parameter of its flattened group."""

    kind: Kind
    name: str
    state: str = "weight"
    role: Role = "param"
    owner: Path | None = None
    """The path of the optimizer that the key belongs to, if any."""
    number: int = -1
    """The group's index, or -1 if groups are flattened."""
    key: Path = ()
    """The hyperparameter's name, followed by the path inside it if DCP split it up."""


def client(name: str) -> Meaning:
    """Return the meaning of one of the job's own values."""
    return Meaning("client", name, "opaque", "opaque")


def classify_keys(paths: Mapping[str, Path], names: Iterable[str]) -> dict[str, Meaning]:
    """Return the meaning of each key in `names`. `paths` is DCP's planner_data, which may lack some keys."""
    full = {name: path_of(paths, name) for name in names}
    optimizers = _optimizers(full.values())
    owned = {name: _owner(path, optimizers) for name, path in full.items()}
    rooted = any(path[0] in ROOTS and len(path) > 1 for path in full.values())
    flat = not rooted and any(len(path) == 1 and "." in str(path[0]) for path in full.values())
    others = {name: path for name, path in full.items() if owned[name] is None}
    found = {name: _value(path, rooted, flat) for name, path in others.items()}
    states = (_optimizer(full[name][:at], full[name][at:], ()) for name, at in owned.items() if at is not None)
    trained = {(m.owner, unwrapped(m.name, WRAPPERS)) for m in states if m and m.name and not m.name.isdigit()}
    if root := _other_root(others.values(), found.values(), [name for _, name in trained]):
        found = {name: _below(root, path) for name, path in others.items()}
    model = {meaning.name for meaning in found.values() if meaning.kind == "value"}
    for name, at in owned.items():
        if at is not None:
            found[name] = _optimizer(full[name][:at], full[name][at:], model) or client(name)
    known, meanings = names_in(model), unique({name: found[name] for name in full})
    return {key: replace(m, name=known(m.name)) if m.owner is not None else m for key, m in meanings.items()}


def _other_root(paths: Collection[Path], meanings: Iterable[Meaning], trained: Collection[str]) -> Path:
    """Return the path of the model's state dict if it is not at a conventional one, and otherwise ().

    It is the dictionary that has all the parameters which the optimizers name. Without such names, or beside a copy of
    the model, its key decides.
    """
    conventional = {unwrapped(meaning.name, WRAPPERS) for meaning in meanings if meaning.kind == "value"}
    if conventional.intersection(trained) or len(set(trained)) < len(trained):
        return ()
    children: dict[Path, set[str]] = {}
    for path in paths:
        children.setdefault(path[:-1], set()).add(unwrapped(str(path[-1]), WRAPPERS))
    roots = [root for root, names in children.items() if root and names.issuperset(trained)]
    if not trained and sum(any("." in name for name in names) for names in children.values()) > 1:
        return ()  # There may be several models, and nothing shows that only one matters.
    if not trained or len(roots) > 1:
        roots = [root for root in roots if re.fullmatch(_MODEL_KEY, str(root[-1]))]
    return roots[0] if len(roots) == 1 and not set(roots[0]) <= set(ROOTS) else ()


def _below(root: Path, path: Path) -> Meaning:
    if path[: len(root)] != root:
        return client(".".join(map(str, path)))
    return Meaning("value", ".".join(map(str, path[len(root) :])))


def unique(meanings: Mapping[str, Meaning]) -> dict[str, Meaning]:
    """Return the meanings, with any key that repeats an earlier meaning turned into a client value."""
    seen: set[Meaning] = set()
    kept = {}
    for name, meaning in meanings.items():
        kept[name] = client(name) if meaning in seen else meaning
        seen.add(meaning)
    return kept


def path_of(paths: Mapping[str, Path], name: str) -> Path:
    """Return a key's path. If planner_data lacks it, a known first component is split off."""
    if path := paths.get(name):
        return path
    first, _, rest = name.partition(".")
    return (first, rest) if rest and first in (*ROOTS, *OPTIMIZERS) else (name,)


def _optimizers(paths: Iterable[Path]) -> set[Path]:
    """Return the paths that contain both `state` and `param_groups`."""
    states: set[Path] = set()
    groups: set[Path] = set()
    for path in paths:
        for at, part in enumerate(path):
            word = _word(part)
            if word == "param_groups" or (word and (at + 1 < len(path) or "." in str(part))):
                (states if word == "state" else groups).add(path[:at])
    return states & groups


def _owner(path: Path, optimizers: Collection[Path]) -> int | None:
    """Return the length of the prefix of `path` that names an optimizer, or None."""
    if () in optimizers and _word(path[0]):
        return 0
    return next((at for at in range(1, len(path)) if path[:at] in optimizers or path[at - 1] in OPTIMIZERS), None)


def _word(part: Any) -> str:
    """Return "state" or "param_groups" if a path component starts with it, otherwise ""."""
    word = str(part).partition(".")[0]
    return word if word in ("state", "param_groups") else ""


def _value(path: Path, rooted: bool, flat: bool) -> Meaning:
    """Classify a key outside the optimizers.

    With `rooted`, the model is under a conventional name and everything else is a client value. With `flat`, the
    parameters are at the top level, as in torchtitan, and nested keys are client values. Otherwise every key is a model
    tensor.
    """
    parts = [str(part) for part in path]
    stripped = list(parts)
    while len(stripped) > 1 and stripped[0] in ROOTS:
        stripped.pop(0)
    if (rooted and len(stripped) == len(parts)) or (flat and len(parts) > 1):
        return client(".".join(parts))
    return Meaning("value", ".".join(stripped))


def _optimizer(owner: Path, path: Path, model: Collection[str]) -> Meaning | None:
    """Classify an optimizer's key. `path` starts at `state` or `param_groups`."""
    word, dot, rest = str(path[0]).partition(".")
    if dot:  # flattened: only the model's names show where the parameter name ends
        name, key = _cut(rest, model)
        path = (word, int(name) if word == "param_groups" and name.isdigit() else name, *key)
    if path == ("param_groups",):
        return Meaning("group", "", owner=owner)
    if len(path) < 3 or path[1] == "":
        return None
    if word == "state":
        return replace(state_of(str(path[1]), ".".join(map(str, path[2:]))), owner=owner)
    if word == "param_groups":
        numbered = isinstance(path[1], int)
        name, number = ("", path[1]) if numbered else (str(path[1]), -1)
        return Meaning("group", name, owner=owner, number=number, key=tuple(path[2:]))
    return None


def _cut(text: str, model: Collection[str]) -> tuple[str, Path]:
    """Split NAME.KEY after the longest name that the model has, or else at the last dot."""
    parts = text.split(".")
    for at in range(len(parts) - 1, 0, -1):
        if ".".join(parts[:at]) in model:
            return ".".join(parts[:at]), tuple(parts[at:])
    name, _, key = text.rpartition(".")
    return name, (key,)


def state_of(name: str, state: str) -> Meaning:
    """Return the meaning of a parameter's state, given the optimizer's name for that state."""
    if state == "step":
        return Meaning("step", name, "step", "optim")
    return Meaning("optim", name, "fp32" if state in MASTERS else state, "param" if state in MASTERS else "optim")


def names_in(model: Collection[str]) -> Callable[[str], str]:
    """Return a function that maps the optimizer's parameter names to the model's, ignoring torch's wrappers."""
    bare = {unwrapped(name, WRAPPERS): name for name in model}
    clear = len(bare) == len(model)
    return lambda name: bare.get(unwrapped(name, WRAPPERS), name) if clear and name not in model else name


def assign_roles(
    meanings: Mapping[str, Meaning], trained: Collection[str], chunks: Mapping[str, int]
) -> dict[str, Meaning]:
    """Distinguish buffers and frozen parameters from trained ones, once the groups are known.

    DCP does not record the difference. FSDP shards parameters but not buffers, and layers name their parameters weight
    and bias. So a tensor in no group is frozen if it has several chunks or one of those names, and otherwise a buffer.
    """
    found = dict(meanings)
    for key, meaning in meanings.items():
        if trained and meaning.kind == "value" and meaning.name not in trained:
            frozen = chunks.get(key, 0) > 1 or meaning.name.rpartition(".")[2] in ("weight", "bias")
            state, role = ("weight", "frozen") if frozen else ("buffer", "buffer")
            found[key] = replace(meaning, state=state, role=role)  # type: ignore[arg-type]
    return found


# ---- groups ---------------------------------------------------------------------------------------------------


def groups_of(meanings: Mapping[str, Meaning], values: Mapping[str, Any]) -> dict[Path, list[tuple[Hyper, list[Any]]]]:
    """Return each optimizer's groups as (hyperparameters, parameters). `values` holds the values of the group keys.

    Flattened groups with equal hyperparameters are merged. Parameters are given as names or numbers.
    """
    found: dict[Path, dict[tuple[int, str], Hyper]] = {}
    for key, meaning in meanings.items():
        if meaning.kind != "group":
            continue
        groups = found.setdefault(meaning.owner or (), {})
        if meaning.key:
            _put(groups.setdefault((meaning.number, meaning.name), {}), meaning.key, values[key])
        else:
            groups.update({(number, ""): dict(hyper) for number, hyper in enumerate(values[key])})
    return {owner: list(_together(groups)) for owner, groups in found.items()}


def _put(hyper: Hyper, path: Path, value: Any) -> None:
    """Store `value` at `path` in nested dictionaries. _listed() turns them into lists where needed."""
    for part in path[:-1]:
        inner = hyper.setdefault(part, {})
        hyper = inner if isinstance(inner, dict) else hyper
    hyper[path[-1]] = value


def _listed(value: Any) -> Any:
    """Turn dictionaries with the keys 0, 1, 2, ... back into the lists that DCP flattened."""
    if not isinstance(value, dict):
        return value
    items = with_items(value, ((key, _listed(item)) for key, item in value.items()))
    return [items[at] for at in range(len(items))] if items and set(items) == set(range(len(items))) else items


def _together(groups: Mapping[tuple[int, str], Hyper]) -> Iterable[tuple[Hyper, list[Any]]]:
    flat: dict[str, tuple[Hyper, list[Any]]] = {}
    for (number, name), found in sorted(groups.items(), key=lambda item: item[0][0]):
        hyper = {key: _listed(value) for key, value in found.items()}
        if number >= 0:
            params = hyper.pop("params", [])
            yield hyper, list(params) if isinstance(params, (list, tuple)) else []
        else:
            key = repr(sorted((key, repr(plain(value))) for key, value in hyper.items()))
            flat.setdefault(key, (hyper, []))[1].append(name)
    yield from flat.values()


def nested(paths: Mapping[str, Path], values: Mapping[str, Any]) -> Any:
    """Rebuild the nested dictionaries and lists that the job saved from DCP's flat keys."""
    found: Hyper = {}
    for key, value in values.items():
        _put(found, paths.get(key) or (key,), value)
    return {key: _listed(value) for key, value in found.items()}
