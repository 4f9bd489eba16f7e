"""Decides when a host saves a job that cannot continue because hosts are missing. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum


class SaveDuty(IntEnum):
    """What an agent asks of its checkpoint saver, besides the periodic checkpoints."""

    NONE = 0
    WAITING = 1
    """The job waits for a host, and this host leads a checkpoint of the newest recoverable step."""
    CUT_OFF = 2
    """This host has no quorum. Its side saves that step unless another side has continued."""
    STOPPING = 3
    """This host was stopped, but its ranks have not exited. They may be blocked by a host that is not yet declared
    lost, and the rest of the grace period would be too short to decode its state."""
    HANDED_OVER = 4
    """A host has handed over state that gets no parity, so the next periodic checkpoint is due now."""

    @property
    def trains(self) -> bool:
        """Whether the job trains, so that periodic checkpoints continue."""
        return self in (SaveDuty.NONE, SaveDuty.HANDED_OVER)


def should_lead(duty: SaveDuty, *, is_senior: bool, must_decode: bool, is_saved: bool) -> bool:
    """Whether a host leads a checkpoint of the newest recoverable step now. `is_senior` is among those that answer."""
    if duty is SaveDuty.STOPPING:  # An intact job may still train, and its final checkpoint must not be delayed.
        return is_senior and must_decode and not is_saved
    return duty is SaveDuty.WAITING or (duty is SaveDuty.CUT_OFF and is_senior)


def by_seniority(addresses: Mapping[int, str]) -> list[str]:
    """Order the addresses of hosts by their current numbers. A host may also be listed under its former ones."""
    current = {address: number for number, address in sorted(addresses.items())}
    return sorted(current, key=current.__getitem__)


@dataclass(frozen=True, slots=True)
class HostList:
    """The live hosts of a job by seniority, as of the cluster state `number`."""

    number: int = -1
    addresses: tuple[str, ...] = ()


def is_left_behind(address: str, known: HostList, roster: HostList) -> bool:
    """Whether a side with a quorum, or a later start of the job, has listed its hosts without this one.

    `known` is this host's own list. A roster from before it joined remains if its writer was lost just then.
    """
    if not roster.addresses or address in roster.addresses:
        return False
    is_same_start = not set(known.addresses).isdisjoint(roster.addresses)
    return not (is_same_start and roster.number < known.number)
