"""Which step the saver writes, under which name, and when the next is due. The only I/O is one folder listing.

folder/step-00000010  step-00000020 ...     every committed checkpoint counts, whatever "latest" points to

due = 20:   snapshots of all ranks ──▶ first step >= 20 that is complete on all ──▶ pick() ──▶ step-00000020
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from holdfast.proto.ids import NO_STEP

from ..memory.client import HalfInfo
from ..universal.retention import committed

NAME: Final = re.compile(r"step-(\d{8,15})\Z")
EVERY: Final = 1000
KEEP: Final = 3
"""Defaults for the steps between checkpoints and the number of checkpoints to retain."""
Holdings = Mapping[int, Collection[int]]
"""Maps a slot to the steps for which a host has a complete snapshot."""


def name_of(step: int) -> str:
    """Return the folder name of the checkpoint of `step`."""
    return f"step-{step:08}"


def folder_of(folder: Path | str, trainer: int) -> Path:
    """Return the checkpoint folder of one of the script's trainers. Each trainer counts its own steps."""
    return Path(folder) if trainer == 1 else Path(folder) / f"trainer-{trainer}"


def committed_steps(folder: Path | str) -> dict[int, Path]:
    """Map each committed checkpoint's step to its path, in ascending order. Empty if the folder is missing."""
    try:
        names = sorted(os.listdir(folder))
    except OSError:
        return {}
    found = {int(match[1]): Path(folder) / name for name in names if (match := NAME.match(name))}
    return {step: path for step, path in sorted(found.items()) if committed(path)}


def next_due(last: int, every: int) -> int:
    """Return the first multiple of `every` after `last`, which is NO_STEP if nothing has been saved."""
    return (max(last, 0) // every + 1) * every


def holdings(halves: Iterable[HalfInfo]) -> dict[int, list[int]]:
    """Map each slot to the steps of its complete snapshots."""
    found: dict[int, list[int]] = {}
    for half in halves:
        if half.slot >= 0 and half.whole and half.step != NO_STEP:
            found.setdefault(half.slot, []).append(half.step)
    return found


def common(held: Collection[Holdings], slots: Iterable[int]) -> list[int]:
    """Return, in ascending order, the steps for which every slot is complete on some host."""
    steps = [{step for one in held for step in one.get(slot, ())} for slot in slots]
    return sorted(set.intersection(*steps)) if steps else []


def holders(held: Mapping[str, Holdings], slots: Iterable[int], step: int) -> dict[int, str]:
    """Map each slot to the first host with its complete snapshot of `step`, which must be a common step."""
    return {slot: next(host for host in sorted(held) if step in held[host].get(slot, ())) for slot in slots}


def pick(halves: Iterable[HalfInfo], slots: Collection[int], due: int) -> int | None:
    """Return the step to save now, or None. It is the first one at or after `due`, which the ranks retain."""
    return next((step for step in common([holdings(halves)], slots) if step >= due), None)


def pick_last(halves: Iterable[HalfInfo], slots: Collection[int], saved: int) -> int | None:
    """Return the step to save at the end of the job: the newest, or None if it is already saved."""
    steps = common([holdings(halves)], slots)
    return steps[-1] if steps and steps[-1] > max(saved, 0) else None
