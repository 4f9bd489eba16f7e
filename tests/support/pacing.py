"""Calls with which a test's script makes its outcome independent of the machine's speed."""

import math
import time
from pathlib import Path

from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.proto.ids import NO_STEP
from holdfast.runtime.base.rank import step_timing
from holdfast.runtime.protect.snapshot import retention

POLL_S = 0.02


def hold_back(steps: int, hurry: Path | None) -> None:
    """Pause until `hurry` exists, but at most a time that doubles with `steps`. No pause if `steps` is negative.

    The job cannot end before the test has acted, and it still takes the steps that parity needs to be reported.
    """
    end = time.monotonic() + 0.25 * 2**steps
    while steps >= 0 and hurry is not None and not hurry.exists() and time.monotonic() < end:
        time.sleep(POLL_S)


def await_checkpoint(folder: Path) -> None:
    """Wait for the first checkpoint. Ranks retain no step for a saver that is still starting."""
    while not any(folder.glob("step-*/COMMIT")):
        time.sleep(POLL_S)


def await_saver(path: str, rank: int) -> None:
    """Wait until the saver with this page runs. That of rank 0 must also have asked the ranks to retain a step."""
    page = SaverPage(path)
    while not page.beat_ns or (rank == 0 and page.due == NO_STEP):
        time.sleep(POLL_S)


def skip_no_snapshot() -> None:
    """Make protect() wait for a starved coordinator's retention decision instead of skipping a snapshot."""
    retention.SOON_S = 10.0


def report_no_timings() -> None:
    """Keep a busy machine from making a Trainer's rank a straggler, for which an elastic job would repartition."""
    step_timing.SECONDS = math.inf
