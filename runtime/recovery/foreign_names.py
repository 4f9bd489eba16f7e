"""Finds the tensors of a script's model, and their optimizer state, in the checkpoint of another framework. No I/O.

    "2.model.layers.1.mlp.up.weight"    a Trainer's entry, with its layer number
      "model.layers.1.mlp.up.weight"    the model's own name
    "net._orig_mod.model.layers.1..."   in the checkpoint: inside wrappers, or an attribute of a larger module

Invariants: all names of one module get the same prefix, so that a model is never mixed with a copy of it such as a
moving average. If two prefixes fit equally well, the checkpoint is refused.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.ckpt.formats.frameworks.parameter_order import by_position, infer_owners
from holdfast.ckpt.formats.resuming import scalar_of
from holdfast.ckpt.formats.torch_files.optimizer import GUESSED, is_optimizer_state, is_trainable
from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.accounting import framework_parts, is_unnamed
from holdfast.ckpt.universal.declared_ties import with_declared_ties
from holdfast.ckpt.universal.model import Checkpoint, ParamGroup, TensorState
from holdfast.ckpt.universal.model_names import under_model_names
from holdfast.proto.errors import ConfigError

from ..state.model_configs import WRAPPED
from ..state.owner import MODEL_STATES, Entry

_INSERTED: Final = frozenset((*WRAPPED, "module", "_forward_module", "default", "modules_to_save"))
"""Components that wrappers add to a name, and that PEFT removes when it saves an adapter."""
_Numbered = list[tuple[Mapping[str, Any], list[dict[str, TensorState]]]]
"""For each optimizer group, its settings and the state of each of its unnamed parameters."""


@dataclass(frozen=True, slots=True)
class Matched:
    """A checkpoint, and its name for each of the owner's tensors that it has."""

    checkpoint: Checkpoint
    names: Mapping[str, str]
    moments: Mapping[str, Mapping[str, TensorState]]
    """The optimizer state, by the checkpoint's names."""
    unused: Sequence[str]
    """The checkpoint's weights and buffers that are known to belong to no tensor of the script."""
    why_no_optimizer: str

    @property
    def has_optimizer(self) -> bool:
        """Whether any parameter has optimizer state."""
        return bool(self.moments)

    def value(self, name: str) -> TensorState | None:
        """Return the most precise value of a weight or buffer. Most formats do not distinguish the two."""
        found = (self.checkpoint.states.get((self.names.get(name, ""), state)) for state in (MASTER, *MODEL_STATES))
        return next((tensor for tensor in found if tensor is not None), None)

    def optimizer_state(self, name: str) -> tuple[Mapping[str, TensorState], float | None]:
        """Return a parameter's state tensors and its step count."""
        return self.moments.get(self.names[name], {}), self.checkpoint.steps.get(self.names[name])

    def groups_of(self, names: Collection[str]) -> list[Mapping[str, Any]]:
        """Return the settings of the saved groups that contain any of these parameters."""
        theirs = {self.names.get(name) for name in names}
        return [group.hyper for group in self.checkpoint.groups if not theirs.isdisjoint(group.params)]


