"""The table of deprecated aliases: names that a release exported and that have since moved or been removed.

A module that once exported such a name calls `install_aliases(globals())`. The replacement is imported when the old
name is first used, with a DeprecationWarning. Entries are never removed: tests/compatibility pins them.
"""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Mapping
from typing import Any, Final

_REMOVED: Final = "ckpt.deprecated.removed"


def _moved(module: str, *names: str) -> dict[str, str]:
    return {name: f"{module}.{name}" for name in names}


ALIASES: Final[Mapping[str, Mapping[str, str]]] = {
    "ckpt.memory.arena": {
        "HALVES": "ckpt.memory.arena.BUFFERS",
        "Half": "ckpt.memory.arena.ArenaBuffer",
        "HalfState": "ckpt.memory.arena.BufferState",
        "State": "ckpt.memory.arena.BufferState",
    },
    "ckpt.memory.client": {
        "HalfInfo": "ckpt.memory.client.BufferInfo",
        "MappedHalf": "ckpt.memory.client.MappedBuffer",
        "SmpClient": "ckpt.memory.client.ManagerClient",
    },
    "ckpt.memory.erasure": {
        **_moved("ckpt.parity.erasure", "BLOCK_BYTES", "Code", "decode", "encode", "engine"),
        "Engine": "ckpt.parity.erasure.ErasureEngine",
    },
    "ckpt.memory.placement": {
        **_moved("ckpt.parity.placement.redundancy", "NONE", "SHARDS_MAX", "Chunk", "HostInfo", "Placement"),
        **_moved("ckpt.parity.placement.redundancy", "Redundancy", "SlotInfo", "Stripe"),
        **_moved("ckpt.parity.placement.place", "decodable", "place", "survivable"),
        **_moved(_REMOVED, "lost_slots", "tolerance"),
    },
    "ckpt.memory.protect.client": {
        **_moved("ckpt.parity.client", "NO_DUTY", "PARITY_SLOT", "Rebuilt"),
        **_moved(_REMOVED, "CONTROL_BYTES_MAX"),
        "Page": "ckpt.parity.client.ProtectedPage",
        "ProtectorClient": "ckpt.parity.client.ParityServiceClient",
    },
    "ckpt.parity.client": {"ProtectorClient": "ckpt.parity.client.ParityServiceClient"},
    "ckpt.universal.mapping": {"Layout": "ckpt.universal.mapping.MappingFile"},
    "ckpt.universal.write": {
        **_moved("ckpt.universal.write.writer", "Details", "WriteOptions", "Writer"),
        **_moved(_REMOVED, "StatePlan"),
    },
    "accelerate": {"ProtectedAccelerator": "runtime.protect.api.Protected"},
    "runtime.script.batches": _moved("runtime.protect.data.loader", "END", "Batches"),
}
"""Old module -> old name -> current location. All paths are relative to `holdfast`."""


def install_aliases(namespace: dict[str, Any]) -> None:
    """Make the module with these globals export its deprecated names, also to `import *`."""
    module = namespace["__name__"]
    aliases = ALIASES[module.removeprefix("holdfast.")]

    def resolve(name: str) -> Any:
        if name not in aliases:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        home, _, current = f"holdfast.{aliases[name]}".rpartition(".")
        advice = "it still works, and has no successor" if home.endswith(_REMOVED) else f"use {home}.{current}"
        warnings.warn(f"{module}.{name} is deprecated; {advice}", DeprecationWarning, stacklevel=2)
        return getattr(importlib.import_module(home), current)

    namespace["__getattr__"] = resolve
    namespace["__all__"] = [*namespace.get("__all__", ()), *aliases]
