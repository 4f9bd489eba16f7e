"""Lets a healthy rank flush its experiment trackers before it is replaced or stopped.

The agent waits while the lease page says that a flush is due, but for at most FLUSH_S.
"""

import logging
import threading

from holdfast.proto.lease import FLUSH_S, LeasePage, Word

from ..repeat import setup
from ..repeat.hooks import Flush

log = logging.getLogger(__name__)


class TrackerFlush:
    """Flushing also closes the trackers' runs, because the process does not outlive it."""

    def __init__(self, page: LeasePage) -> None:
        self.has_closed = False
        """Whether the runs have been closed, so that the script may fail when it logs to them."""
        self._page = page
        self._is_armed = False
        self._flush_trackers: Flush | None = None
        setup.when_tracking(self._on_tracker)

    def _on_tracker(self, flush: Flush) -> None:
        self._flush_trackers = flush
        if self._is_armed:
            self._page.set(Word.UNFLUSHED, 1)

    def arm(self) -> None:
        """Call when a generation begins."""
        self._is_armed = True
        if self._flush_trackers is not None:
            self._page.set(Word.UNFLUSHED, 1)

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
            if self._flush_trackers is not None:
                self.has_closed = True
                self._flush_trackers()
        except Exception as error:  # A tracker may raise anything, which must not delay the recovery.
            log.info("cannot flush the trackers: %r", error)
        finally:
            self._page.set(Word.UNFLUSHED, 0)