def match(
    checkpoint: Checkpoint, where: str, entries: Sequence[Entry], own: SnapshotMetadata, unset_buffers: Collection[str]
) -> Matched:
    """Match the weights and buffers among `entries`. Raises ConfigError if the result is ambiguous."""
    checkpoint = with_declared_ties(under_model_names(checkpoint))
    stored = [name for name, state in checkpoint.states if state in (MASTER, *MODEL_STATES) and not is_unnamed(name)]
    theirs = {_bare(name): owner for name, owner in (*checkpoint.aliases.items(), *zip(stored, stored, strict=True))}
    is_split, order = "model" in own, own.get("parameter_order", "").split()
    listed = [*(entry.name for entry in entries), *unset_buffers]
    ours = {name: name.partition(".")[2] if is_split else name for name in listed}
    ties = own["model"]["aliases"].items() if is_split else [pair[::-1] for pair in own["origin"]["ties"]]
    every = list(dict.fromkeys([*order, *ours.values(), *(name for pair in ties for name in pair)]))
    trained = {name for group in checkpoint.groups for name in group.params}
    found = _match_names(every, theirs, trained, where, may_strip=is_split or not is_from_trainer(own["origin"]))
    for one, other in ties:
        if name := found.get(one) or found.get(other):
            found = {one: name, other: name} | found
    names = {name: found[inner] for name, inner in ours.items() if inner in found}
    unused = [name for name in dict.fromkeys(stored) if name not in {*found.values()}]
    unused = [name for name in unused if _is_known_unused(name, checkpoint, own)]
    ordered = [found[name] for name in order if name in found] or list(dict.fromkeys(stored))
    numbered = _numbered(checkpoint)
    if numbered and (owners := _owners(numbered, checkpoint, own, names, ordered)):
        checkpoint = _named(checkpoint, numbered, owners)
    moments: dict[str, dict[str, TensorState]] = {}
    for (name, state), tensor in checkpoint.states.items():
        if tensor.role == "optim" and state not in (MASTER, "step") and not is_unnamed(name):
            moments.setdefault(name, {})[state] = tensor
    why = "whose tensors have no names and do not fit the script's groups" if numbered else "which it does not have"
    return Matched(checkpoint, names, moments, unused, why)


def _bare(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _INSERTED)


def _is_known_unused(name: str, checkpoint: Checkpoint, own: SnapshotMetadata) -> bool:
    """A rank of a Trainer does not know the buffers of other stages, nor their parameters in a list of layers."""
    origin = own["origin"]
    if len(origin["hosted"]) == origin["units"]:
        return True
    if "model" in own:
        return any(name in group.params for group in checkpoint.groups)
    layer = next((int(part) for part in name.split(".") if part.isdecimal()), origin["units"])
    return layer in origin["hosted"] or layer >= origin["units"]


def _match_names(
    ours: Sequence[str], theirs: Mapping[str, str], trained: Collection[str], where: str, *, may_strip: bool
) -> dict[str, str]:
    """Map the names of a model to the checkpoint's. With `may_strip`, it may consist of modules with own prefixes."""
    found = _with_prefix({name: _bare(name) for name in ours}, theirs, trained, where)
    if len(found) == len(ours) or not may_strip:
        return found
    modules: dict[str, dict[str, str]] = {}
    for name in ours:
        label, _, inner = _bare(name).partition(".")
        modules.setdefault(label, {})[name] = inner
    apart: dict[str, str] = {}
    for module in (module for module in modules.values() if not found.keys() & module.keys()):
        apart |= _with_prefix(module, theirs, trained, "")
    names = [*found.values(), *apart.values()]
    return found | apart if len({*names}) - len({*found.values()}) == len({*apart.values()}) else found


def _with_prefix(
    ours: Mapping[str, str], theirs: Mapping[str, str], trained: Collection[str], where: str
) -> dict[str, str]:
    """Find the prefix under which the checkpoint has the most of these names, preferring trained ones and none at all.

    If several are equally good, raises ConfigError about the checkpoint `where`. Without `where`, nothing matches.
    """
    wanted = {*ours.values()}
    under: dict[str, dict[str, str]] = {}
    for name, owner in theirs.items():
        for at in (0, *(at + 1 for at, letter in enumerate(name) if letter == ".")):
            if name[at:] in wanted:
                under.setdefault(name[:at], {})[name[at:]] = owner
    scores = {
        prefix: (len(found), any(name in trained for name in found.values()), not prefix)
        for prefix, found in under.items()
    }
    best = [prefix for prefix, score in scores.items() if score == max(scores.values())]
    if len(best) > 1 and where and len(under[best[0]]) == len(wanted) and under[best[0]] != under[best[1]]:
        raise ConfigError(
            f"{where} has the script's model under both {best[0]!r} and {best[1]!r}: keep one of them with "
            "`holdfast ckpt convert --layout`"
        )
    is_clear = best and all(under[prefix] == under[best[0]] for prefix in best)
    return {name: under[best[0]][bare] for name, bare in ours.items() if bare in under[best[0]]} if is_clear else {}


