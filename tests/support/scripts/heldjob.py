"""hostjob.py for tests that act on a running job: it does not finish before the file named by --hurry exists.

Until then, each of its last steps waits a second longer than the one before, for minutes in total. It never stops
completely, because ranks rejoin and confirm parity only in steps.

With --await-saver, its third step waits until the checkpoint savers are running.
"""

import sys
from collections.abc import Iterator
from typing import Any

from holdfast.benchmarks.testing import small_job
from holdfast.runtime import Trainer

from support.scripts.gates import await_file, await_saver

HELD_STEPS = 20
AWAITS_SAVER = "--await-saver" in sys.argv


class HeldTrainer(Trainer):
    def steps(self, until: int) -> Iterator[Any]:
        hurry = small_job.parse_arguments().hurry
        for step in super().steps(until):
            if AWAITS_SAVER and step.number == 3:
                await_saver(self.rank)
            if hurry is not None:
                await_file(hurry, patience_s=step.number - max(until - HELD_STEPS, until // 2))
            yield step


if __name__ == "__main__":
    sys.argv = [word for word in sys.argv if word != "--await-saver"]
    small_job.Trainer = HeldTrainer
    small_job.main()
