"""Lets a healthy rank flush its experiment trackers before it is replaced or stopped.

The agent waits while the lease page says that a flush is due, but for at most FLUSH_S.
"""

from __future__ import annotations

import logging
import threading

from holdfast.proto.lease import FLUSH_S, LeasePage, Word

from ..repeat import setup

log = logging.getLogger(__name__)


class TrackerFlush:
    """`closes` is false if the process may outlive its generation, and therefore still needs its runs."""

    def __init__(self, page: LeasePage, *, closes: bool) -> None:
        self.has_closed = False
        """Whether the runs have been closed, so that the script may fail when it logs to them."""
        self._page = page
        self._closes = closes

    def arm(self) -> None:
        """Call when a generation begins."""
        if (trackers := setup.trackers()) is not None:
            trackers.when_started(lambda: self._page.set(Word.UNFLUSHED, 1))

    def begin(self) -> threading.Thread:
        """Flush in a new thread, because the main thread may wait for a lost rank for ever."""
        thread = threading.Thread(target=self._flush, name="holdfast-trackers", daemon=True)
        thread.start()
        return thread

    def run(self) -> None:
        """Flush, and wait for at most FLUSH_S."""
        self.begin().join(FLUSH_S)

    def _flush(self) -> None:
        try:
            if (trackers := setup.trackers()) is not None and trackers.has_started:
                self.has_closed = self._closes
                trackers.flush(closes=self._closes)
        except Exception as error:  # A tracker may raise anything, which must not delay the recovery.
            log.info("cannot flush the trackers: %r", error)
        finally:
            self._page.set(Word.UNFLUSHED, 0)
