"""The logger for the lines that Holdfast prints for its user, and the level of all of Holdfast's logging."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from typing import Final

from . import env
from .inputs.terminal import printable

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def level() -> int:
    """The chosen level. It is read each time, because a forked rank gets its environment after the imports."""
    return LEVELS.get(os.environ.get(env.LOG_LEVEL, "").lower(), logging.INFO)


class Terminal(logging.Logger):
    """Writes to stderr, whatever logging configuration the user's script has."""

    def isEnabledFor(self, wanted: int) -> bool:
        return wanted >= level()

    def handle(self, record: logging.LogRecord) -> None:
        text = printable(record.getMessage(), keep="\n\t")
        with contextlib.suppress(AttributeError, OSError, ValueError):  # a closed stderr must not end the job
            sys.stderr.write(f"{self.name} {text}\n")  # a single write, because all ranks share the stream
            sys.stderr.flush()


terminal: Final = Terminal("holdfast:")
"""For ranks, and for a command's errors."""
job_log: Final = Terminal("[holdfast]")
"""For the launcher's account of a job."""


def apply_level() -> None:
    """Apply the level to the modules' own loggers, which otherwise follow the script's logging configuration."""
    if level() != logging.INFO:
        modules = logging.getLogger("holdfast")
        modules.setLevel(level())
        if level() == logging.DEBUG and not modules.hasHandlers():
            modules.addHandler(logging.StreamHandler())
