"""Temporary changes to an optimizer: other parameters in its groups, and a step without the script's hooks."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, _global_optimizer_post_hooks, _global_optimizer_pre_hooks

Hook = Callable[..., Any]


@contextmanager
def with_parameters(optimizer: Optimizer, others: Mapping[nn.Parameter, nn.Parameter | None]) -> Iterator[None]:
    """Replace the parameters that are keys of `others` in the groups. None removes a parameter."""
    groups = optimizer.param_groups if others else []
    keys: tuple[str, ...] = ("params", "param_names")
    before = [(group, {key: group[key] for key in keys if key in group}) for group in groups]
    try:
        for group in groups:
            listed = [others.get(parameter, parameter) for parameter in group["params"]]
            group["params"] = [parameter for parameter in listed if parameter is not None]
            if "param_names" in group:
                named = zip(group["param_names"], listed, strict=True)
                group["param_names"] = [name for name, parameter in named if parameter is not None]
        yield
    finally:
        for group, lists in before:
            group.update(lists)


def _tables(optimizer: Optimizer) -> list[dict[int, Hook]]:
    """In the order of their calls. A wrapper that skips the constructor of Optimizer has no tables of its own."""
    own = [getattr(optimizer, name, {}) for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")]
    return [_global_optimizer_pre_hooks, *own, _global_optimizer_post_hooks]


def _of_script(table: Mapping[int, Hook]) -> dict[int, Hook]:
    ours = "holdfast.runtime."
    return {key: hook for key, hook in table.items() if not str(getattr(hook, "__module__", "")).startswith(ours)}


def script_hooks(optimizer: Optimizer) -> tuple[list[Hook], list[Hook]]:
    """Return the hooks that run before a step, and those that run after it, other than Holdfast's own."""
    hooks = [list(_of_script(table).values()) for table in _tables(optimizer)]
    return hooks[0] + hooks[1], hooks[2] + hooks[3]


@contextmanager
def without_script_hooks(optimizer: Optimizer) -> Iterator[None]:
    """Remove the hooks that script_hooks() returns, including the global ones."""
    removed = [(table, {key: table.pop(key) for key in _of_script(table)}) for table in _tables(optimizer)]
    try:
        yield
    finally:
        for table, hooks in removed:
            table.update(hooks)
