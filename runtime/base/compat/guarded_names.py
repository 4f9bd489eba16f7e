"""The uses of names that only some supported releases of torch have, and what keeps the other releases away from them.

tests/unit/project/test_torch_names.py fails for any other such use, unless its function tests the name with hasattr().
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Guarded:
    """Names that one function uses only on some releases."""

    site: str
    """The file, a colon and the function."""
    names: str
    """Separated by spaces."""
    tested: str
    """The function uses the names only if hasattr() has found this other one."""


GUARDED: Final = (
    Guarded("runtime/base/device/backend.py:numa_node", "pci_device_id pci_domain_id", tested="pci_bus_id"),
    Guarded("runtime/base/rank/collective_marks.py:_unhook", "unregister_post_hook", tested="unregister_pre_hook"),
    Guarded(
        "runtime/base/rank/collective_marks.py:follow_groups",
        "register_post_hook",
        tested="register_pre_hook",
    ),
)
