"""Makes a process continue the trackers' runs, the output folders and the logs of an earlier one."""

from __future__ import annotations

import os
from collections.abc import Callable

from holdfast.proto import env

from ...base.compat.import_hooks import after_import
from ...base.repeat import launch
from ...base.repeat.hooks import Flush, Setup, SetupHook
from . import frameworks
from .csv_logs import continue_csv_logs
from .output_folders import OutputFolders
from .runs import Trackers


class ContinuedRuns(SetupHook):
    """The part that must see the entire setup. See OutputFolders for `on_merge`."""

    def __init__(self, setup: Setup, *, on_merge: Callable[[str, str], None]) -> None:
        self.outputs = OutputFolders(setup.choices, on_merge=on_merge)
        self._trackers = Trackers(setup.choices, self.outputs, waits=setup.is_standby)
        setup.at_joining.append(self._trackers.promoted)
        first_value = setup.choices.first_value
        is_same_run = os.environ.get(env.SAME_RUN) != "off"
        continues = is_same_run and launch.resumes_in_own_folder()
        after_import(frameworks.hooks(first_value, repeats=setup.training_since is not None, continues=continues))
        if continues:
            continue_csv_logs()
        if is_same_run:
            after_import(frameworks.folder_hooks(self.outputs, first_value) | self._trackers.hooks())

    def when_tracking(self, call: Callable[[Flush], None]) -> None:
        """See SetupHook."""
        self._trackers.when_started(lambda: call(self._trackers.flush))

    def resumed(self) -> None:
        """See OutputFolders.resumed()."""
        self.outputs.resumed()


class ContinuedLogs(SetupHook):
    """The part for Lightning's loggers, which also works under torchrun."""

    def continues_outputs(self) -> None:
        """A repeated setup gives the loggers their previous folder."""
        continue_csv_logs()

    def is_continued(self, folder: str) -> bool:
        """See frameworks.is_in_continued_version()."""
        return frameworks.is_in_continued_version(folder)
