"""hostjob.py, but it cannot end before the file named by --hurry exists.

With --flip, each step also waits for its parity delivery. Replicas are compared only if that is not interrupted.
"""

from holdfast.benchmarks.testing import small_job
from holdfast.runtime import Trainer
from holdfast.runtime.base.snapshot.writer import Snapshots

from support.pacing import hold_back

HELD_STEPS = 10
arguments, copy = small_job.parse_arguments(), Snapshots._copy


class HeldTrainer(Trainer):
    def steps(self, until):
        for step in super().steps(until=until):
            yield step
            hold_back(step.number - (until - HELD_STEPS), arguments.hurry)


def copy_and_deliver(snapshots, job):
    if (work := copy(snapshots, job)) is not None:
        snapshots._deliver(job, work)


if arguments.flip:
    Snapshots._copy = copy_and_deliver
small_job.Trainer = HeldTrainer
small_job.main()
