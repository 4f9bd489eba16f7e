"""Describe a share without its tensor data, so that every host can compose the full checkpoint. No I/O.

    Taken (memory) ── describe() ──▶ JSON ──▶ Description ── compose() ──▶ parts whose data is RemoteBytes

A description has the digest of every entry, which is used to compare tied parameters and the buffers of replicas. It
also has the bytes of scalar step counts and of tensor-valued hyperparameters, which become numbers in the manifest.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from ..memory.table import ArenaEntry
from ..selection import from_json, to_json
from ..universal.chunks import Buffer
from ..util.parallel import map_spans
from .local_share import Taken

if TYPE_CHECKING:
    from .decoded_share import DecodedShare

STEP_BYTES_MAX: Final = 8
SETTING_BYTES_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class RemoteBytes:
    """Placeholder for an entry's bytes, which are in the memory of the host that has the slot's share."""

    slot: int
    entry: ArenaEntry

    def __call__(self) -> Buffer:
        raise AssertionError("only the host that has the bytes can write them")


@dataclass(frozen=True, slots=True)
class Description:
    """One slot's share of the state after `step`. compose() accepts it in place of a Taken."""

    slot: int
    step: int
    metadata: Any
    digests: Mapping[ArenaEntry, bytes]
    scalars: Mapping[ArenaEntry, bytes]

    @property
    def entries(self) -> tuple[ArenaEntry, ...]:
        """The entries in the order of the share's table."""
        return tuple(self.digests)

    def view(self, entry: ArenaEntry) -> memoryview:
        """Return the bytes of a scalar step count or a hyperparameter."""
        return memoryview(self.scalars[entry])

    def data(self, entry: ArenaEntry) -> RemoteBytes:
        """Return a placeholder for the entry's bytes."""
        return RemoteBytes(self.slot, entry)

    def digest(self, entry: ArenaEntry) -> bytes:
        """Return the digest of the entry's bytes."""
        return self.digests[entry]

    @staticmethod
    def of(value: Any) -> Description:
        """Parse the result of describe()."""
        digests, scalars = {}, {}
        for name, state, dtype, shape, start, stop, offset, digest, scalar, *rest in value["entries"]:
            entry = ArenaEntry(name, state, dtype, tuple(shape), start, stop, offset, selection=from_json(rest))
            digests[entry] = bytes.fromhex(digest)
            if scalar is not None:
                scalars[entry] = bytes.fromhex(scalar)
        return Description(value["slot"], value["step"], value["metadata"], digests, scalars)


def is_setting(entry: ArenaEntry) -> bool:
    """Whether the entry is an optimizer hyperparameter such as a tensor learning rate, and not a large table."""
    return entry.state == "extra" and entry.name.startswith("groups[") and entry.nbytes <= SETTING_BYTES_MAX


def describe(taken: Taken | DecodedShare) -> dict[str, Any]:
    """Describe a share as JSON."""
    entries = taken.entries
    spans = map_spans(lambda span: [taken.digest(entries[index]) for index in span], range(len(entries)))
    rows = []
    for e, digest in zip(entries, chain.from_iterable(spans), strict=True):
        scalar = (e.state == "step" and e.nbytes <= STEP_BYTES_MAX) or is_setting(e)
        small = taken.view(e).hex() if scalar else None
        place = [e.name, e.state, e.dtype, e.shape, e.start, e.stop, e.offset]
        rows.append([*place, digest.hex(), small, *to_json(e.selection)])
    in_place = isinstance(taken, Taken) and taken.source is not None
    return {"slot": taken.slot, "step": taken.step, "metadata": taken.metadata, "entries": rows, "in_place": in_place}
