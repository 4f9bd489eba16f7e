"""hostjob.py, but it cannot end before the file named by --hurry exists."""

from holdfast.benchmarks.testing import small_job
from holdfast.runtime import Trainer

from support.pacing import hold_back

HELD_STEPS = 10
arguments = small_job.parse_arguments()


class HeldTrainer(Trainer):
    def steps(self, until):
        for step in super().steps(until=until):
            yield step
            hold_back(step.number - (until - HELD_STEPS), arguments.hurry)


small_job.Trainer = HeldTrainer
small_job.main()
