"""A device that a job does not use, as agents and the coordinator report it to each other. No I/O."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from ..errors import DeviceFault
from ..ids import NO_STEP

PLACE: Final = "place:"
"""The prefix of `BadDevice.device` if it names no GPU."""
EXPIRY_STEPS: Final = 100
"""Equal errors on two devices that are further apart than this are unrelated."""
KIND_LIMIT: Final = 120
_HARDWARE: Final = re.compile(r"uncorrectable (ECC|NVLink) error")
_NUMBER: Final = re.compile(r"\b0x[0-9a-f]+|\bGPU-[0-9a-f-]+|\b[0-9a-f]{4,}:[0-9a-f:.]+|\d+", re.IGNORECASE)


class DeviceFaultRepeated(DeviceFault):
    """The evidence has recurred, so the job ends if the rank cannot move. Agents go by the start of the name."""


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

    def is_passed(self, step: int) -> bool:
        """Whether training that has reached `step` is past the failure.

        Under protect(), other ranks may commit the step in which the rank fails, so the next one is required.
        """
        return step > self.step + 1


def error_kind(message: str) -> str:
    """The part of a device error's message that is the same on every device: no addresses, ids or other numbers."""
    if found := _HARDWARE.search(message):
        return found[0]
    return _NUMBER.sub("N", message.strip().partition("\n")[0])[:KIND_LIMIT]


def contradicted_by(error: str, step: int, devices: Iterable[BadDevice]) -> list[BadDevice]:
    """The devices that are not to blame after all, if `error` ends a rank after `step` on another healthy one."""
    return [bad for bad in devices if _has_same_cause(bad, error, step)]


def _has_same_cause(bad: BadDevice, error: str, step: int) -> bool:
    may_be_bug = not (blames_hardware(error) or blames_hardware(bad.error))
    if bad.suspected and not bad.is_passed(step):
        return bad.error == error or may_be_bug  # one faulty kernel shows as different errors, on different lines
    return bad.error == error and may_be_bug and abs(step - bad.step) <= EXPIRY_STEPS


def blames_hardware(error: str) -> bool:
    """Whether no script or sample can have caused this failure."""
    return error.startswith(DeviceFault.__name__) or _HARDWARE.search(error) is not None
