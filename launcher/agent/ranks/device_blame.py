"""Decides when a lost rank's device is checked, what follows from the result, and which place a rank gets. No I/O.

    a device error, or a repeated failure ──▶ check ─┬─ unhealthy ────────────────────────────────▶ EXCLUDE
                                                     └─ healthy ─┬─ a first device error ─────────▶ REPLACE
                                                                 ├─ repeated in a skippable batch ▶ SKIP
                                                                 ├─ repeated, and a place is free ▶ TRY_ELSEWHERE
                                                                 └─ repeated, and none is ────────▶ GIVE_UP

A *place* is a local rank, together with the GPU that this number selects. coordinator/events/bad_devices.py moves the
rank.
"""

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from holdfast.proto.messages.bad_device import BadDevice
from holdfast.proto.messages.skips import StepFailed, list_samples
from holdfast.proto.messages.stalls import GPU_HUNG

from ...messages import Host
from .failure_detector import FROM_OUTSIDE, Death, why_not_replace


class Remedy(Enum):
    """What is done with a rank after its device has been checked."""

    REPLACE = "replace"
    SKIP = "skip"
    EXCLUDE = "exclude"
    TRY_ELSEWHERE = "try elsewhere"
    GIVE_UP = "give up"


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A loss for which the device may be to blame."""

    error: str
    """What identifies it on any host: "ValueError at train.py:12", "SIGSEGV" or "hung in backward"."""
    reason: str
    """A sentence for the operator."""
    final: bool
    """Another process in the same place would not help, or is not allowed."""
    insists: bool
    """The rank is moved although it has failed here only once: it blames its device, or it was already moved."""
    batch: StepFailed | None = None
    """The batch in which a device's error has occurred again, if it is one that a sample can cause."""


@dataclass(frozen=True, slots=True)
class DeviceError:
    """The steps in which a process may have had its device's error. The rank's next process watches their batches."""

    first_step: int
    last_step: int
    batch: StepFailed | None = None
    """Known if the process has watched the batch itself."""

    @staticmethod
    def in_batch(batch: StepFailed) -> DeviceError:
        """An error whose batch is known."""
        return DeviceError(batch.remedy.step, batch.remedy.step, batch)

    def is_repeated_by(self, batch: StepFailed) -> bool:
        """Whether a later failure of `batch` is in the same place."""
        if self.batch is not None:
            return self.batch.remedy == batch.remedy
        return self.first_step <= batch.remedy.step <= self.last_step


class DeviceErrors:
    """The last device error of each rank of a host, as far as a sample may have caused it."""

    def __init__(self) -> None:
        self._last: dict[int, DeviceError] = {}

    def record(self, rank: int, error: DeviceError, failure: Failure) -> Failure:
        """Record the error that has ended a process. Returns its `failure` with what is known about the batch."""
        earlier = self._last.get(rank)
        self._last[rank] = error
        if (batch := error.batch) is None:
            return failure
        samples = f" (samples {list_samples(batch.samples)})" if batch.samples else ""
        reason = f"{failure.reason}; step {batch.remedy.step}{samples} failed with {batch.what}"
        is_repeated = earlier is not None and earlier.is_repeated_by(batch)
        return replace(failure, reason=reason, batch=batch if is_repeated else None)

    def watched_step(self, rank: int, devices: Iterable[BadDevice]) -> int:
        """The last step whose batches the rank's next process must watch, or 0. It may have left one of `devices`."""
        tried = [bad.step + 1 for bad in devices if bad.suspected and bad.rank == rank]
        return max([self._last[rank].last_step if rank in self._last else 0, *tried])

    def forget(self, rank: int) -> None:
        """The error has been explained, or the rank runs elsewhere."""
        self._last.pop(rank, None)


def signature(death: Death) -> str:
    """`Failure.error` of a death. How long a hang lasted differs every time."""
    return death.raised or death.reason.partition(" for ")[0]


def suspect_device(
    rank: int, deaths: Sequence[Death], *, device_error: bool, insists: bool, refusal: str
) -> Failure | None:
    """The failure for which the device must be checked, or None. `refusal` is why no replacement is allowed, if so."""
    last = deaths[-1]
    repeated = why_not_replace(rank, deaths, 0, sys.maxsize) and last.reason not in FROM_OUTSIDE
    if not (device_error or insists or repeated or signature(last) == GPU_HUNG):
        return None
    reason = refusal or f"rank {rank} failed with {signature(last)}"
    return Failure(error=signature(last), reason=reason, final=bool(refusal), insists=insists)


def after_check(failure: Failure, *, healthy: bool, may_move: bool) -> Remedy:
    """Decide what follows from a check. A first device error on a healthy device may well be transient."""
    if not healthy:
        return Remedy.EXCLUDE
    if failure.batch is not None and (failure.batch.limit or failure.batch.remedy.is_requested):
        return Remedy.SKIP
    if may_move and (failure.final or failure.insists):
        return Remedy.TRY_ELSEWHERE
    return Remedy.GIVE_UP if failure.final else Remedy.REPLACE


def has_other_place(hosts: Collection[Host], holders: Mapping[int, int], own: int, bad: BadDevice) -> bool:
    """Whether some host would have room for the rank of host `own` if `bad` were not used."""
    load = Counter(host for rank, host in holders.items() if rank != bad.rank)
    after = (replace(host, bad_devices=(*host.bad_devices, bad)) if host.index == own else host for host in hosts)
    return any(not host.lost and host.places > load[host.index] for host in after)


def choose_place(rank: int, count: int, taken: Collection[int], left: Mapping[int, int], bad: Collection[int]) -> int:
    """The place for a rank that comes to this host.

    Args:
        rank: The rank.
        count: How many places the host has. A job that overloads it gets further ones.
        taken: The places that hold a rank.
        left: Place -> the rank that was retired from it.
        bad: The places that are used only if no other is free.
    """
    free = {*range(count), *left} - {*taken}
    beyond = 1 + max(taken, default=-1)
    return min(free, key=lambda place: (place in bad, left.get(place) != rank, place), default=beyond)
