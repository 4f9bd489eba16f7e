"""Whether a job survived its scripted faults with the right bits, read from its event log and its final state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from safetensors import deserialize

from ..records.model import RunModel

SHOWN_AS = {"kill": "killed", "segv": "crashed", "hang": "hung", "gone": "device gone"}


def compare(broken: Path, unbroken: Path) -> tuple[bool, str]:
    """Whether the final states are equal in every dtype, shape and byte, and a line that says so."""
    left, right = (
        {name: tensor for path in out.glob("state/*.safetensors") for name, tensor in deserialize(path.read_bytes())}  # type: ignore[no-untyped-call]
        for out in (broken, unbroken)
    )
    different = [name for name in sorted(left.keys() | right.keys()) if left.get(name) != right.get(name)]
    if different or not left:
        return False, f"NOT EQUAL: {len(different)} of {len(left)} tensors differ: {', '.join(different[:3])}"
    return True, f"BIT-IDENTICAL: all {len(left)} tensors of weights and optimizer state"


def survived(model: RunModel, faults: Sequence[tuple[int, str]]) -> tuple[bool, str]:
    """Whether every (rank, kind) of fault was recorded and followed by a committed step, and a line that says so."""
    planned = Counter((rank, SHOWN_AS[kind]) for rank, kind in faults)
    resumed = max((outage.generation for outage in model.outages), default=0)
    fired = Counter((rank, one.kind) for one in model.incidents for rank in one.ranks)
    outlived = Counter((rank, one.kind) for one in model.incidents if one.generation < resumed for rank in one.ranks)
    counted = planned & outlived
    text = f"{counted.total()} of {len(faults)} survived: {', '.join(kind for _, kind in counted) or 'none'}"
    if missing := planned - fired:
        text += f"; DID NOT fire: {', '.join(kind for _, kind in missing)}"
    return counted == planned, text
