"""Whether a recomputed step has the same bits on an accelerator, and how to make it so.

A restored state is always exact. The steps after it repeat only if the kernels are deterministic, which on a GPU they
are not by default: the backward of attention, for example, adds with atomics.
"""

import os
from typing import Final

import torch

NOT_REPEATABLE: Final = "deterministic algorithms are off, so recomputed steps may differ in their last bits"
NO_KERNEL_HINT: Final = (
    "Trainer(exact=True) needs deterministic kernels on a GPU. Replace this operator, or call "
    "torch.use_deterministic_algorithms(True, warn_only=True) before creating the Trainer; recoveries are then "
    "reported as not exact"
)


def is_repeatable(device: torch.device) -> bool:
    """Whether torch's current settings guarantee that kernels on `device` give the same bits in every process."""
    return device.type == "cpu" or (
        torch.are_deterministic_algorithms_enabled()
        and not torch.is_deterministic_algorithms_warn_only_enabled()
        and not torch.backends.cudnn.benchmark  # It chooses among the deterministic kernels by their timing.
    )


def make_repeatable(device: torch.device) -> None:
    """Turn on deterministic kernels for an accelerator, unless the script has turned them on in its own way."""
    if device.type == "cpu":
        return
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    os.environ.setdefault("FLASH_ATTENTION_DETERMINISTIC", "1")  # transformers follows this, not torch's setting
    if not torch.are_deterministic_algorithms_enabled():
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        torch.backends.cudnn.benchmark = False


def lacks_kernel(error: BaseException) -> bool:
    """Whether this is torch's error for an operator that has no deterministic kernel."""
    return "does not have a deterministic implementation" in str(error)
