"""Which step the saver writes, under which name, and when the next is due. The only I/O is listing a folder.

folder/step-00000010  step-00000020 ...     every committed checkpoint counts, whatever "latest" points to

due = 20:   snapshots of all ranks ──▶ first step >= 20 that is complete on all ──▶ pick() ──▶ step-00000020
"""

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from holdfast.proto.ids import NO_STEP

from ..memory.client import BufferInfo
from ..remote.location import Location, Place
from ..remote.retry import within
from ..universal.disk import explained, place_of
from ..universal.errors import CheckpointError
from ..universal.retention import NAME, committed, entry_names
from ..universal.retention import committed_steps as committed_steps

EVERY: Final = 1000
KEEP: Final = 3
"""Defaults for the steps between checkpoints and the number of checkpoints to retain."""
BRIEF_S: Final = 5.0
"""The time limit of requests to an object store that snapshots or a recovery may be waiting for."""
BEST_STEP: Final = "loaded_best_step"
"""Among a checkpoint's metrics: the earlier step whose weights a framework has loaded at the end of its training."""
COMPRESSIONS: Final = ("none", "zstd")
Holdings = Mapping[int, Collection[int]]
"""Maps a slot to the steps for which a host has a complete snapshot."""


@dataclass(frozen=True, slots=True)
class Choice:
    """What the hosts of an attempt write."""

    step: int
    hosts: Mapping[int, str]
    """The host that provides each slot's share. Empty if the step is already saved."""
    last: bool = False
    """Whether it is the newest step of a job that has ended or stands still."""
    decoded: Collection[int] = ()
    """The slots whose shares come from parity."""

    def to_json(self) -> dict[str, Any]:
        return {"step": self.step, "hosts": list(self.hosts.items()), "last": self.last, "decoded": list(self.decoded)}

    @staticmethod
    def from_json(value: Any) -> Choice:
        return Choice(value["step"], dict(value["hosts"]), value["last"], value["decoded"])


def still_exists(start: Place, step: int) -> bool:
    """Whether the checkpoint that a job has started from is still there. Another framework's has no COMMIT."""
    return committed(stored_at(start)) if start.name == name_of(step) else start.exists()


def name_of(step: int) -> str:
    """Return the folder name of the checkpoint of `step`."""
    return f"step-{step:08}"


def target_of[P: (Path, Location)](folder: P, step: int, is_users: Callable[[P], bool]) -> P:
    """Where to write `step`. Its name gets a further zero while the user has taken it. Raises CheckpointError."""
    places = [folder / f"step-{step:0{digits}}" for digits in range(8, 16)]
    with explained(folder, "naming a checkpoint"):
        return next((place for place in places if not is_users(place)), places[0])


def stored_at(assumed: Place) -> Place:
    """Where the checkpoint is that name_of() would put at `assumed`. Any other place is returned unchanged."""
    with contextlib.suppress(CheckpointError), within(BRIEF_S):  # Reading the checkpoint reports an outage.
        if (match := NAME.match(assumed.name)) and not committed(assumed):
            return committed_steps(assumed.parent).get(int(match[1]), assumed)
    return assumed


def folder_of(folder: Place | str, trainer: int) -> Place:
    """Return the checkpoint folder of one of the script's trainers. Each trainer counts its own steps."""
    return place_of(folder) if trainer == 1 else place_of(folder) / f"trainer-{trainer}"


def trainer_folders(folder: Place) -> list[Place]:
    """Return the checkpoint folders of the script's trainers after the first."""
    return [folder / name for name in entry_names(folder) if name.startswith("trainer-")]


def companions_in(local: Path, trainer: int) -> Path:
    """Return where, in a host's private folder, a rank saves the tokenizer that a trainer's checkpoints carry."""
    return local / f"companions-{trainer}"


def next_due(last: int, every: int) -> int:
    """Return the first multiple of `every` after `last`, which is NO_STEP if nothing has been saved."""
    return (max(last, 0) // every + 1) * every


def holdings(buffers: Iterable[BufferInfo]) -> dict[int, list[int]]:
    """Map each slot to the steps of its complete snapshots."""
    found: dict[int, list[int]] = {}
    for buffer in buffers:
        if buffer.slot >= 0 and buffer.whole and buffer.step != NO_STEP:
            found.setdefault(buffer.slot, []).append(buffer.step)
    return found


def common(held: Collection[Holdings], slots: Iterable[int]) -> list[int]:
    """Return, in ascending order, the steps for which every slot is complete on some host."""
    steps = [{step for one in held for step in one.get(slot, ())} for slot in slots]
    return sorted(set.intersection(*steps)) if steps else []


def holders(held: Mapping[str, Holdings], slots: Iterable[int], step: int) -> dict[int, str]:
    """Map each slot to the first host with its complete snapshot of `step`, which must be a common step."""
    return {slot: next(host for host in sorted(held) if step in held[host].get(slot, ())) for slot in slots}


def choose_last(
    held: Mapping[str, Holdings], slots: Collection[int], step: int, lost: Holdings, decoders: Iterable[str]
) -> Choice:
    """Assign the shares of `step`. The `decoders` take turns at those that are `lost`."""
    decoded = dict(zip((slot for slot in slots if step in lost.get(slot, ())), itertools.cycle(decoders)))
    copied = holders(held, (slot for slot in slots if slot not in decoded), step)
    return Choice(step, copied | decoded, last=True, decoded=tuple(decoded))


def pick(buffers: Iterable[BufferInfo], slots: Collection[int], due: int) -> int | None:
    """Return the step to save now, or None. It is the first one at or after `due`, which the ranks retain."""
    return next((step for step in common([holdings(buffers)], slots) if step >= due), None)


def pick_last(buffers: Iterable[BufferInfo], slots: Collection[int], saved: int) -> int | None:
    """Return the step to save at the end of the job: the newest, or None if it is already saved."""
    steps = common([holdings(buffers)], slots)
    return steps[-1] if steps and steps[-1] > max(saved, 0) else None
