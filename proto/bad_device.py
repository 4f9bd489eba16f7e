"""A device that a job does not use, as agents and the coordinator report it to each other. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from .errors import DeviceFault
from .ids import NO_STEP

PLACE: Final = "place:"
"""The prefix of `BadDevice.device` if it names no GPU."""


@dataclass(frozen=True, slots=True)
class BadDevice:
    """The device of local rank `place`, on which `rank` failed after `step`. Rank -1 is one of an earlier run."""

    device: str
    place: int
    rank: int = -1
    reason: str = ""
    error: str = ""
    """The failure, if the device passed its check and is blamed only because the rank failed on it."""
    suspected: bool = False
    """It is not yet known whether that failure recurs on another device."""
    step: int = NO_STEP


def contradicted_by(error: str, devices: Iterable[BadDevice]) -> list[BadDevice]:
    """The devices that are not to blame after all, if `error` keeps ending a rank on another one that seems healthy.

    A DeviceFault is evidence against its own device only: two GPUs may both compute wrong values.
    """
    repeatable = not error.startswith(DeviceFault.__name__)
    return [bad for bad in devices if bad.suspected or (repeatable and bad.error == error)]
