"""Finds the modules that a checkpoint has besides its model, such as an average, and presents one of them alone.

Readers keep such a module among the job's own values. Only the index changes here: no tensor is read.

A *declared* module is one that the format itself calls a module. Any other only looks like one, which is enough to
name it, choose it and carry it along, but not to refuse an export.

Invariant: a tensor is in the model, in one of other_modules(), or listed with the values that are left out.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ..formats.builder import CLIENT
from ..formats.configs import ADAPTER_CONFIG, GENERATION_CONFIG, MODEL_CONFIG
from ..snapshot_metadata import SCRIPT_VARIABLES
from ..universal.accounting import (
    AVERAGE,
    CONFIGS,
    FRAMEWORK,
    SLOTS,
    UNAVERAGED,
    Keeps,
    copied,
    framework_of,
    framework_parts,
    is_private,
    is_unnamed,
    kept,
    some,
    with_note,
)
from ..universal.errors import UsageError, ignoring_faults
from ..universal.model import Checkpoint, TensorState
from ..universal.model_names import renamed, unwrapped
from ..universal.read import Reader
from ..universal.saved_names.choice import shapes_of
from ..universal.view import is_optimizer

Module = dict[str, TensorState]
"""A module's tensors by their keys in its state dict."""
Found = Iterator[tuple[tuple[str, ...], TensorState]]

WHOLE: Final = "."
"""The name by which --module chooses a model that has no key."""
AVERAGED_COUNT: Final = "n_averaged"
"""AveragedModel's own buffer, beside its `module`."""
_CUSTOM: Final = r"(custom_checkpoint_\d+)\.pkl"
"""The file of an object that is registered with Accelerate."""
_STRUCTURE: Final = ("$tuple", "$value", "_modules", "_parameters", "_buffers")
"""Keys that are no part of a tensor's name."""


def other_modules(checkpoint: Checkpoint) -> dict[str, Module]:
    """Return the containers of weights among the job's values, by their keys."""
    containers: dict[str, Module] = {}
    for path, tensor in _saved_tensors(checkpoint):
        containers.setdefault(".".join(path[:-1] or path), {})[path[-1]] = tensor
    weights = [tensor for tensor in checkpoint.states.values() if tensor.state == "weight"]
    trained = Counter(tensor.shape for tensor in weights if tensor.role == "param")
    return {key: module for key, module in containers.items() if _is_module(module, trained)}


def _is_module(tensors: Module, trained: Counter[tuple[int, ...]]) -> bool:
    """Whether they have a layer's matrix, or the shapes of most trained weights, as an average's list has.

    A batch, a statistic or a loss's class weights have neither. Scalars, such as a norm of each weight, do not count.
    """
    floats = {name: tensor for name, tensor in tensors.items() if "F" in tensor.dtype and tensor.shape}
    if any(name.rpartition(".")[2] == "weight" and len(tensor.shape) > 1 for name, tensor in floats.items()):
        return True
    matching = (Counter(tensor.shape for tensor in floats.values()) & trained).total()
    return matching > max(2, trained.total() / 2)


def _saved_tensors(checkpoint: Checkpoint) -> Found:
    yield from _inside(checkpoint.topic("client"), (), checkpoint)
    if any(state == "extra" for _, state in checkpoint.states):
        for rank in reversed(_ranks(checkpoint)):  # An object may be on one rank only, and otherwise rank 0 decides.
            declared = {name: state for name, state in rank.get("user", {}).items() if name != SCRIPT_VARIABLES}
            yield from _inside(declared, (), checkpoint)
    for name, span in checkpoint.opaque.items():
        if (custom := re.fullmatch(_CUSTOM, name)) and isinstance(checkpoint.root, Path):
            from ..formats.torch_files.read import read_torch

            with ignoring_faults():  # The file is then named among those that are left out.
                yield from _inside(read_torch(checkpoint.root, span.file), (custom[1],), checkpoint)


def _ranks(checkpoint: Checkpoint) -> list[Any]:
    if SLOTS not in checkpoint.metadata:
        return []
    from ..formats.frameworks.job_state import ranks_of

    with Reader(checkpoint) as reader:
        return ranks_of(reader)


def _inside(value: Any, path: tuple[str, ...], checkpoint: Checkpoint) -> Found:
    """Yield each tensor outside the optimizers with its path. A pickled module counts as its state dict."""
    if tensor := _tensor(value, checkpoint):
        yield path, tensor
    elif isinstance(value, dict) and "$object" in value:
        for inner, tensor in _inside([value.get("state"), value.get("items")], (), checkpoint):
            yield (*path, ".".join(inner[1:])), tensor
    elif isinstance(value, (list, tuple)) or (isinstance(value, dict) and not (path and _is_optimizer(value))):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if key != "loops":  # Lightning's have the state of its metrics.
                yield from _inside(item, path if key in _STRUCTURE else (*path, str(key)), checkpoint)


