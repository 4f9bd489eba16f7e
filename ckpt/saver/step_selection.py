"""What the saver decides: which step, under which name, when the next one is due. Pure but for one listing.

folder/step-00000010  step-00000020 ...     committed ones count, whatever "latest" says

due = 20:   snapshots of every rank ──▶ first step >= 20 that all hold whole ──▶ pick() ──▶ step-00000020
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
"""Steps between two checkpoints, and how many of them stay, unless the user says otherwise."""
Holdings = Mapping[int, Collection[int]]
"""Slot -> steps that a host holds whole."""


def name_of(step: int) -> str:
    """The folder's name of a checkpoint of `step`."""
    return f"step-{step:08}"


def folder_of(folder: Path | str, trainer: int) -> Path:
    """Where the checkpoints of one trainer of the script are: each has steps, and so a history, of its own."""
    return Path(folder) if trainer == 1 else Path(folder) / f"trainer-{trainer}"


def committed_steps(folder: Path | str) -> dict[int, Path]:
    """Step -> path of the committed checkpoints in a folder, ascending; none if there is no such folder."""
    try:
        names = sorted(os.listdir(folder))
    except OSError:
        return {}
    found = {int(match[1]): Path(folder) / name for name in names if (match := NAME.match(name))}
    return {step: path for step, path in sorted(found.items()) if committed(path)}


def next_due(last: int, every: int) -> int:
    """The first multiple of `every` after `last`, which is NO_STEP if nothing was saved yet."""
    return (max(last, 0) // every + 1) * every


def holdings(halves: Iterable[HalfInfo]) -> dict[int, list[int]]:
    """Slot -> steps that a host holds whole."""
    found: dict[int, list[int]] = {}
    for half in halves:
        if half.slot >= 0 and half.whole and half.step != NO_STEP:
            found.setdefault(half.slot, []).append(half.step)
    return found


def common(held: Collection[Holdings], slots: Iterable[int]) -> list[int]:
    """The steps of which some host holds every slot whole, ascending."""
    steps = [{step for one in held for step in one.get(slot, ())} for slot in slots]
    return sorted(set.intersection(*steps)) if steps else []


def holders(held: Mapping[str, Holdings], slots: Iterable[int], step: int) -> dict[int, str]:
    """Slot -> the first host that holds it whole after `step`, which must be a common one."""
    return {slot: next(host for host in sorted(held) if step in held[host].get(slot, ())) for slot in slots}


def pick(halves: Iterable[HalfInfo], slots: Collection[int], due: int) -> int | None:
    """The step to save now: the one that ranks leave untouched, the first from `due` on; None for none."""
    return next((step for step in common([holdings(halves)], slots) if step >= due), None)


def pick_last(halves: Iterable[HalfInfo], slots: Collection[int], saved: int) -> int | None:
    """The step to save at the end of the job: the newest, unless it was saved already."""
    steps = common([holdings(halves)], slots)
    return steps[-1] if steps and steps[-1] > max(saved, 0) else None
