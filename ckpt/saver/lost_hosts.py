"""What a saver needs to complete a checkpoint without the hosts that were lost.

    the job waits for a host, has lost its quorum, or ends ─▶ survey the parity services ─▶ the newest recoverable step
    ─▶ an ordinary attempt (multihost.py), in which the surviving hosts also decode the lost shares

Invariant: a host that the roster excludes neither starts nor commits such a checkpoint (roster.py).
"""

import contextlib
import time
from collections.abc import Callable, Collection
from typing import Final

from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.save_duty import SaveDuty, should_lead

from ..memory.client import ManagerClient
from ..parity.reader import ParityReader, Survivors
from ..remote.location import Place
from ..universal.errors import CheckpointError
from .attempt import Attempt
from .decoded_share import DecodedShare
from .roster import Roster
from .shared_page import SaverPage
from .step_selection import Holdings

SURVEY_S: Final = 1.0
SURVEY_MAX_S: Final = 30.0
"""The interval between surveys doubles up to this, while the job stands still."""


class LostHosts:
    """One saver's view of the other hosts' memory. Without a `reader` the job has no parity, and nothing is found."""

    def __init__(
        self, reader: ParityReader | None, manager: Callable[[], ManagerClient], page: SaverPage, folder: Place
    ) -> None:
        self._reader = reader
        self._manager = manager
        self._page = page
        self._roster = Roster(folder)
        self._survey_at = 0.0
        self._interval_s = SURVEY_S

    @property
    def address(self) -> str:
        """That of this host's parity service; empty if it has none."""
        return self._reader.address if self._reader is not None else ""

    def update_roster(self) -> None:
        """Follow the job's hosts. It is cheap enough to poll."""
        if self._reader is not None:
            self._reader.refresh()
            if self._page.duty is not SaveDuty.CUT_OFF:
                self._roster.update(self.address, self._reader.known)

    def check_side(self, *, decodes: bool = False) -> None:
        """Raise PeerLost if this host is, or acts as if it were, cut off from others that have continued."""
        is_apart = decodes or self._page.duty is SaveDuty.CUT_OFF
        if is_apart and self._reader is not None and self._roster.excludes(self.address, self._reader.known):
            raise PeerLost("other hosts have continued without this one, and they write the job's checkpoints")

    def survey(self) -> Survivors:
        """Ask the reachable hosts what they hold."""
        with contextlib.suppress(PeerLost):  # the main loop notices a missing snapshot manager
            if self._reader is not None:
                return self._reader.survey(self._manager())
        return Survivors()

    def step_to_save(self, slots: Collection[int], saved: int) -> int:
        """The newest recoverable step, if the job stands still and this host should lead now. Otherwise NO_STEP."""
        duty = self._page.duty
        if duty is SaveDuty.NONE:
            self._survey_at = 0.0
            self._interval_s = SURVEY_S
        if duty is SaveDuty.NONE or time.monotonic() < self._survey_at:
            return NO_STEP
        self._survey_at = time.monotonic() + self._interval_s
        self._interval_s = min(2 * self._interval_s, SURVEY_MAX_S)
        try:
            self.check_side()
        except PeerLost, CheckpointError:
            return NO_STEP
        survivors = self.survey()
        step = survivors.coverage.newest(slots)
        is_senior = survivors.addresses[:1] == (self.address,)
        must_decode = any(step in survivors.coverage.lost.get(slot, ()) for slot in slots)
        leads = should_lead(duty, is_senior=is_senior, must_decode=must_decode, is_saved=step <= saved)
        return step if leads else NO_STEP

    def offers(self, attempt: Attempt, hosts: Collection[str]) -> tuple[Holdings, list[str]]:
        """Return the snapshots that only parity has, and those `hosts` of the attempt that can decode them."""
        survivors = self.survey()
        if not survivors.coverage.lost:
            return {}, []
        names = attempt.names()
        others = [host for host in sorted(hosts) if f"{host}.parity" in names]
        reachable = [host for host in others if attempt.read(host, "parity") in survivors.addresses]
        return survivors.coverage.lost, [*reachable, attempt.host]

    def decode(self, attempt: Attempt, step: int, slots: Collection[int]) -> list[DecodedShare]:
        """Open and verify these lost shares. Raises SnapshotError."""
        survivors = self.survey() if slots else Survivors()
        return [DecodedShare(survivors.open(slot, step), attempt.advance) for slot in slots]
