"""Merges the `run.memory` of a script's old stages for a rank that has other stages. No I/O.

Every stage runs the setup, which creates the entries, but often only one changes them. Invariant: the first and the
last stage keep what their predecessors have changed, and an entry that stages have changed differently is named.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.history import expanded
from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import ConfigError

from ..state.digest import digest, host_bytes

_KEYS: Final = ("memory", "unchanged", "replaced")


def digest_of(entry: Any) -> int:
    """The digest of an entry as it is stored, including all bytes of its tensors."""
    try:
        text, tensors = blob.encode(entry, is_tensor=torch.is_tensor)
    except ConfigError:  # The first commit reports it.
        return 0
    return digest([text, *(host_bytes(tensor).numpy().tobytes() for _, tensor in tensors)])


def merged_memory(
    source: SnapshotMetadata, replica: Sequence[SnapshotMetadata], now: StagePlace, resolve: Callable[[Any], Any]
) -> tuple[dict[str, Any], list[str]]:
    """Return the loop's state with the merged entries, and their conflicts. `source` is the rank's counterpart."""
    members: dict[tuple[int, ...], SnapshotMetadata] = {}
    for old in (source, *replica):
        members.setdefault(tuple(StagePlace.of(old).stages), old)
    stages = sorted(members.values(), key=lambda old: not (now.is_last and StagePlace.of(old).is_last))
    runs = [expanded(resolve({key: old["user"]["run"].get(key, {}) for key in _KEYS})) for old in stages]
    merged: dict[str, Any] = {**source["user"]["run"], "memory": {}, "unchanged": {}, "replaced": [], "nonfinite": None}
    conflicts = []
    for name in dict.fromkeys(name for run in runs for name in run["memory"]):
        digests = {number: digest_of(run["memory"][name]) for number, run in enumerate(runs) if name in run["memory"]}
        changed = [number for number in digests if digests[number] != runs[number]["unchanged"].get(name)]
        inherited = [number for number in changed if number == 0 or _passes_on(StagePlace.of(stages[number]), now)]
        chosen = next(iter(inherited or digests))
        merged["memory"][name] = runs[chosen]["memory"][name]
        if chosen not in changed or len(set(digests.values())) == 1:  # A later change then shows whose entry it is.
            merged["unchanged"][name] = digests[chosen]
        if name in runs[chosen]["replaced"]:
            merged["replaced"].append(name)
        if len({digests[number] for number in changed or digests}) > 1:
            conflicts.append(f"run.memory[{name!r}]")
    return merged, conflicts


def _passes_on(old: StagePlace, now: StagePlace) -> bool:
    """A middle stage has no single successor, so every stage gets its changes."""
    return (old.is_first and now.is_first) or not (old.is_first or old.is_last)
