"""Complete checksums of the tensors that replicas must have in common."""

from __future__ import annotations

from collections.abc import Iterable

from ..device.checksums import checksums
from ..device.write_tracking import host_checksum
from ..state.digest import hash_of
from ..state.owner import Entry


def replica_checksum(entries: Iterable[Entry]) -> int:
    """A 63-bit checksum of all bits of the entries, in any order. A GPU's are read on its current stream."""
    filled = sorted((entry for entry in entries if entry.tensor.numel()), key=lambda entry: (entry.name, entry.state))
    sums = [host_checksum(entry.tensor) for entry in filled if entry.tensor.device.type == "cpu"]
    for device in dict.fromkeys(entry.tensor.device for entry in filled if entry.tensor.device.type != "cpu"):
        sums += checksums([entry.tensor for entry in filled if entry.tensor.device == device], device)
    return hash_of([repr(sums).encode()]) >> 1
