"""Importing this module gives a process the automatic snapshots of a job that has reached its longest interval.

With WARM_MODULES=support.long_interval, the jobs of any test run that way.
"""

from holdfast.proto.recovery.interval import AUTO, INTERVALS
from holdfast.runtime.base.snapshot import schedule, writer


class LongSchedule(schedule.Schedule):
    def __init__(self, every, **options):
        super().__init__(AUTO if every == 1 else every, **options)

    @property
    def proposal(self):
        return INTERVALS[-1] if self.auto else super().proposal


writer.Schedule = LongSchedule
