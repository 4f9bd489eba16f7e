"""The file guard's life in one process: its journal, the guard itself, and atomic saves."""

from __future__ import annotations

import os
import time
from pathlib import Path
from types import ModuleType

from holdfast.proto import env

from ...base.compat.import_hooks import after_import
from ...base.repeat.hooks import Setup, SetupHook
from ...base.repeat.patches import replace_everywhere
from . import atomic_save
from .guard import FileGuard, FolderRecorder
from .journal import SetupJournal
from .ownership import Repetition, is_below
from .real_paths import real_path
from .set_aside import SetAside


class GuardedSetup(SetupHook):
    """A first setup is only recorded, and a repeated one is guarded. `folder` is the host's private one."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self._setup = setup
        self._folder = folder
        self._alone = os.environ.get(env.SETUP_ALONE) == "1"
        repeats = setup.training_since is not None
        path = folder / f"journal-{os.environ.get('RANK', '0')}"
        self._journal = SetupJournal(path, repeats=repeats, alone=self._alone)
        self._recorder: FolderRecorder | None = None
        self._guard: FileGuard | None = None
        self._saves_atomically = False
        if repeats:
            atomic_save.remove_torn(folder)
            self._make_saves_atomic()

    def start_guard(self) -> None:
        """Wrap the file functions until resumed()."""
        named = [os.environ.get(name) for name in (env.RUN_DIR, env.CHECKPOINTS, env.MEMORY)]
        # A first setup resolves them too, for the later ones.
        folders = [real_path(path, self._folder) for path in (*named, *self._journal.checkpoint_folders) if path]
        if self._setup.training_since is None:
            self._recorder = FolderRecorder(self._journal)
            return
        repetition = Repetition(
            training_since=self._setup.training_since,
            began=time.time(),
            alone=self._alone,
            busy_folders=tuple(folder for folder in folders if not is_below(os.getcwd(), [folder])),
            starts_over=self._setup.starts_over,
            second_try_at=float(os.environ[env.SECOND_TRY]) if env.SECOND_TRY in os.environ else None,
        )
        self._guard = FileGuard(self._journal, SetAside(os.environ), str(self._folder), repetition)

    def merged(self, folder: str, suffix: str) -> None:
        """See FileGuard.merged()."""
        if self._guard is not None:
            self._guard.merged(folder, suffix)

    def supersede(self) -> None:
        """See FileGuard.supersede()."""
        if self._guard is not None:
            self._guard.supersede()

    def starts_child(self, command: object, folder: object) -> None:
        """See FileGuard.starts_child()."""
        if self._guard is not None:
            self._guard.starts_child(command, folder)

    def checkpoints_to(self, folder: str) -> None:
        """Record a folder that the saver also uses during a repeated setup."""
        if folder not in self._journal.checkpoint_folders:
            real_path(folder, self._folder)
        self._journal.checkpoint_folders.add(folder)
        self._journal.save()

    def joining(self) -> None:
        """Save the journal, after everything else that a later process reads."""
        self._make_saves_atomic()
        if self._guard is not None:
            self._guard.joining()
        self._setup.choices.save()
        self._journal.save()

    def resumed(self) -> None:
        """Put the earlier files back."""
        if self._recorder is not None:
            self._recorder.close()
        if self._guard is not None:
            self._guard.close()
        self._journal.finish()

    def _make_saves_atomic(self) -> None:
        def patch(torch: ModuleType) -> None:
            replace_everywhere({torch.save: atomic_save.atomic(torch.save, self._folder)})

        if not self._saves_atomically and os.environ.get(env.FILE_GUARD) != "off":
            self._saves_atomically = True
            after_import({"torch": patch})
