"""The life cycle of a script's setup, which is the code before protect() or Trainer.steps(), in one process.

    begin() ──▶ the setup ──▶ joining(): the journal is saved ──▶ resumed(): the earlier files are put back
                    └──▶ ended_by(): a repeated setup leaves a note for the agent, which reads it with failure_of()

The launcher calls begin() and ended_by(), and the runtime calls the others.
"""

from __future__ import annotations

import contextlib
import os
import sys
import sysconfig
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.lost_peer import news_patience_s

from ...heuristics.drill.first_reads import FirstReads
from ...heuristics.drill.rehearsed import RehearsedFiles
from ...heuristics.drill.setup_watch import SetupWatch
from ...heuristics.file_guard import atomic_save
from ...heuristics.file_guard.guard import FileGuard, FolderRecorder
from ...heuristics.file_guard.journal import SetupJournal
from ...heuristics.file_guard.ownership import Repetition, is_below
from ...heuristics.file_guard.real_paths import real_path
from ...heuristics.file_guard.set_aside import SetAside
from ...heuristics.stream_seeds import StreamSeeds
from ...heuristics.trackers import frameworks
from ...heuristics.trackers.csv_logs import continue_csv_logs
from ...heuristics.trackers.output_folders import OutputFolders
from ...heuristics.trackers.runs import Trackers
from ..compat.import_hooks import after_import
from . import launch
from .choices import Choices
from .patches import replace_everywhere

NOTE_LIMIT: Final = 400


class SetupRun:
    """The setup of this process. `since` is None in a rank's first process, else when training began."""

    def __init__(self, folder: Path, since: float | None, *, waits: bool) -> None:
        self._folder, self._repeats, self._pid = folder, since is not None, os.getpid()
        self._alone = os.environ.get(env.SETUP_ALONE) == "1"
        self._journal = SetupJournal(
            folder / f"journal-{os.environ.get('RANK', '0')}", repeats=self._repeats, alone=self._alone
        )
        self.joined = self._saves_atomically = False
        if self._repeats:
            atomic_save.remove_torn(folder)
            self._make_saves_atomic()
        self.choices = Choices(os.environ)
        self._outputs = OutputFolders(self.choices, on_merge=self._merged)
        self.trackers = Trackers(self.choices, self._outputs, waits=waits)
        continues = launch.resumes_in_own_folder() and os.environ.get(env.SAME_RUN) != "off"
        after_import(frameworks.hooks(self.choices.first_value, repeats=self._repeats, continues=continues))
        if continues:
            continue_csv_logs()
        after_import(StreamSeeds(self.choices, os.environ).hooks())
        if os.environ.get(env.SAME_RUN) != "off":
            after_import(frameworks.folder_hooks(self._outputs, self.choices.first_value) | self.trackers.hooks())
        self.at_joining: list[Callable[[], None]] = []
        self._at_resumed: list[Callable[[], None]] = []
        self.at_success: Callable[[], None] = lambda: None
        self._in_setup = True
        self._guard = self._new_guard(since)
        self.watch = SetupWatch() if self._guard is not None and os.environ.get(env.DRILL) == "1" else None
        is_drilled = self.watch is not None or (self._guard is not None and starts_over())
        self._reads = FirstReads(os.environ, repeats=self._repeats) if is_drilled else None

    def _new_guard(self, since: float | None) -> FileGuard | FolderRecorder | None:
        if os.environ.get(env.FILE_GUARD) == "off":
            return None
        named = [os.environ.get(name) for name in (env.RUN_DIR, env.CHECKPOINTS, env.MEMORY)]
        # A first setup resolves them too, for the later ones.
        folders = [real_path(one, self._folder) for one in (*named, *self._journal.checkpoint_folders) if one]
        if since is None:
            return FolderRecorder(self._journal)
        busy = tuple(folder for folder in folders if not is_below(os.getcwd(), [folder]))
        repetition = Repetition(
            training_since=since,
            began=time.time(),
            alone=self._alone,
            busy_folders=busy,
            starts_over=starts_over(),
            second_try_at=float(os.environ[env.SECOND_TRY]) if env.SECOND_TRY in os.environ else None,
        )
        return FileGuard(self._journal, SetAside(os.environ), str(self._folder), repetition)

    def _merged(self, folder: str, suffix: str) -> None:
        if isinstance(self._guard, FileGuard):
            self._guard.merged(folder, suffix)

    def starts_child(self, command: Any, folder: Any) -> None:
        """See starts_child()."""
        if isinstance(self._guard, FileGuard):
            self._guard.starts_child(command, folder)

    def joining(self) -> None:
        """See joining()."""
        self.joined = True
        self.trackers.promoted()
        while self.at_joining:
            self.at_joining.pop(0)()
        self._make_saves_atomic()
        is_reseeded = self._reads is not None and self._has_new_seed()
        if isinstance(self._guard, FileGuard):
            if is_reseeded and starts_over():
                self._guard.supersede()
            self._guard.joining()
        self.choices.save()
        self._journal.save()

    def _has_new_seed(self) -> bool:
        """If so, a job that starts over does not get the first process's weights and random numbers."""
        torch = sys.modules.get("torch")
        return torch is not None and self.choices.first_value("seed", torch.initial_seed) != torch.initial_seed()

    def checkpoints_to(self, folder: str) -> None:
        """See checkpoints_to()."""
        if folder not in self._journal.checkpoint_folders:
            real_path(folder, self._folder)
        self._journal.checkpoint_folders.add(folder)
        self._journal.save()

    def resumed(self) -> None:
        """See resumed()."""
        if self._in_setup:
            self._in_setup = False
            if self._reads is not None:
                self._reads.close()
            if self.watch is not None:
                self.watch.setup_ends()
            if self._guard is not None:
                self._guard.close()
            self._journal.finish()
            self._outputs.resumed()
            while self._at_resumed:
                self._at_resumed.pop(0)()

    def with_earlier_files(self, call: Callable[[], None]) -> None:
        """See with_earlier_files()."""
        if self._in_setup:
            self._at_resumed.append(call)
        else:
            call()

    def ended_by(self, error: BaseException) -> None:
        """See ended_by()."""
        if self._repeats and self._in_setup and os.getpid() == self._pid:
            if not self.joined and not isinstance(error, KeyboardInterrupt):
                # If another rank is lost, the agent ends this process meanwhile.
                time.sleep(news_patience_s(error, os.environ))
            with contextlib.suppress(OSError, ValueError):
                (self._folder / f"failed-{self._pid}").write_text(describe(error))

    def _make_saves_atomic(self) -> None:
        def patch(torch: Any) -> None:
            replace_everywhere({torch.save: atomic_save.atomic(torch.save, self._folder)})

        if not self._saves_atomically and os.environ.get(env.FILE_GUARD) != "off":
            self._saves_atomically = True
            after_import({"torch": patch})


