"""The accelerator of this build of torch. torch is imported only inside a function."""

from collections.abc import Mapping


def accelerator_type() -> str | None:
    """The type of accelerator that torch was built for, whether or not this host has one."""
    import torch

    accelerator = torch.accelerator.current_accelerator()
    return None if accelerator is None else accelerator.type


def has_one_queue(environment: Mapping[str, str]) -> bool:
    """Whether the kernels of all CUDA streams run in the order of their launches, as Megatron demands."""
    return environment.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1"
