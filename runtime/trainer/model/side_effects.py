"""Side effects of a block's call, captured where the block runs and replayed on the stages that skip it.

Besides its return value a block can hand out tensors through forward hooks of its submodules (transformers collects
router logits that way), through attributes of modules (`self.aux_loss = ...`), and by writing to a dictionary, list or
object that it is passed. The trace refuses a tensor that leaves a block in any other way.
"""

from collections.abc import Callable, Collection, Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from .nested_tensors import SCALARS, tensors_in
from .traced_layout import ModelParts

Effects = dict[str, Any]
Places = Collection[tuple[str, str]]
"""Attributes of modules, as (module path, name)."""


class ObservingHook(partial[None]):
    """A forward hook of Holdfast's own. It hands out no tensor, so it must not change what the trace has numbered."""


def has_hooks(module: nn.Module) -> bool:
    """Whether the module has a forward hook other than Holdfast's own."""
    return not all(isinstance(hook, ObservingHook) for hook in module._forward_hooks.values())


@contextmanager
def capture(parts: ModelParts, block: str, arguments: Sequence[Any], *, hooks: bool) -> Iterator[Effects]:
    """Record what the block does inside the `with` statement. The result is filled in when the statement ends."""
    calls: list[Any] = []
    hooked = [module for module in parts.inner[block][1:] if has_hooks(module)] if hooks else []
    handles = [module.register_forward_hook(partial(_record, calls, parts.paths[id(module)])) for module in hooked]
    before = {index: dict(held) for index, held in _containers(arguments)}
    lists = {index: list(value) for index, value in enumerate(arguments) if isinstance(value, list)}
    effects: Effects = {"hooks": calls}
    try:
        yield effects
    finally:
        for handle in handles:
            handle.remove()
    effects["written"], effects["removed"] = {}, {}
    for index, held in _containers(arguments):
        if written := {key: value for key, value in held.items() if before[index].get(key, held) is not value}:
            effects["written"][index] = written
        if removed := [key for key in before[index] if key not in held]:
            effects["removed"][index] = removed
    effects["lists"] = {i: arguments[i] for i, old in lists.items() if [*map(id, old)] != [*map(id, arguments[i])]}


def _record(calls: list[Any], path: str, module: nn.Module, inputs: Any, output: Any) -> None:
    calls.append((path, inputs, output))


def _containers(arguments: Sequence[Any]) -> Iterator[tuple[int, MutableMapping[Any, Any]]]:
    """Mappings among the arguments, and the attributes of plain objects among them."""
    for index, value in enumerate(arguments):
        if isinstance(value, MutableMapping):
            yield index, value
        elif hasattr(value, "__dict__") and not callable(value) and not isinstance(value, torch.Tensor):
            yield index, vars(value)


def noting_attributes(
    parts: ModelParts, block: str, forward: Callable[..., Any], found: list[tuple[str, str]]
) -> Callable[..., Any]:
    """Wrap a block's `forward`, so that it adds the attributes that it sets to `found`."""
    modules = [*parts.inner[block], *parts.outer]

    def run(*args: Any, **kwargs: Any) -> Any:
        before = [dict(vars(module)) for module in modules]
        result = forward(*args, **kwargs)
        changed = [
            (parts.paths[id(module)], name)
            for module, old in zip(modules, before, strict=True)
            for name, value in vars(module).items()
            if old.get(name, old) is not value and (isinstance(value, SCALARS) or any(True for _ in tensors_in(value)))
        ]
        found.extend(place for place in changed if place not in found)
        return result

    return run


def read_attributes(parts: ModelParts, attributes: Places) -> dict[tuple[str, str], Any]:
    """Return the current values of those `attributes` that exist."""
    held = {(path, name): vars(parts.modules[path]) for path, name in attributes}
    return {place: values[place[1]] for place, values in held.items() if place[1] in values}


def replay(parts: ModelParts, effects: Effects, arguments: Sequence[Any], unknown: object) -> None:
    """Apply captured effects. Values that are `unknown` could not be described, and are left as they are."""
    for path, inputs, output in effects["hooks"]:
        module = parts.modules[path]
        for number, hook in list(module._forward_hooks.items()):
            keywords: tuple[Any, ...] = ({},) if number in module._forward_hooks_with_kwargs else ()
            hook(module, inputs, *keywords, output)
    for (path, name), value in effects["attributes"].items():
        if value is not unknown:
            vars(parts.modules[path])[name] = value
    for index, held in _containers(arguments):
        held.update({key: value for key, value in effects["written"].get(index, {}).items() if value is not unknown})
        for key in effects["removed"].get(index, ()):
            held.pop(key, None)
    for index, members in effects["lists"].items():
        arguments[index][:] = members
