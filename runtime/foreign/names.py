"""Finds the weights and buffers of a script's modules in the checkpoint of another framework. No I/O.

    "2.model.layers.1.mlp.up.weight"    a Trainer's entry, with its layer number
      "model.layers.1.mlp.up.weight"    the model's own name
    "net._orig_mod.model.layers.1..."   in the checkpoint: under a key, inside wrappers, or in a larger module

Invariant: all names of one module come from one key, so that a model is never mixed with a copy of it such as a moving
average.

If several keys fit a module, it gets the one of its own name. Otherwise the trained module gets the file's `model` or
`state_dict`, and a copy gets the only key that is left.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.ckpt.formats.builder import CLIENT
from holdfast.ckpt.formats.saved_values import key_of
from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.accounting import UNAVERAGED, is_of_job, is_unnamed
from holdfast.ckpt.universal.model import Checkpoint, TensorState
from holdfast.ckpt.universal.model_names import WRAPPED, renamings, unwrapped

from ..base.state.owner import MODEL_STATES, Entry
from ..base.state.script import MODEL, ScriptSetup
from ..base.state.tensor_views import arena_entry
from .choice import Chooser

TOP: Final = "."
"""The key of the tensors whose names have no prefix."""
_INSERTED: Final = frozenset(
    (*WRAPPED, "module", "_forward_module", "default", "modules_to_save", "_modules", "_parameters", "_buffers")
)
"""Components that wrappers or a pickled module add to a name, and that PEFT removes when it saves an adapter."""
_Names = dict[str, str]


@dataclass(frozen=True, slots=True)
class Matched:
    """A checkpoint, and its name for each of the owner's tensors that it has."""

    checkpoint: Checkpoint
    names: Mapping[str, str]
    ordered: Sequence[str]
    """The checkpoint's names of the parameters of all ranks, in the model's order."""
    keys: Mapping[str, str]
    """The checkpoint's key for each module."""
    unused: Sequence[str]
    """The checkpoint's tensors that are known to belong to no module of the script."""

    def value(self, name: str) -> TensorState | None:
        """Return the value of one of the owner's weights or buffers."""
        return value_of(self.checkpoint, self.names.get(name, ""))


def value_of(checkpoint: Checkpoint, name: str) -> TensorState | None:
    """Return the most precise value of a weight or buffer. Most formats do not distinguish the two."""
    found = (checkpoint.states.get((name, state)) for state in (MASTER, *MODEL_STATES, "opaque"))
    return next((tensor for tensor in found if tensor is not None), None)


def module_of(name: str, script: ScriptSetup) -> str:
    """Return the name of the module that one of the owner's tensors belongs to."""
    labels = list(script.modules) or [MODEL]
    return max((label for label in labels if name.startswith(f"{label}.")), key=len, default=labels[0])


def match(
    checkpoint: Checkpoint, entries: Sequence[Entry], own: SnapshotMetadata, script: ScriptSetup, chooser: Chooser
) -> Matched:
    """Match the weights and buffers among `entries`. Raises ConfigError if the result is ambiguous."""
    is_split = "model" in own
    order = own.get("parameter_order", "").split()
    listed = [*(entry.name for entry in entries), *script.unset_buffers]
    ours = {name: name.partition(".")[2] if is_split else name for name in listed}
    ties = own["model"]["aliases"].items() if is_split else [pair[::-1] for pair in own["origin"]["ties"]]
    modules: dict[str, _Names] = {}
    for name in (*order, *ours.values(), *(name for pair in ties for name in pair)):
        label = module_of(name, script)
        modules.setdefault(label, {})[name] = _bare(name.removeprefix(f"{label}." * (len(script.modules) > 1)))
    paths = _paths(checkpoint)
    if is_split and not is_of_job(checkpoint):
        modules = {label: _as_saved(module, renamings(own["model"]), paths) for label, module in modules.items()}
    for label, module in modules.items():  # protect() wraps a bare parameter in a module, as "value".
        if [*module.values()] == ["value"] and (key := chooser.given.get(label, label)) in paths:
            paths[f"{key}.value"] = paths[key]
    search = _Search(
        checkpoint,
        paths=paths,
        shapes={ours[entry.name]: arena_entry(entry).shape for entry in entries if entry.state == "weight"},
        trained={*order, *(ours.get(name, name) for group in own.get("groups", ()) for name in group["names"])},
    )
    keys, found = search.choose(modules, chooser)
    if len(modules) == 1 and not modules.keys() & chooser.given and (is_split or not is_from_trainer(own["origin"])):
        found |= search.submodules(next(iter(modules.values())), found)
    for alias, owner in ties:
        if shared := found.get(alias) or found.get(owner):
            found = {alias: shared, owner: shared} | found
    used = set(found.values())
    stored = list(dict.fromkeys(search.paths.values()))
    return Matched(
        checkpoint,
        names={name: found[inner] for name, inner in ours.items() if inner in found},
        ordered=[found[name] for name in order if name in found] or [n for n in stored if not n.startswith(CLIENT)],
        keys=keys,
        unused=[name for name in stored if name not in used and _is_known_unused(name, checkpoint, own)],
    )


def _bare(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _INSERTED)


