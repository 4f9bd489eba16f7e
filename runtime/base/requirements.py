"""Checks the installed libraries when a feature starts in a rank, and warns once about an untested version."""

import functools
import os
from collections.abc import Collection, Iterable

import torch

from holdfast.proto import env
from holdfast.proto.log import terminal

from .compat.library import Library
from .compat.torch_table import TORCH


def require(library: Library, feature: str, classes: Collection[str] | None = None) -> None:
    """Raise ConfigError if `library` lacks a private name that `feature` needs. See Library.missing().

    The search takes milliseconds, so a recovery repeats it only for an untested version, which another host may have.
    """
    is_replacement = os.environ.get(env.INCARNATION, "0") != "0"
    if not is_replacement or library.warning():
        library.require(feature, classes)
    launcher_has_warned = library is TORCH and env.AGENT in os.environ
    if not launcher_has_warned and (warning := library.warning()):
        warn_at_start(warning)


def torch_classes_in(objects: Iterable[object]) -> set[str]:
    """The names of torch's classes of which the objects, their submodules or their tensors are instances."""
    kinds: set[type] = set()
    for value in objects:
        kinds.add(type(value))
        if isinstance(value, torch.nn.Module):
            buffers = torch.nn.Module.buffers(value)  # Megatron reuses that name.
            kinds.update(map(type, (*value.modules(), *value.parameters(), *buffers)))
    return {base.__name__ for kind in kinds for base in kind.__mro__ if base.__module__.startswith("torch.")}


def warn_at_start(warning: str) -> None:
    """Warn once in a job, from the first process of rank 0."""
    if os.environ.get("RANK", "0") == "0" and os.environ.get(env.INCARNATION, "0") == "0":
        _warn_once(warning)


@functools.cache
def _warn_once(warning: str) -> None:
    terminal.warning(f"warning: {warning}")