_exit_codes: list[int] = []
_current: SetupRun | None = None


def begin(*, waits: bool = False) -> None:
    """Call before the script runs, in the environment of a rank. `waits` is true in a warm standby."""
    global _current
    if folder := os.environ.get(env.SETUP_RECORDS):
        if starts_over():
            RehearsedFiles(os.environ).undo()
        since = os.environ.get(env.TRAINING_SINCE)
        _current = SetupRun(Path(folder), None if since is None else float(since), waits=waits)


def joining() -> None:
    """The script is about to join the job. From now on, any failure makes another process repeat its setup."""
    if _current is None:  # The launcher has not run this script itself.
        begin()
    if _current is not None:
        _current.joining()


def starts_child(command: Any, folder: Any) -> None:
    """The setup is about to run a command, given as for subprocess.Popen, in this folder or else the current one."""
    if _current is not None:
        _current.starts_child(command, folder)


def at_joining(call: Callable[[], None]) -> None:
    """Have joining() make this call, before the agent hears from the rank."""
    if _current is not None:
        _current.at_joining.append(call)


def with_earlier_files(call: Callable[[], None]) -> None:
    """Make this call as soon as the files that the setup has removed or replaced are back."""
    if _current is None:
        call()
    else:
        _current.with_earlier_files(call)


def trackers() -> Trackers | None:
    """The experiment trackers of this process."""
    return None if _current is None else _current.trackers


def watched() -> SetupWatch | None:
    """What has been observed of the setup under --drill."""
    return None if _current is None else _current.watch


def starts_over() -> bool:
    """Whether a drill has ended, and this process must begin as the launch's first one did."""
    return os.environ.get(env.DRILL) == env.STARTS_OVER


def has_joined() -> bool:
    """Whether joining() has been called in a rank."""
    return _current is not None and _current.joined


def checkpoints_to(folder: str) -> None:
    """The script has asked for checkpoints in this folder, which the saver also uses during a repeated setup."""
    if _current is not None:
        _current.checkpoints_to(folder)


def resumed() -> None:
    """The script has reached the point at which the job continues."""
    if _current is not None:
        _current.resumed()


def looping(inside: bool) -> None:
    """The script is inside its training loop, or has left it."""
    if _current is not None:
        _current.choices.in_loop = inside


def ended_by(error: BaseException) -> None:
    """The script has exited or failed with this exception."""
    if _current is not None:
        _current.ended_by(error)


def remember(key: str, value: Any, *, at_once: bool = False) -> None:
    """Record a JSON value for this rank's later processes. Unless `at_once`, that waits until this one has joined."""
    if _current is not None:
        _current.choices.record(key, value)
        if at_once:
            _current.choices.save()


def recalled(key: str) -> Any:
    """What an earlier process of this rank has passed to remember(), or None."""
    return None if _current is None else _current.choices.earlier().get(key)


def at_success(call: Callable[[], None]) -> None:
    """Have succeeded() make this call, instead of any earlier one."""
    if _current is not None:
        _current.at_success = call


def succeeded() -> None:
    """The script has ended with code 0. Unlike in an exit handler, threads still work and an error fails the rank."""
    if _current is not None:
        _current.at_success()


def exits_with(code: int) -> None:
    """The script has ended, and its exit handlers are about to run."""
    _exit_codes.append(code)


def has_succeeded() -> bool:
    """Whether the script is known to have ended with exit code 0."""
    return _exit_codes == [0]


def failure_of(pid: int, folder: str) -> str:
    """What has ended the repeated setup of a dead process, and where. Empty if it has left no note."""
    with contextlib.suppress(OSError, ValueError):
        return Path(folder, f"failed-{pid}").read_text() if folder else ""
    return ""


def describe(error: BaseException) -> str:
    """Name an exception and the innermost line of the user's code that led to it, or of a library if there is none."""
    ours = str(Path(os.path.abspath(__file__)).parents[3])
    frames = [one for one in traceback.extract_tb(error.__traceback__) if not one.filename.startswith((ours, "<"))]
    libraries = tuple(sysconfig.get_path(name) for name in ("stdlib", "platstdlib"))
    users = [one for one in frames if not one.filename.startswith(libraries) and "-packages" not in one.filename]
    place = "".join(f" at {os.path.basename(one.filename)}:{one.lineno}" for one in (users or frames)[-1:])
    if isinstance(error, SystemExit):
        return f"sys.exit(){place}"
    return ": ".join([type(error).__name__ + place, *str(error).strip().splitlines()[:1]])[:NOTE_LIMIT]