def _tensor(value: Any, checkpoint: Checkpoint) -> TensorState | None:
    from ..formats.frameworks.job_state import TensorName
    from ..formats.torch_files.read import Stored

    match value:
        case {"$tensor": str(name)}:
            return checkpoint.states.get((name, "opaque"))
        case TensorName(name=name, state=state):
            return checkpoint.states.get((name, state))
        case Stored():
            return TensorState(CLIENT, "opaque", value.dtype, value.shape, value.slabs(), "opaque")
    return None


def _is_optimizer(value: Mapping[Any, Any]) -> bool:
    return any(str(key).partition(".")[0] == "param_groups" for key in value)


def protected_copies(checkpoint: Checkpoint) -> tuple[str, dict[str, Module]]:
    """Return the name of the only module that a job has trained, and the copies of it that it has protected too.

    The result is ("", {}) unless the job has such copies, and no further module with parameters.
    """
    tops = {name.partition(".")[0] for group in checkpoint.groups for name in group.params}
    ranks = _ranks(checkpoint) if len(tops) == 1 else []
    paths = {path for meta in ranks if "pipeline" not in meta for path in meta.get("paths", [""])[0].split("\n")}
    if "" in paths or not tops & paths:
        return "", {}
    (trained,) = tops
    weights = {tensor.name: tensor for tensor in checkpoint.states.values() if tensor.state == "weight"}
    weights |= {alias: weights[owner] for alias, owner in checkpoint.aliases.items() if owner in weights}
    modules: dict[str, Module] = {}
    for name, tensor in weights.items():
        label, _, inner = name.partition(".")
        modules.setdefault(label, {})[_bare(inner)] = tensor
    model = modules.pop(trained, {})
    return (trained, modules) if modules and all(one.keys() == model.keys() for one in modules.values()) else ("", {})


def lost_modules(checkpoint: Checkpoint, keeps: Keeps, *, only_declared: bool = False) -> list[str]:
    """Describe the modules besides the model that a target has no place for."""
    trained, lost = ("", {}) if keeps.optimizer else protected_copies(checkpoint)
    if others := other_modules(checkpoint):
        written = {tensor.key for tensor in kept(checkpoint, keeps)}
        files = {name.removesuffix(".pkl") for name in copied(checkpoint, keeps)}
        for key, module in others.items():
            is_kept = key.partition(".")[0] in files or all(tensor.key in written for tensor in module.values())
            if not is_kept and (not only_declared or _is_declared(checkpoint, key)):
                lost[key] = module
    if not lost:
        return []
    listed = some(f"{key} ({len(module)} tensors)" for key, module in lost.items())
    model = trained or _model_key(checkpoint) or WHOLE
    advice = f"`export --module NAME` writes one of them, and `--module {model}` the model"
    return [f"weights besides the model's are left out: {listed}; {advice}"]


def _is_declared(checkpoint: Checkpoint, key: str) -> bool:
    """Whether it is a pickled module, or the average of a callback of Lightning."""
    match checkpoint.topic("client").get(key):
        case {"$object": _, "state": {"_modules": _}}:
            return True
    return key in (AVERAGE, UNAVERAGED) or (SLOTS in checkpoint.metadata and key.startswith("trainer.averages."))


