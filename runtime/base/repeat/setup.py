"""The life cycle of a script's setup, which is the code before protect() or Trainer.steps(), in one process.

    begin() ──▶ the setup ──▶ joining(): the choices are saved ──▶ resumed(): the job continues
                    └──▶ ended_by(): a repeated setup leaves a note for the agent, which reads it with failure_of()

The launcher calls begin() and ended_by(), and the runtime calls the others. Whatever the heuristics do in a setup
is behind the interface in hooks.py.
"""

import contextlib
import os
import sysconfig
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.log import without_secrets
from holdfast.proto.lost_peer import news_patience_s

from ... import registry
from .choices import Choices
from .hooks import Flush, Setup, SetupHook

NOTE_LIMIT: Final = 400


class SetupRun:
    """The setup of this process. `since` is None in a rank's first process, else when training began."""

    def __init__(self, folder: Path, since: float | None, *, waits: bool) -> None:
        self._folder = folder
        self._repeats = since is not None
        self._pid = os.getpid()
        self.is_running = True
        self._at_resumed: list[Callable[[], None]] = []
        self.joined = False
        self.choices = Choices(os.environ)
        self.at_joining: list[Callable[[], None]] = []
        self.at_success: Callable[[], None] = lambda: None
        self.at_exit: Callable[[SystemExit], None] = lambda error: None
        setup = Setup(
            choices=self.choices,
            folder=folder,
            training_since=since,
            is_standby=waits,
            at_joining=self.at_joining,
        )
        self.hooks = registry.setup_hooks(setup)

    @property
    def is_own_process(self) -> bool:
        """False in a process that the script has forked."""
        return os.getpid() == self._pid

    def joining(self) -> None:
        """See joining()."""
        self.joined = True
        while self.at_joining:
            self.at_joining.pop(0)()
        for hook in self.hooks:
            hook.joining()
        self.choices.save()

    def resumed(self) -> None:
        """See resumed()."""
        if not self.is_running:
            return
        self.is_running = False
        for hook in self.hooks:
            hook.resumed()
        while self._at_resumed:
            self._at_resumed.pop(0)()

    def with_earlier_files(self, call: Callable[[], None]) -> None:
        """See with_earlier_files()."""
        if self.is_running:
            self._at_resumed.append(call)
        else:
            call()

    def ended_by(self, error: BaseException) -> None:
        """See ended_by()."""
        if self._repeats and self.is_running and self.is_own_process:
            if not self.joined and not isinstance(error, KeyboardInterrupt):
                # If another rank is lost, the agent ends this process meanwhile.
                time.sleep(news_patience_s(error, os.environ))
            with contextlib.suppress(OSError, ValueError):
                (self._folder / f"failed-{self._pid}").write_text(describe(error))


_exit_codes: list[int] = []
_current: SetupRun | None = None


def begin(*, waits: bool = False) -> None:
    """Call before the script runs, in the environment of a rank. `waits` is true in a warm standby."""
    global _current
    if folder := os.environ.get(env.SETUP_RECORDS):
        since = os.environ.get(env.TRAINING_SINCE)
        _current = SetupRun(Path(folder), None if since is None else float(since), waits=waits)


def _hooks() -> list[SetupHook]:
    if _current is None:  # As under torchrun.
        return registry.setup_hooks(Setup(choices=Choices(os.environ)))
    return _current.hooks


def joining() -> None:
    """The script is about to join the job. From now on, any failure makes another process repeat its setup."""
    if _current is None:  # The launcher has not run this script itself.
        begin()
    if _current is not None:
        _current.joining()


def starts_child(command: object, folder: object) -> None:
    """The setup is about to run a command, given as for subprocess.Popen, in this folder or else the current one."""
    for hook in _hooks():
        hook.starts_child(command, folder)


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


def when_tracking(call: Callable[[Flush], None]) -> None:
    """Make this call whenever an experiment tracker starts, and now if one has."""
    for hook in _hooks():
        hook.when_tracking(call)


def continues_outputs() -> None:
    """This process protects a training whose outputs an earlier process has begun."""
    for hook in _hooks():
        hook.continues_outputs()


def is_continued(folder: str) -> bool:
    """Whether an earlier launch is known to have created this folder for this job alone."""
    return any(hook.is_continued(folder) for hook in _hooks())


def is_running() -> bool:
    """Whether this is a rank that has not called resumed() yet."""
    return _current is not None and _current.is_running


def has_joined() -> bool:
    """Whether joining() has been called in a rank."""
    return _current is not None and _current.joined


def checkpoints_to(folder: str) -> None:
    """The script has asked for checkpoints in this folder, which the saver also uses during a repeated setup."""
    for hook in _hooks():
        hook.checkpoints_to(folder)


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


def at_exit(call: Callable[[SystemExit], None]) -> None:
    """Have exiting() make this call, instead of any earlier one."""
    if _current is not None:
        _current.at_exit = call


def exiting(error: SystemExit) -> None:
    """The script has raised `error`, or has returned. Its threads still work."""
    if _current is not None and _current.is_own_process:
        _current.at_exit(error)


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
    return ": ".join([type(error).__name__ + place, *without_secrets(str(error).strip().splitlines()[:1])])[:NOTE_LIMIT]
