"""A checkpoint of `Trainer(model=...)` under the model's own tensor names.

Training stores a tensor as "LAYER.name", and a tensor that several layers use once for each of them. Without the layer
numbers and torch's wrappers, and after the renamings of the model's hooks, the names are those of its `state_dict()`.
The files are not touched: only the index is renamed.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from .errors import CorruptError
from .model import Checkpoint, TensorState

MODEL_NAMES: Final = "model_names"
"""A metadata topic. Its "aliases" map the additional names of each tied tensor to its first name. Its optional
"renamed" has a line for each tensor that state_dict() calls differently: the name, a tab, and that key."""
WRAPPED: Final = frozenset(("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"))
"""The attributes under which torch's wrappers hold a module."""
_HIDDEN: Final = WRAPPED - {"_orig_mod"}
"""Those that state_dict() omits."""


def unwrapped(name: str, wrappers: frozenset[str] = WRAPPED) -> str:
    """The name that a tensor or module would have without torch's wrappers."""
    return ".".join(part for part in name.split(".") if part not in wrappers)


def renamed(checkpoint: Checkpoint, new: Callable[[str], str]) -> Checkpoint:
    """The checkpoint with a new name for each parameter. No two may get the same one."""
    tensors = [replace(tensor, name=new(tensor.name)) for tensor in checkpoint.states.values()]
    return replace(
        checkpoint,
        states={tensor.key: tensor for tensor in tensors},
        aliases={new(alias): new(owner) for alias, owner in checkpoint.aliases.items()},
        groups=tuple(replace(group, params=tuple(map(new, group.params))) for group in checkpoint.groups),
        steps={new(name): step for name, step in checkpoint.steps.items()},
        copies={(new(key[0]), key[1]): slabs for key, slabs in checkpoint.copies.items() if key in checkpoint.states},
    )


def renamings(topic: Mapping[str, Any]) -> dict[str, str]:
    """The "renamed" tensors of a MODEL_NAMES topic."""
    lines = (line.partition("\t") for line in str(topic.get("renamed", "")).splitlines())
    return {name: key for name, _, key in lines if key}


def has_layer_numbers(checkpoint: Checkpoint) -> bool:
    """Whether the names are a model's own with layer numbers before them."""
    # Earlier releases merged such checkpoints without the topic. A Hugging Face model's own names have no such prefix.
    is_merge = {"merge", "model_config"} <= checkpoint.metadata.keys()
    numbered = (name.partition(".")[0].isdigit() for name, _ in checkpoint.states)
    return MODEL_NAMES in checkpoint.metadata or (is_merge and all(numbered))


def under_model_names(checkpoint: Checkpoint, *, hooks: bool = True, compiled: bool = True) -> Checkpoint:
    """The checkpoint with the model's own names; unchanged if `Trainer(model=...)` did not write it.

    Without `hooks`, the names are the paths under which the tensors are registered. Without `compiled`, they are
    those of a model whose blocks are not wrapped by torch.compile().

    Raises:
        CorruptError: The table of aliases is malformed.
    """
    if not has_layer_numbers(checkpoint):
        return checkpoint
    topic = checkpoint.metadata.get(MODEL_NAMES, {"aliases": {}})
    aliases = topic.get("aliases") if isinstance(topic, dict) else None
    if not isinstance(aliases, dict) or not all(isinstance(owner, str) for owner in aliases.values()):
        raise CorruptError("the model's tensor names cannot be read", topic=MODEL_NAMES)

    keys = renamings(checkpoint.topic(MODEL_NAMES)) if hooks else {}

    def saved(path: str) -> str:
        return unwrapped(keys.get(unwrapped(path), path), _HIDDEN if compiled else WRAPPED)

    def own(name: str) -> str:
        layer, _, rest = name.partition(".")
        return saved(aliases.get(rest, rest)) if layer.isdigit() else name

    states: dict[tuple[str, str], TensorState] = {}
    for (name, state), tensor in checkpoint.states.items():
        states.setdefault((own(name), state), replace(tensor, name=own(name)))
    seen: set[str] = set()
    groups = []
    for group in checkpoint.groups:
        groups.append(replace(group, params=tuple(n for n in dict.fromkeys(map(own, group.params)) if n not in seen)))
        seen.update(groups[-1].params)
    names = {name for name, _ in states}
    return replace(
        checkpoint,
        states=states,
        groups=tuple(groups),
        steps={own(name): step for name, step in checkpoint.steps.items()},
        aliases={saved(alias): saved(owner) for alias, owner in aliases.items() if saved(owner) in names},
        metadata={key: value for key, value in checkpoint.metadata.items() if key != MODEL_NAMES},
    )
