"""Lets Accelerate, which has a fixed list of device types, take its multi-GPU path on the simulated GPU."""

import torch
from accelerate import DistributedType, PartialState


def _set_device(state):
    state.device = torch.device("sim", state.local_process_index)
    torch.accelerator.set_device_index(state.device)


def install():
    """Does nothing on hardware."""
    if hasattr(torch, "sim"):
        backend = torch.distributed.get_default_backend_for_device("sim")
        PartialState._prepare_backend = lambda *_: (backend, DistributedType.MULTI_GPU)
        PartialState.set_device = _set_device
