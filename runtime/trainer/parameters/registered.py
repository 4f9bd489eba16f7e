"""Lists a module's tensors by the paths under which they are registered. That path is a tensor's identity.

Invariant: nothing here calls state_dict(), in which wrappers and hooks may rename, drop and add keys.
"""

import torch
from torch import nn


def buffer_places(module: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and the key of each persistent buffer."""
    return {
        f"{path}.{key}" if path else key: (part, key)
        for path, part in module.named_modules()
        for key, buffer in part._buffers.items()
        if buffer is not None and key not in part._non_persistent_buffers_set
    }


def persistent_buffers(module: nn.Module) -> list[tuple[str, torch.Tensor]]:
    """Return each persistent buffer once, with its first name."""
    first: dict[int, tuple[str, torch.Tensor]] = {}
    for name, (part, key) in buffer_places(module).items():
        buffer = getattr(part, key)  # TorchScript has no get_buffer().
        first.setdefault(id(buffer), (name, buffer))
    return list(first.values())


def tensors_of(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return a layer's weights and persistent buffers, under the names that they have in snapshots."""
    return dict([*module.named_parameters(), *persistent_buffers(module)])


def missing_from(layers: list[nn.Module], module: nn.Module) -> list[str]:
    """Return the weights and persistent buffers of `module` that tensors_of() finds in none of the `layers`."""
    listed = {id(tensor) for layer in layers for tensor in tensors_of(layer).values()}
    registered = [*nn.Module.named_parameters(module), *persistent_buffers(module)]
    return [name for name, tensor in registered if id(tensor) not in listed]
