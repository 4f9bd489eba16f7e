"""What a stage tells the next one about a microbatch, besides the tensors themselves."""

import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

import torch

from .nested_tensors import Description
from .partial_forward import memory_of, version
from .traced_layout import Key


@dataclass(frozen=True, slots=True)
class StageHeader:
    """The first tensor that a stage sends."""

    notes: list[Description]
    keys: list[Key] | None = None
    """The tensors that follow, or None for those that the trace lists."""
    copies: dict[Key, list[Key]] = field(default_factory=dict)
    outdated: list[Key] = field(default_factory=list)
    """For these two, see SeparatedViews."""

    def encoded(self) -> torch.Tensor:
        """Return it as bytes on the host, so that neither stage waits for its device."""
        text = json.dumps([self.notes, self.keys, self.copies, self.outdated], separators=(",", ":"))
        return torch.frombuffer(bytearray(text, "ascii"), dtype=torch.uint8)

    @staticmethod
    def decoded(tensor: torch.Tensor) -> StageHeader:
        """Undo encoded()."""
        return StageHeader(*json.loads(tensor.numpy().tobytes()))


class SeparatedViews:
    """Views of one memory may become copies between two layers. A write to one of them then misses the others.

    The trace refuses this in advance. This class finds it in a microbatch that has left the trace.
    """

    def __init__(self, handover: StageHeader, received: Mapping[Key, torch.Tensor]) -> None:
        self.copies = dict(handover.copies)
        """A tensor -> the others that had its memory."""
        self._outdated = {*handover.outdated}
        self._versions = {key: (tensor, version(tensor)) for key, tensor in received.items()}

    def note(self, before: Mapping[Key, torch.Tensor], after: Mapping[Key, torch.Tensor]) -> None:
        """Record that the tensors `before` are replaced by the tensors `after`, some of which may be copies."""
        self._outdated.update(filter(self.is_outdated, self.copies))
        groups: defaultdict[int, list[Key]] = defaultdict(list)
        for key, tensor in before.items():
            groups[memory_of(tensor)].append(key)
        for keys in (keys for keys in groups.values() if len(keys) > 1):
            shared = sorted({*keys}.union(*(self.copies.get(key, ()) for key in keys)))
            self.copies |= dict.fromkeys(shared, shared)
        self._versions = {key: (after[key], version(after[key])) for key in self.copies if key in after}

    def is_outdated(self, key: Key) -> bool:
        """Whether a write to a former view has missed this tensor."""
        if key in self._outdated or key not in self._versions:
            return key in self._outdated
        own = memory_of(self._versions[key][0])
        others = (self._versions[other] for other in self.copies.get(key, ()) if other in self._versions)
        return any(version(tensor) != old and memory_of(tensor) != own for tensor, old in others)
