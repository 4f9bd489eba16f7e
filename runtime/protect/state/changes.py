"""Detects what a script changes outside its optimizer steps: during training, and between a restore and its loop."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob

from ...base.snapshot.mutation_check import Watch
from ...base.state.digest import digest
from ...base.state.dtensor import local_of
from ...base.state.owner import MODEL_STATES, StateOwner
from .modes import Modes
from .module_flags import Flags

MODES: Final = "what train() and eval() change"


class ParameterChanges:
    """The parameters that change although no optimizer trains them. `moving` has their names."""

    def __init__(self) -> None:
        self.moving: set[str] = set()
        self.reset({})

    def reset(self, untrained: Mapping[str, torch.Tensor]) -> None:
        """Watch these parameters, and ignore the writes to them so far."""
        self._untrained = untrained
        self._versions = {name: parameter._version for name, parameter in untrained.items()}

    def found_more(self) -> bool:
        """Update `moving`, and return whether it has grown."""
        before = self._versions
        self.reset(self._untrained)
        if self._versions == before:
            return False
        new = {name for name, version in self._versions.items() if version != before[name]} - self.moving
        self.moving |= new
        return bool(new)


class SetupChanges:
    """Remembers the state as it was loaded, to find what a restarted script changes before its loop resumes."""

    def __init__(
        self, owner: StateOwner, tensors: Watch, flags: list[Flags], weights: Callable[[], list[Any]], modes: Modes
    ) -> None:
        """`weights` returns the unsharded parameters. FSDP2 moves the others by itself, at its first forward."""
        self._owner = owner
        self._tensors = tensors
        self._weights = weights
        self._modes = modes
        self._loaded = self._fingerprints()
        self._flags = [(one, one.capture()) for one in flags]

    def names(self) -> list[str]:
        """Return the names of the tensors and objects that have changed. Flags are reset immediately."""
        for flags, loaded in self._flags:
            flags.restore(loaded)
        others = [name for name, now in self._fingerprints().items() if now != self._loaded.get(name)]
        return [*others, *sorted(self._tensors.changed())]

    def include(self, name: str, state: Any) -> bool:
        """Whether the state of this protected object has changed."""
        return self._loaded.get(name) != _fingerprint(state)

    def _fingerprints(self) -> dict[str, tuple[str, int]]:
        entries = self._owner.entries()
        buffers = [entry.tensor for entry in entries if entry.state == "buffer"]
        metadata = self._owner.metadata()
        parts = {**metadata["user"], "optimizer settings": metadata["groups"], "extra state": metadata["extra"]}
        parts |= {"buffers of modules": buffers, "waiting gradients": metadata["gradients"]}
        # A Watch sees only writes to the tensors that it holds.
        moments = [(e.name, e.state, e.tensor.data_ptr()) for e in entries if e.state not in MODEL_STATES]
        parts["optimizer state"] = [repr(moments), metadata["scalars"]]
        parts["weights"] = [parameter.data_ptr() for parameter in self._weights()]
        parts[MODES] = [metadata["modes"], [local_of(parameter).detach() for parameter in self._modes.weights()]]
        return {name: _fingerprint(value) for name, value in parts.items()}


def _fingerprint(value: Any) -> tuple[str, int]:
    """Return a value that is equal for equal metadata, and is unaffected by later changes to `value`."""
    encoded, tensors = blob.encode(value, is_tensor=lambda each: isinstance(each, torch.Tensor))
    return repr(encoded), digest([(path, "", tensor) for path, tensor in tensors])
