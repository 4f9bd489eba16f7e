"""What a script's stages store if they may be rebuilt: their gradients' norms, and which layers were rebuilt."""

from collections.abc import Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from holdfast.proto.recovery.neighbours import NeighbourOptions

from ...base.recovery.boosts import Boosts
from ...base.state.dtensor import local_of
from ...base.state.step_hooks import before_step
from .adapters import Implicit
from .script_state import ScriptState
from .stage_layers import block_of


class RebuildRecord(Implicit):
    """Measures the gradients that each update uses, and raises the learning rate of rebuilt layers."""

    def __init__(self, state: ScriptState, paths: list[str]) -> None:
        """`paths` are those of the layers of all stages."""
        self._paths = paths
        self._parts = {name: part for name, part in state.updated_parts().items() if block_of(name) in paths}
        self._norms: dict[str, torch.Tensor] = {}
        masters: dict[int, list[torch.Tensor]] = {}
        for name, part in self._parts.items():
            assert part.master is not None
            masters.setdefault(paths.index(block_of(name)), []).append(part.master)
        self.handles = [before_step(optimizer, self._measure) for optimizer in state.optimizers]
        self._boosts = Boosts(state.optimizers, masters, NeighbourOptions(), lambda: state.step)
        self.handles += self._boosts.handles

    def _measure(self, optimizer: Optimizer, *_: object) -> None:
        """A block that a step skips keeps its last norm. This does not wait for the device."""
        updated = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        for name, part in self._parts.items():
            gradient = part.master.grad if part.master is not None and id(part.master) in updated else None
            if gradient is not None:
                own = part.of(local_of(gradient.coalesce().values() if gradient.is_sparse else gradient))
                self._norms[name] = torch.linalg.vector_norm(own, dtype=torch.promote_types(own.dtype, torch.float32))

    def state_dict(self) -> dict[str, Any]:
        """The norm and the size of this rank's part of each gradient, and the step of each layer's last rebuild."""
        names = [name for name in self._parts if name in self._norms]
        return {
            "names": "\n".join(names),
            "sizes": torch.tensor([self._parts[name].weight.numel() for name in names]),
            "norms": torch.stack([self._norms[name] for name in names]) if names else torch.zeros(0),
            "rebuilt": {self._paths[layer]: step for layer, step in self._boosts.since.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The state may be that of other stages."""
        norms = dict(zip(state["names"].splitlines(), state["norms"], strict=True))
        devices = {name: part.master.device for name, part in self._parts.items() if part.master is not None}
        self._norms = {name: norms[name].to(device) for name, device in devices.items() if name in norms}
        rebuilt = state["rebuilt"]
        self._boosts.since = {layer: rebuilt[path] for layer, path in enumerate(self._paths) if path in rebuilt}
