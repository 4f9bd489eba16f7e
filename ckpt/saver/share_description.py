"""What a host tells of a share that it has copied: all but the bytes, so that every host can compose for all.

    Taken (memory) ── describe() ──▶ JSON ──▶ Description ── compose() ──▶ parts whose data is RemoteBytes

The digests of all entries come along: copies of tied parameters and buffers of replicas are compared by them. So do
the bytes of scalar steps and of hyper-parameters that are tensors, which become numbers of the manifest. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from ..memory.table import ArenaEntry
from ..universal.chunks import Buffer
from .snapshot_copy import Taken

STEP_BYTES_MAX: Final = 8
SETTING_BYTES_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class RemoteBytes:
    """Stands for the bytes of one entry, which are in the memory of the host that has copied the slot's share."""

    slot: int
    entry: ArenaEntry

    def __call__(self) -> Buffer:
        raise AssertionError("the host that has the bytes writes them")


@dataclass(frozen=True, slots=True)
class Description:
    """One slot's share of the state after `step`; stands for a Taken in compose()."""

    slot: int
    step: int
    metadata: Any
    digests: Mapping[ArenaEntry, bytes]
    scalars: Mapping[ArenaEntry, bytes]

    @property
    def entries(self) -> tuple[ArenaEntry, ...]:
        """In the order of the share's table."""
        return tuple(self.digests)

    def view(self, entry: ArenaEntry) -> memoryview:
        """The bytes of a scalar step, or of a hyper-parameter."""
        return memoryview(self.scalars[entry])

    def data(self, entry: ArenaEntry) -> RemoteBytes:
        """Where its bytes are."""
        return RemoteBytes(self.slot, entry)

    def digest(self, entry: ArenaEntry) -> bytes:
        """Of the bytes of one entry."""
        return self.digests[entry]

    @staticmethod
    def of(value: Any) -> Description:
        """From what describe() made."""
        digests, scalars = {}, {}
        for name, state, dtype, shape, start, stop, offset, digest, scalar in value["entries"]:
            entry = ArenaEntry(name, state, dtype, tuple(shape), start, stop, offset)
            digests[entry] = bytes.fromhex(digest)
            if scalar is not None:
                scalars[entry] = bytes.fromhex(scalar)
        return Description(value["slot"], value["step"], value["metadata"], digests, scalars)


def is_setting(entry: ArenaEntry) -> bool:
    """Whether it is a hyper-parameter of the optimizer: a rate that is a tensor, not a table that one keeps there."""
    return entry.state == "extra" and entry.name.startswith("groups[") and entry.nbytes <= SETTING_BYTES_MAX


def describe(taken: Taken) -> dict[str, Any]:
    """A share as JSON."""
    rows = []
    for e in taken.entries:
        scalar = (e.state == "step" and e.nbytes <= STEP_BYTES_MAX) or is_setting(e)
        small = taken.view(e).hex() if scalar else None
        rows.append([e.name, e.state, e.dtype, e.shape, e.start, e.stop, e.offset, taken.digest(e).hex(), small])
    return {"slot": taken.slot, "step": taken.step, "metadata": taken.metadata, "entries": rows}
