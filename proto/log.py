"""The logger for the lines that Holdfast prints for its user, and the level of all of Holdfast's logging."""

import contextlib
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TextIO

from . import env
from .inputs.terminal import printable
from .redaction import redactor
from .slow_storage import StorageQueue
from .unfinished_line import line_break, watch_pipe

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def level() -> int:
    """The chosen level. It is read each time, because a forked rank gets its environment after the imports."""
    return LEVELS.get(os.environ.get(env.LOG_LEVEL, "").lower(), logging.INFO)


def own_redactor() -> Callable[[Any], Any]:
    """without_secrets() for many values."""
    variables = {name: os.environ.get(name, "") for name in os.environ}  # Another thread may be removing one.
    return redactor(variables, list(map(str, sys.argv[1:])))


def without_secrets(value: Any) -> Any:
    """Redact a text or a JSON value, knowing this process's variables and arguments.

    Every line, page and JSON file that Holdfast writes for people passes through this.
    """
    return own_redactor()(value)


class RedactingFormatter(logging.Formatter):
    """For the log of a daemon."""

    def format(self, record: logging.LogRecord) -> str:
        return str(without_secrets(super().format(record)))


class Terminal(logging.Logger):
    """Writes to stderr, whatever logging configuration the user's script has."""

    def isEnabledFor(self, wanted: int) -> bool:
        return wanted >= level()

    def handle(self, record: logging.LogRecord) -> None:
        text = printable(without_secrets(record.getMessage()), keep="\n\t")
        _write(f"{self.name} {text}\n")


class _ModuleLines(logging.Handler):
    """Begins a line for the script's handlers. If it has none, prints the record as logging itself would."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = [*logging.getLogger("holdfast").handlers, *logging.getLogger().handlers]
        if others := [handler for handler in handlers if handler is not self]:
            if any(record.levelno >= handler.level for handler in others):
                _write("")
        elif record.levelno >= logging.WARNING or level() == logging.DEBUG:
            _write(f"{without_secrets(self.format(record))}\n")


def _write(text: str) -> None:
    if _queue is None:
        _print(sys.stderr, text)
    else:
        _queue.submit(partial(_print, sys.stderr, text), len(text))


def _print(stream: TextIO, text: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):  # a closed stderr must not end the job
        stream.flush()
        stream.write(line_break() + text)  # a single write, because all ranks share the stream
        stream.flush()


_queue: StorageQueue | None = None
terminal: Final = Terminal("holdfast:")
"""For ranks, and for a command's errors."""
job_log: Final = Terminal("[holdfast]")
"""For the launcher's account of a job."""


def print_verbatim(text: str) -> None:
    """Write text, such as a rank's traceback, to stderr at any level."""
    _write(text)


def print_without_waiting() -> None:
    """From now on, queue the lines that stderr does not take at once. A scheduler may put it on shared storage."""
    global _queue
    _queue = _queue or StorageQueue()


def apply_level() -> None:
    """Set up the modules' own loggers. Apart from the level, they follow the script's logging configuration."""
    if env.AGENT in os.environ:
        print_without_waiting()
    watch_pipe()
    modules = logging.getLogger("holdfast")
    if level() != logging.INFO:
        modules.setLevel(level())
    if not any(isinstance(handler, _ModuleLines) for handler in modules.handlers):
        modules.handlers.insert(0, _ModuleLines())