def with_other_modules(checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint with the other modules among its weights, as MODULE.NAME."""
    added = {tensor.key: tensor for tensor in _as_weights(other_modules(checkpoint))}
    return replace(checkpoint, states=added | dict(checkpoint.states))


def _as_weights(modules: Mapping[str, Module]) -> Iterator[TensorState]:
    for key, module in modules.items():
        for name, tensor in module.items():
            yield replace(tensor, name=f"{key}.{name}", state="weight", role="param")


def chosen_module(checkpoint: Checkpoint, key: str) -> Checkpoint:
    """Return the model itself, another module or a submodule, as if nothing else had been saved.

    Raises:
        UsageError: No module has this key.
    """
    own = _model_key(checkpoint)
    if own == UNAVERAGED:  # The file has the average under "state_dict".
        key = re.sub(r"^state_dict(?=\.|$)", AVERAGE, key)
    others = other_modules(checkpoint)
    # DCP's reader takes every tensor below a key such as "app" for the model's.
    paths = checkpoint.topic("source").get("key_layout", {}).get("elsewhere", {}).get("weight", {})
    alone = _without_values(checkpoint)
    if key == WHOLE or (key == own and not paths):
        return with_note(alone, f"left out by --module: {some(others)}") if others else alone

    def full_name(name: str) -> str:
        return unwrapped(".".join(map(str, paths.get(name) or filter(None, [own, name]))))

    values = {t.key: t for t in alone.states.values() if not (is_optimizer(t) or is_unnamed(t.name))}
    model = renamed(replace(alone, states=values, groups=(), steps={}), full_name)
    tensors = [*model.states.values(), *_as_weights(others)]
    names = [*(tensor.name for tensor in tensors), *model.aliases]
    places = (key, f"{own.rpartition('.')[0]}.{key}", f"{own}.{key}")
    prefix = next((f"{place}." for place in places if any(name.startswith(f"{place}.") for name in names)), "")
    if not prefix:
        parts = sorted({name.partition(".")[0] for name, _ in values if "." in name})
        known = some(dict.fromkeys([own or WHOLE, *others, *parts]))
        raise UsageError("--module names no module of the checkpoint", module=key, known=known)
    if f"{prefix}{AVERAGED_COUNT}" in names and any(name.startswith(f"{prefix}module.") for name in names):
        prefix += "module."
    # A tensor that is tied across modules is stored under another module's name.
    foreign = {alias: owner for alias, owner in model.aliases.items() if not owner.startswith(prefix)}
    tensors += [replace(t, name=alias) for alias, owner in foreign.items() for t in tensors if t.name == owner]
    states = {tensor.key: tensor for tensor in tensors if tensor.name.startswith(prefix)}
    aliases = {
        alias: owner for alias, owner in model.aliases.items() if alias.startswith(prefix) and alias not in foreign
    }
    found = renamed(replace(model, states=states, aliases=aliases), lambda name: name.removeprefix(prefix))
    if left := [tensor.name for tensor in tensors if not tensor.name.startswith(prefix)]:
        found = with_note(found, f"left out by --module: {some(dict.fromkeys(left))}")
    return _with_own_config(found, checkpoint, prefix, is_part=bool(states.keys() & model.states.keys()))


def _model_key(checkpoint: Checkpoint) -> str:
    """Return the key under which the job saved its model, or "" if the format has none."""
    source = checkpoint.topic("source")
    match source:
        case {"key_layout": {"model": list(path)}}:
            return ".".join(map(str, path))
        case {"keys": {"model": str(key)}}:
            return key
    if framework_of(checkpoint) == "lightning" and AVERAGE in checkpoint.topic("client"):
        return UNAVERAGED
    return {"deepspeed": "module", "lightning": "state_dict"}.get(str(source.get("framework")), "")


def _without_values(checkpoint: Checkpoint) -> Checkpoint:
    metadata = {topic: value for topic, value in checkpoint.metadata.items() if topic not in ("client", SLOTS)}
    opaque = {name: span for name, span in checkpoint.opaque.items() if not re.fullmatch(_CUSTOM, name)}
    states = {key: tensor for key, tensor in checkpoint.states.items() if not is_private(tensor)}
    return replace(checkpoint, states=states, metadata=metadata, opaque=opaque)


def _with_own_config(module: Checkpoint, source: Checkpoint, prefix: str, *, is_part: bool) -> Checkpoint:
    """The model's configuration may also describe a part of it or its average, but not a module with other names."""
    models = framework_parts(source, "models")
    entry = next((entry for entry in models if entry.get("prefix") == prefix), {})
    metadata = dict(module.metadata)
    if FRAMEWORK in metadata:
        metadata[FRAMEWORK] = {**module.topic(FRAMEWORK), "models": [{**entry, "prefix": ""}]}
    further = tuple(str(entry["prefix"]) for entry in models if entry.get("prefix"))
    expected = {_bare(name) for name in shapes_of(source) if not name.startswith(further)}
    own = set(map(_bare, [*shapes_of(module), *module.aliases]))
    if is_part and not entry:
        return replace(module, metadata=metadata)
    if own & expected and "config" not in entry:
        found = replace(module, metadata=metadata)
        lacking = sorted(expected - own)
        return with_note(found, f"the module lacks tensors that the model has: {some(lacking)}") if lacking else found
    metadata = {topic: value for topic, value in metadata.items() if topic not in CONFIGS}
    metadata |= {"model_config": entry["config"]} if "config" in entry else {}
    configs = (MODEL_CONFIG, ADAPTER_CONFIG, GENERATION_CONFIG)
    return replace(
        module, metadata=metadata, opaque={name: s for name, s in module.opaque.items() if name not in configs}
    )


def _bare(name: str) -> str:
    return unwrapped(name).removeprefix("module.")
