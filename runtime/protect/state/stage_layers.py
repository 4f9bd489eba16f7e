"""Divides a script's stages into the layers that may be rebuilt from each other (proto/recovery/kinds.py).

    layers.3.attn.weight ─▶ the block "layers.3"     the outermost module whose name ends with a number
    embed.weight         ─▶ the stage's remainder    which resembles no other layer

A block with frozen or tied weights also belongs to the remainder, because an average must not replace those.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from holdfast.proto.recovery.kinds import Kind

from ...base.recovery.averaging import kind_of
from .param_names import Named

_BLOCK: Final = re.compile(r"(.*?)(\d+)\.")


@dataclass(frozen=True, slots=True)
class Layer:
    """A block, or the remainder of a stage."""

    path: str
    kind: str
    ranks: tuple[int, ...]


def block_of(name: str) -> str:
    """The path of the block with this tensor, or an empty string."""
    match = _BLOCK.match(name)
    return match[1] + match[2] if match else ""


def kinds_of(contents: Named, index: int, *, tied: Collection[str], has_others: bool) -> dict[str, str]:
    """Map the path of each layer of a stage to its kind. `has_others` means that further modules have tensors."""
    modules = dict(zip(contents.paths, contents.modules, strict=True))
    tied = {*tied, *(name for tie in contents.ties for name in tie)}
    blocks: dict[str, list[object]] = {}
    unique = {""}
    for name, place in (contents.parameters | contents.buffers).items():
        if (tensor := place.get()) is None:
            continue
        path = block_of(name)
        blocks.setdefault(path, []).append((name.removeprefix(path), tensor.shape, tensor.dtype))
        if path not in modules or name in tied or (name in contents.parameters and not tensor.requires_grad):
            unique.add(path)
    kinds = {
        path: str(kind_of(modules[path], tensors, f"{path.rstrip('0123456789')}.0"))
        for path, tensors in blocks.items()
        if path not in unique
    }
    if has_others or len(kinds) < len(blocks):
        kinds[f"stage {index}"] = str(Kind(block=f"stage {index}"))
    return kinds
