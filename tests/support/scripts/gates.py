"""Lets a script wait between two steps, so that its job cannot outrun the test or the checkpoint saver."""

import math
import os
import threading
import time
from pathlib import Path

from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.proto import env
from holdfast.proto.ids import NO_STEP

DEADLINE_S = 440.0


def await_file(path: Path, patience_s: float = math.inf) -> None:
    """Return when the file exists, or after `patience_s`."""
    end = time.monotonic() + patience_s
    while not path.exists() and time.monotonic() < end:
        threading.Event().wait(0.01)


def await_saved(folder: Path, step: int) -> None:
    """Wait for the checkpoint of `step`, because a saver that starts late or is slower than training skips some.

    COMMIT appears too early: the saver schedules its next checkpoint afterwards, beyond the newest step at that time.
    """
    end, latest = time.monotonic() + DEADLINE_S, folder / "latest"
    while not latest.exists() or int(latest.read_text().removeprefix("step-")) < step:
        assert time.monotonic() < end, f"step {step} was not saved in {folder}"
        threading.Event().wait(0.01)


def await_saver(rank: int) -> None:
    """Wait for this host's saver, which starts beside the ranks. Until then they retain no step for a checkpoint."""
    page = SaverPage(Path(os.environ[env.SAVER]))
    while not page.beat_ns or (rank == 0 and page.due == NO_STEP):
        threading.Event().wait(0.01)
