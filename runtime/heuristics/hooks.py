"""Connects the heuristics that act in a script's setup, and those that the agent finishes. It imports no torch."""

from __future__ import annotations

import os
from collections.abc import Mapping

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ..base.compat.import_hooks import after_import
from ..base.repeat.hooks import AgentHook, Setup, SetupHook
from .drill.rehearsed import RehearsedFiles
from .drill.setup_watch import DrilledSetup
from .experiment.ending import LaunchNotes
from .file_guard.hook import GuardedSetup
from .file_guard.set_aside import SetAside
from .stream_seeds import StreamSeeds
from .trackers.hook import ContinuedLogs, ContinuedRuns


def for_setup(setup: Setup) -> list[SetupHook]:
    """The hooks of this process. The drill stops observing before the file guard returns the earlier files."""
    if setup.folder is None:
        return [ContinuedLogs()]
    if setup.starts_over:
        RehearsedFiles(os.environ).undo()
    files = GuardedSetup(setup, setup.folder)
    runs = ContinuedRuns(setup, on_merge=files.merged)
    after_import(StreamSeeds(setup.choices, os.environ).hooks())
    hooks: list[SetupHook] = [files, runs, ContinuedLogs()]
    if os.environ.get(env.FILE_GUARD) == "off":
        return hooks
    files.start_guard()
    if setup.starts_over or os.environ.get(env.DRILL) == "1":
        hooks.insert(0, DrilledSetup(setup, on_new_seed=files.supersede))
    return hooks


def for_agent(environment: Mapping[str, str]) -> list[AgentHook]:
    """The hooks of a host whose ranks have these variables."""
    return [_Leftovers(environment)]


class _Leftovers(AgentHook):
    """The experiment's notes, and the files that the file guard or a drill has moved."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._notes = LaunchNotes()

    def host_closes(self) -> None:
        self._notes = LaunchNotes.read(self._environment[env.SETUP_RECORDS])

    def standbys_ended(self) -> None:
        SetAside(self._environment).put_back()  # The job may have ended during a repeated setup.

    def drill_ended(self, *, discards: bool) -> None:
        files = RehearsedFiles(self._environment)
        if discards:
            files.undo()
        files.keep()

    def job_succeeded(self, *, is_resume_named: bool) -> None:
        if refusal := self._notes.conclude(is_named=is_resume_named):
            raise ConfigError(refusal)
