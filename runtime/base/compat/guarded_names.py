"""The uses of names that only some supported releases of torch have, and what keeps the other releases away from them.

tests/unit/project/test_torch_names.py fails for any other such use, unless its function tests the name with hasattr().
"""

from dataclasses import dataclass
from typing import Final

from .features import NCCL, REBUILDABLE_GROUPS


@dataclass(frozen=True, slots=True)
class Guarded:
    """Names that one function uses only on some releases."""

    site: str
    """The file, a colon and the function."""
    names: str
    """Separated by spaces."""
    feature: str = ""
    """The function runs only for this one of TORCH.later_features, so every release that offers it needs the names."""
    tested: str = ""
    """Or the function uses the names only if hasattr() has found this other one."""


GUARDED: Final = (
    Guarded("runtime/base/device/backend.py:_gpu_numerics", "fp32_precision", tested="conv"),
    Guarded("runtime/base/device/backend.py:numa_node", "pci_device_id pci_domain_id", tested="pci_bus_id"),
    Guarded("runtime/base/rank/collective_marks.py:_unhook", "unregister_post_hook", tested="unregister_pre_hook"),
    Guarded(
        "runtime/base/rank/collective_marks.py:follow_groups",
        "group_name register_post_hook",
        tested="register_pre_hook",
    ),
    Guarded("runtime/base/torch_compat.py:keep_batches_coalesced", "supports_coalescing", REBUILDABLE_GROUPS),
    Guarded("runtime/protect/restart/groups/rebuildable.py:shutdown", "shutdown", REBUILDABLE_GROUPS),
    Guarded("runtime/protect/startup.py:end_setup", "empty_cache", REBUILDABLE_GROUPS),
    Guarded("runtime/trainer/comm/backends.py:error_of", "get_error", NCCL),
)