def _as_saved(module: _Names, renamed: _Names, paths: _Names) -> _Names:
    """Look for each tensor under the key that the model's state_dict() gives it, if the checkpoint has that key."""
    endings = {path.split(".", depth)[-1] for path in paths for depth in range(path.count(".") + 1)}
    keys = {name: _bare(renamed[unwrapped(name)]) for name in module if unwrapped(name) in renamed}
    return module | {name: key for name, key in keys.items() if key in endings}


def _paths(checkpoint: Checkpoint) -> _Names:
    """Map the path of each tensor in the file, without wrappers, to its name in the checkpoint."""
    key = key_of(checkpoint, "model")
    stored = {name: name for name, state in checkpoint.states if state in (MASTER, *MODEL_STATES)}
    found = {_bare(name.removeprefix(CLIENT)): name for name, _ in checkpoint.states if name.startswith(CLIENT)}
    for name, owner in {**stored, **checkpoint.aliases}.items():
        if not is_unnamed(name):
            found[_bare(f"{key}.{name}".removeprefix("."))] = owner
    return found


def _is_known_unused(name: str, checkpoint: Checkpoint, own: SnapshotMetadata) -> bool:
    """A rank of a Trainer does not know the buffers of other stages, nor their parameters in a list of layers."""
    origin = own["origin"]
    if len(origin["hosted"]) == origin["units"] or name.startswith(CLIENT):
        return True
    if "model" in own:
        return any(name in group.params for group in checkpoint.groups)
    layer = next((int(part) for part in name.split(".") if part.isdecimal()), origin["units"])
    return layer in origin["hosted"] or layer >= origin["units"]


@dataclass(frozen=True, slots=True)
class _Search:
    """Looks for modules, each of which is a map from the script's names to the module's own."""

    checkpoint: Checkpoint
    paths: _Names
    shapes: Mapping[str, tuple[int, ...]]
    trained: Collection[str]

    def choose(self, modules: Mapping[str, _Names], chooser: Chooser) -> tuple[_Names, _Names]:
        """Return the key of each module, and the checkpoint's name for each of the script's."""
        under = {label: self._candidates(module, chooser.given.get(label)) for label, module in modules.items()}
        trained = {label: under[label] for label in modules if not modules[label].keys().isdisjoint(self.trained)}
        optimized = {name for group in self.checkpoint.groups for name in group.params}
        main = (TOP, key_of(self.checkpoint, "model"))
        trained = trained if len(modules) > 1 else under
        if len(trained) == 1:  # It needs its only candidate, even if the user gives that to a copy too.
            needed = {label: key for label, found in trained.items() for key in found if len(found) == 1}
            shared = {label: key for label, key in needed.items() if key in chooser.given.values()}
            chooser = replace(chooser, given={**shared, **chooser.given})
        keys = chooser.assign(
            {label: list(found) for label, found in under.items()},
            dict.fromkeys(trained, (UNAVERAGED,)),  # A stored conversion may have the average as its model.
            {label: [key for key in found if optimized & {*found[key].values()}] for label, found in trained.items()},
            dict.fromkeys(trained, main),
            {label: [key for key in found if self._is_in_model(found[key])] for label, found in trained.items()},
        )
        return keys, {name: stored for label, key in keys.items() for name, stored in under[label][key].items()}

    def submodules(self, module: _Names, found: _Names) -> _Names:
        """Find the children of a module that were saved without it, if each has tensors of its own."""
        children: dict[str, _Names] = {}
        for name, bare in module.items():
            child, _, inner = bare.partition(".")
            children.setdefault(child, {})[name] = inner
        claims = []
        for names in (names for names in children.values() if not found.keys() & names.keys()):
            candidates = list(self._candidates(names).values())
            candidates = list(filter(self._is_in_model, candidates)) or candidates
            claims += candidates if len(candidates) == 1 else []
        claimed = [stored for claim in (found, *claims) for stored in set(claim.values())]
        is_disputed = len(set(claimed)) < len(claimed)
        return {} if is_disputed else {name: stored for claim in claims for name, stored in claim.items()}

    @staticmethod
    def _is_in_model(found: _Names) -> bool:
        return not any(name.startswith(CLIENT) for name in found.values())

    def _candidates(self, module: _Names, given: str | None = None) -> dict[str, _Names]:
        """Return what the checkpoint has of a module under the `given` key, or under the keys that have most of it."""
        wanted = set(module.values())
        under: dict[str, _Names] = {}
        for path, stored in self.paths.items():
            for at in (0, *(at + 1 for at, letter in enumerate(path) if letter == ".")):
                if path[at:] in wanted:
                    under.setdefault(path[:at].removesuffix(".") or TOP, {})[path[at:]] = stored
        found = {key: {name: has[bare] for name, bare in module.items() if bare in has} for key, has in under.items()}
        if given in found:
            return {given: found[given]}
        scores = {key: (sum(self._fits(*pair) for pair in names.items()), len(names)) for key, names in found.items()}
        best = max(scores.values(), default=(0, 0))
        distinct = {tuple(found[key].items()): key for key in reversed(found) if scores[key] == best}
        is_untrained = self.trained and module.keys().isdisjoint(self.trained)
        if is_untrained and best[0] < best[1]:  # Another architecture with some of the same names.
            return {}
        return {key: names for key, names in found.items() if key in distinct.values()}

    def _fits(self, name: str, stored: str) -> bool:
        value = value_of(self.checkpoint, stored)
        return value is not None and self.shapes.get(name, value.shape) == value.shape
