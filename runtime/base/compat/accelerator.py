"""The accelerator of this build of torch. torch is imported only inside the function."""


def accelerator_type() -> str | None:
    """The type of accelerator that torch was built for, whether or not this host has one."""
    import torch

    accelerator = torch.accelerator.current_accelerator()
    return None if accelerator is None else accelerator.type
