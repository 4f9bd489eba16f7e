"""What the agent knows about this host's GPUs. It has never run on hardware.

Invariant: nothing here initialises the driver. NVML reads the GPUs without creating a context.
"""

import warnings
from collections.abc import Mapping
from typing import Final

from holdfast.runtime.base.compat import features
from holdfast.runtime.base.compat.accelerator import accelerator_type
from holdfast.runtime.base.compat.torch_table import TORCH

VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
UUID_PREFIXES: Final = ("GPU-", "MIG-")


def check_gpu_names() -> None:
    """Raise ConfigError if torch lacks a private name for counting the GPUs that it was built for."""
    import torch

    if torch.version.hip or torch.version.cuda:
        TORCH.require(features.AMD_GPUS if torch.version.hip else features.NVIDIA_GPUS)


def gpu_count() -> int:
    """The number of GPUs that this host's ranks can see, or 0 if there are none or they cannot be counted."""
    import torch

    accelerator = accelerator_type()
    if accelerator is None:
        return 0
    if accelerator != "cuda":
        return int(torch.get_device_module(accelerator).device_count()) if accelerator != "xpu" else 0
    # torch.cuda.device_count() falls back to the driver where the management library fails, as XPU's always does.
    count = torch.cuda._device_count_amdsmi if torch.version.hip else torch.cuda._device_count_nvml
    with warnings.catch_warnings(action="ignore"):
        return max(0, int(count()))


def nvml_name(index: int, environment: Mapping[str, str]) -> str:
    """NVML's index or UUID of the GPU that is number `index` for a process with this environment."""
    visible = environment[VISIBLE].split(",") if VISIBLE in environment else []
    return visible[index].strip() if index < len(visible) else str(index)


def gpu_names(environment: Mapping[str, str]) -> list[str]:
    """A name for each GPU that this host's ranks can see: its UUID where NVML has one, otherwise its index."""
    import torch

    names = [nvml_name(index, environment) for index in range(gpu_count())]
    read_uuids = torch.cuda._raw_device_uuid_nvml if names and torch.version.cuda else None
    with warnings.catch_warnings(action="ignore"):
        uuids = {str(index): uuid for index, uuid in enumerate((read_uuids and read_uuids()) or ())}
    return [uuids.get(name, name) for name in names]


def place_variables(local_rank: int, agent_environment: Mapping[str, str], *, virtual: bool) -> dict[str, str]:
    """The variables with which torchrun tells the rank in slot `local_rank` its GPU.

    `virtual` is --virtual-local-rank. A slot beyond the visible GPUs exists only in a job that shares or ignores them.
    """
    if not virtual:
        return {"LOCAL_RANK": str(local_rank)}
    if VISIBLE not in agent_environment:
        return {"LOCAL_RANK": "0", VISIBLE: str(local_rank)}
    visible = agent_environment[VISIBLE].split(",")
    return {"LOCAL_RANK": "0", VISIBLE: visible[local_rank % len(visible)].strip()}


def renumbering_variables(place: int, number: int, count: int, agent_environment: Mapping[str, str]) -> dict[str, str]:
    """The variables with which a rank sees the GPU of `place` as its own under another `number`, among `count` GPUs."""
    visible = [nvml_name(index, agent_environment) for index in range(count)]
    swapped = {place: number, number: place}
    return {"LOCAL_RANK": str(number), VISIBLE: ",".join(visible[swapped.get(index, index)] for index in range(count))}


def nccl_variables(agent_environment: Mapping[str, str]) -> dict[str, str]:
    """The settings of torch's NCCL watchdog whose defaults differ from torchrun's."""
    # Exit without an abort, after which the GPU would continue with garbage that might be snapshotted.
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}
    if agent_environment.get("TORCH_NCCL_DUMP_ON_TIMEOUT", "0") == "0":
        # The watchdog sleeps four times this long before it exits, with or without a dump: a minute by default. A dump
        # also makes torch end the process eight minutes later, although a Trainer has recovered by then.
        defaults |= {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}
    return {name: agent_environment.get(name, value) for name, value in defaults.items()}
