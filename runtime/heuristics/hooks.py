"""Connects the heuristics that act in a script's setup, and those that the agent finishes. It imports no torch."""

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType

from holdfast.proto import env

from ..base.compat.import_hooks import after_import
from ..base.repeat import launch
from ..base.repeat.hooks import AgentHook, Flush, Setup, SetupHook
from ..base.repeat.patches import replace_everywhere
from .file_guard import atomic_save
from .file_guard.guard import FileGuard, FolderRecorder
from .file_guard.journal import SetupJournal
from .file_guard.ownership import Repetition, is_below
from .file_guard.real_paths import real_path
from .file_guard.repeats import allow_repeats
from .file_guard.set_aside import SetAside
from .stream_seeds import StreamSeeds
from .trackers import frameworks
from .trackers.csv_logs import continue_csv_logs
from .trackers.output_folders import OutputFolders
from .trackers.runs import Trackers


def for_setup(setup: Setup) -> list[SetupHook]:
    """The hooks of this process."""
    if setup.folder is None:
        return [_LightningLogs()]
    return [_LightningLogs(), RepeatableSetup(setup, setup.folder)]


def for_agent(environment: Mapping[str, str]) -> list[AgentHook]:
    """The hooks of a host whose ranks have these variables."""
    return [_Leftovers(environment)]


class _LightningLogs(SetupHook):
    """A repeated setup gives Lightning's loggers their previous folder. This part also works under torchrun."""

    def continues_outputs(self) -> None:
        continue_csv_logs()

    def is_continued(self, folder: str) -> bool:
        return frameworks.is_in_continued_version(folder)


class RepeatableSetup(SetupHook):
    """The file guard and the trackers, which depend on each other's order."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self._setup = setup
        self._folder = folder
        self._alone = setup.is_standby
        repeats = setup.training_since is not None
        path = folder / f"journal-{os.environ.get('RANK', '0')}"
        self._journal = SetupJournal(path, repeats=repeats, alone=self._alone)
        self._saves_atomically = False
        if repeats:
            atomic_save.remove_torn(folder)
            self._make_saves_atomic()
        self._outputs = OutputFolders(setup.choices, on_merge=self._merged)
        self._trackers = Trackers(setup.choices, self._outputs, waits=setup.is_standby)
        setup.at_joining.append(self._trackers.promoted)
        self._patch_libraries(repeats=repeats)
        self._guard = self._new_guard()

    def _patch_libraries(self, *, repeats: bool) -> None:
        choices = self._setup.choices
        is_same_run = os.environ.get(env.SAME_RUN) != "off"
        continues = is_same_run and launch.resumes_in_own_folder()
        after_import(frameworks.hooks(choices.first_value, repeats=repeats, continues=continues))
        if continues:
            continue_csv_logs()
        after_import(StreamSeeds(choices, os.environ).hooks())
        if is_same_run:
            after_import(frameworks.folder_hooks(self._outputs, choices.first_value) | self._trackers.hooks())

    def _new_guard(self) -> FileGuard | FolderRecorder | None:
        if os.environ.get(env.FILE_GUARD) == "off":
            return None
        named = [os.environ.get(name) for name in (env.RUN_DIR, env.CHECKPOINTS)]
        # A first setup resolves them too, for the later ones.
        folders = [real_path(path, self._folder) for path in (*named, *self._journal.checkpoint_folders) if path]
        if self._setup.training_since is None:
            return FolderRecorder(self._journal)
        repetition = Repetition(
            training_since=self._setup.training_since,
            began=time.time(),
            alone=self._alone,
            busy_folders=tuple(folder for folder in folders if not is_below(os.getcwd(), [folder])),
        )
        return FileGuard(self._journal, SetAside(os.environ), str(self._folder), repetition)

    def _merged(self, folder: str, suffix: str) -> None:
        if isinstance(self._guard, FileGuard):
            self._guard.merged(folder, suffix)

    def starts_child(self, command: object, folder: object) -> None:
        """See FileGuard.starts_child()."""
        if isinstance(self._guard, FileGuard):
            self._guard.starts_child(command, folder)

    def checkpoints_to(self, folder: str) -> None:
        """Record a folder that the saver also uses during a repeated setup."""
        if folder not in self._journal.checkpoint_folders:
            real_path(folder, self._folder)
        self._journal.checkpoint_folders.add(folder)
        self._journal.save()

    def when_tracking(self, call: Callable[[Flush], None]) -> None:
        """See Trackers.when_started()."""
        self._trackers.when_started(lambda: call(self._trackers.flush))

    def joining(self) -> None:
        """Save the journal, after everything else that a later process reads."""
        self._make_saves_atomic()
        if isinstance(self._guard, FileGuard):
            self._guard.joining()
        self._setup.choices.save()
        self._journal.save()

    def resumed(self) -> None:
        """Put the earlier files back."""
        if self._guard is not None:
            self._guard.close()
            if self._setup.training_since is not None or launch.resumes_in_own_folder():
                allow_repeats(self._setup.training_since)
        self._journal.finish()
        self._outputs.resumed()

    def _make_saves_atomic(self) -> None:
        if not self._saves_atomically and os.environ.get(env.FILE_GUARD) != "off":
            self._saves_atomically = True
            make_saves_atomic(self._folder)


def make_saves_atomic(markers: Path) -> None:
    """Wrap torch.save() once torch is imported, unless that has been done. A FileWatch sees only its files."""

    def patch(torch: ModuleType) -> None:
        if not hasattr(torch.save, "is_atomic"):
            wrapper = atomic_save.atomic(torch.save, markers)
            vars(wrapper)["is_atomic"] = True
            replace_everywhere({torch.save: wrapper})

    after_import({"torch": patch})


class _Leftovers(AgentHook):
    """The files that the file guard has moved."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment

    def standbys_ended(self) -> None:
        SetAside(self._environment).put_back()  # The job may have ended during a repeated setup.