# ---- optimizer states that have numbers instead of names ----------------------------------------------------


def _numbered(checkpoint: Checkpoint) -> _Numbered:
    """Return the groups whose parameters the format's reader could not identify."""
    states: dict[str, dict[str, TensorState]] = {}
    for (name, state), tensor in checkpoint.states.items():
        states.setdefault(name, {})[state] = tensor
    groups = [group for entry in framework_parts(checkpoint, "optimizers") for group in entry.get("numbered", ())]
    found: _Numbered = [(group["hyper"], [states.get(name, {}) for name in group["params"]]) for group in groups]
    for value in filter(is_optimizer_state, (checkpoint.metadata.get("client") or {}).values()):
        for group in value["param_groups"]:
            kept = [value["state"].get(f"$key:{at!r}", value["state"].get(str(at), {})) for at in group["params"]]
            hyper = {key: one.get("$tuple") if isinstance(one, dict) else one for key, one in group.items()}
            tensors = [{key: one["$tensor"] for key, one in state.items() if _is_tensor(one)} for state in kept]
            found.append((hyper, [{key: states[name]["opaque"] for key, name in one.items()} for one in tensors]))
    return found


def _is_tensor(value: Any) -> bool:
    return isinstance(value, dict) and "$tensor" in value


def _owners(
    numbered: _Numbered, checkpoint: Checkpoint, own: SnapshotMetadata, names: Mapping[str, str], ordered: Sequence[str]
) -> list[str] | None:
    """Name the states by their position in the script's groups, as torch does, or else by the model's order."""
    weights = {name: tensor for (name, state), tensor in checkpoint.states.items() if state == "weight"}
    shapes = [
        [max((one.shape for one in state.values()), key=len, default=None) for state in states]
        for _, states in numbered
    ]
    groups = [list(dict.fromkeys(names.get(name, "") for name in group["names"])) for group in own.get("groups", ())]
    if list(map(len, groups)) == list(map(len, shapes)) and not is_from_trainer(own["origin"]):
        pairs = [pair for both in zip(groups, shapes, strict=True) for pair in zip(*both, strict=True)]
        if all(shape is None or (name in weights and weights[name].shape == shape) for name, shape in pairs):
            return [name for name, _ in pairs]
    known = [[shape for shape in group if shape is not None] for group in shapes]
    model = {
        name: weights[name].shape for name in ordered if name in weights and is_trainable(name, weights[name].dtype)
    }
    inferred = infer_owners(model, known, by_position(list(model)), by_decay=True) if known == shapes else None
    return inferred[0] if inferred else None


def _named(checkpoint: Checkpoint, numbered: _Numbered, owners: Sequence[str]) -> Checkpoint:
    """Return the checkpoint with the numbered states under the names of their `owners`."""
    states, steps, groups, names = dict(checkpoint.states), dict(checkpoint.steps), [*checkpoint.groups], iter(owners)
    for hyper, members in numbered:
        params = tuple(next(names) for _ in members)
        groups.append(ParamGroup(len(groups), hyper, params))
        for name, member in zip(params, members, strict=True):
            states |= {(name, key): replace(one, name=name, state=key, role="optim") for key, one in member.items()}
            counts = [steps.get(one.name) for one in member.values()]
            counts += [scalar_of(checkpoint, member["step"].name)] if "step" in member else []
            if (count := next((count for count in counts if count is not None), None)) is not None:
                steps[name] = count
    source = {**checkpoint.metadata.get("source", {}), "notes": [GUESSED]}
    metadata = {**checkpoint.metadata, "source": source}
    return replace(checkpoint, states=states, steps=steps, groups=tuple(groups), metadata=metadata)
