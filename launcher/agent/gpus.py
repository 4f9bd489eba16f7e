"""What the agent knows about this host's GPUs. It has never run on hardware.

Invariant: nothing here initialises the driver. NVML reads the GPUs without creating a context.
"""

import warnings
from collections.abc import Mapping
from typing import Final

from holdfast.runtime.base.compat import features
from holdfast.runtime.base.compat.accelerator import accelerator_type, has_one_queue
from holdfast.runtime.base.compat.torch_table import TORCH

VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
HIP_VISIBLE: Final = "HIP_VISIBLE_DEVICES"
"""On ROCm, it takes precedence over VISIBLE."""
ROCR_VISIBLE: Final = "ROCR_VISIBLE_DEVICES"
"""On ROCm, the GPUs among which the other two variables choose."""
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
    """The host's index or UUID of the GPU that is number `index` for a process with this environment."""
    name = _entry(index, environment.get(_selectors(environment)[0]))
    if _is_rocm() and name.isdecimal():
        return _entry(int(name), environment.get(ROCR_VISIBLE))
    return name


def _is_rocm() -> bool:
    import torch

    return bool(torch.version.hip)


def _selectors(environment: Mapping[str, str]) -> tuple[str, ...]:
    """The variables that choose a process's GPUs. The first one decides, and the others must agree with it."""
    return (HIP_VISIBLE, VISIBLE) if environment.get(HIP_VISIBLE) and _is_rocm() else (VISIBLE,)


def _entry(index: int, listed: str | None) -> str:
    """The name at `index` in the value of such a variable, or else the index itself."""
    visible = [] if listed is None else listed.split(",")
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
    # torchrun prefers HIP's variable with any build of torch.
    selectors = (HIP_VISIBLE, VISIBLE) if agent_environment.get(HIP_VISIBLE) else (VISIBLE,)
    if selectors[0] not in agent_environment:
        return {"LOCAL_RANK": "0", VISIBLE: str(local_rank)}
    visible = agent_environment[selectors[0]].split(",")
    return {"LOCAL_RANK": "0", **dict.fromkeys(selectors, visible[local_rank % len(visible)].strip())}


def renumbering_variables(place: int, number: int, count: int, agent_environment: Mapping[str, str]) -> dict[str, str]:
    """The variables with which a rank sees the GPU of `place` as its own under another `number`, among `count` GPUs."""
    selectors = _selectors(agent_environment)
    swapped = {place: number, number: place}
    visible = [_entry(swapped.get(index, index), agent_environment.get(selectors[0])) for index in range(count)]
    return {"LOCAL_RANK": str(number), **dict.fromkeys(selectors, ",".join(visible))}


def gpu_variables(agent_environment: Mapping[str, str]) -> dict[str, str]:
    """The settings of torch's NCCL watchdog and of CUDA whose defaults differ from torchrun's."""
    # Exit without an abort, after which the GPU would continue with garbage that might be snapshotted.
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}
    if agent_environment.get("TORCH_NCCL_DUMP_ON_TIMEOUT", "0") == "0":
        # The watchdog sleeps four times this long before it exits, with or without a dump: a minute by default. A dump
        # also makes torch end the process eight minutes later, although a Trainer has recovered by then.
        defaults |= {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}
    if has_one_queue(agent_environment):  # That limit also applies to copies, so snapshots would queue with training.
        defaults["CUDA_DEVICE_MAX_COPY_CONNECTIONS"] = "8"
    return {name: agent_environment.get(name, value) for name, value in defaults.items()}
