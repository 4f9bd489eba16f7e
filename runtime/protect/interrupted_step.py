"""Clears what an interrupted step leaves in a process, beyond the state that a snapshot replaces."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .. import torch_compat

_UNSUPPORTED: Final = ("DeepSpeedEngine", "FullyShardedDataParallel")


def why_not_discardable(objects: Iterable[Any]) -> str:
    """Why discard_step() is not enough for the arguments of protect(); empty if it is."""
    parts = [part for one in objects for part in (one.modules() if isinstance(one, nn.Module) else [one])]
    kinds = sorted({kind.__name__ for part in parts for kind in type(part).__mro__}.intersection(_UNSUPPORTED))
    return f"has a {kinds[0]}, which cannot discard an interrupted step" if kinds else ""


def discard_step(objects: Iterable[Any]) -> None:
    """Make the arguments of protect() ready for a new forward pass, with no gradients."""
    for one in objects:
        if isinstance(one, torch.amp.GradScaler):
            torch_compat.reset_scaler(one)
        elif isinstance(one, nn.Module):
            for part in one.modules():
                if isinstance(part, DistributedDataParallel):
                    torch_compat.reset_reducer(part)
                torch_compat.reset_fsdp(part)
            for parameter in one.parameters():
                parameter.grad = None
