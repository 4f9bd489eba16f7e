"""Complete checksums of the tensors that replicas must have in common, and their place in a snapshot.

Invariant: a snapshot that has only a share of the replicated state has the checksums of all of it. The saver
(ckpt/saver/replica_gate.py) and a restore (recovery/memory.py) combine shares only if those are equal.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob

from ..device.checksums import checksums
from ..device.write_tracking import host_checksum
from ..state.digest import hash_of
from ..state.owner import Entry
from .buffer import CopyJob
from .replica_shards import marked

UNEQUAL: Final = "differ between ranks"
"""Part of the reason for a generation that undoes steps. They should differ from their first computation."""


def replica_checksum(entries: Iterable[Entry]) -> int:
    """A 63-bit checksum of all bits of the entries, in any order. A GPU's are read on its current stream."""
    filled = sorted((entry for entry in entries if entry.tensor.numel()), key=lambda entry: (entry.name, entry.state))
    sums = [host_checksum(entry.tensor) for entry in filled if entry.tensor.device.type == "cpu"]
    for device in dict.fromkeys(entry.tensor.device for entry in filled if entry.tensor.device.type != "cpu"):
        sums += _device_checksums([entry.tensor for entry in filled if entry.tensor.device == device], device)
    return hash_of([repr(sums).encode()]) >> 1


def _device_checksums(tensors: Sequence[torch.Tensor], device: torch.device) -> list[int]:
    try:
        return checksums(tensors, device)
    except torch.OutOfMemoryError:  # The host is slower, but gets the same values.
        return checksums(tensors, torch.device("cpu"))


def stamped(job: CopyJob, sums: Mapping[str, int], *, is_share: bool, must_agree: bool) -> CopyJob:
    """Add checksums to the metadata of a snapshot."""
    stamp, _ = blob.encode({"checksums": {"sums": dict(sums), "must_agree": must_agree}})
    return replace(job, metadata=marked(blob.merged([blob.unmarked(job.metadata), stamp]), replicated=is_share))


def sums_of_share(metadata: Any) -> Mapping[str, int]:
    """The checksums in a table's metadata, without decoding the rest. Empty unless the snapshot is a share."""
    coded = blob.unmarked(metadata)
    if coded is metadata or coded[-2:-1] != ["checksums"]:
        return {}
    return dict(blob.decode(coded[-1])["sums"])
