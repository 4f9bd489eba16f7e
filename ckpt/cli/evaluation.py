"""Runs the command of `merge --evaluate` on a candidate, and reads its score.

Invariant: the command comes only from the command line, and no shell interprets it or the candidate's path.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ..universal.errors import UsageError

_PATH: Final = "{}"
_OPERATORS: Final = frozenset(("|", "||", "&&", ";", ">", ">>", "<", "2>&1"))
_TAIL_BYTES: Final = 1000
_SHOWN_LINES: Final = 3


def parse_command(text: str | None) -> list[str]:
    """Split the command into words, one of which has a place for the path. Raises UsageError."""
    try:
        words = shlex.split(text or "")
    except ValueError as error:
        raise UsageError(f"--evaluate cannot be split into words: {error}") from None
    if not words:
        raise UsageError("--weights greedy needs a command that prints a score, as in --evaluate 'python score.py {}'")
    if operators := _OPERATORS.intersection(words):
        raise UsageError(f"--evaluate runs without a shell, so it cannot use {min(operators)}", next="write a script")
    if shutil.which(words[0]) is None:
        raise UsageError("the program of --evaluate is missing or not executable", program=words[0])
    return words if any(_PATH in word for word in words) else [*words, _PATH]


def score_of(command: Sequence[str], candidate: Path, logs: Path) -> float:
    """Return the number on the last line of the command's output, which goes to `logs`. Raises UsageError."""
    words = [word.replace(_PATH, str(candidate)) for word in command]
    with (logs / "stdout").open("wb") as stdout, (logs / "stderr").open("wb") as stderr:
        try:
            code = subprocess.run(words, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, check=False).returncode
        except OSError as error:
            message = f"the program of --evaluate cannot be started: {error.strerror}"
            raise UsageError(message, program=words[0], next="check its #! line, or name its interpreter") from None
    printed = _last_lines(logs / "stdout")
    advice = f"its output is in {logs}; repeat the merge with --resume to continue with this trial"
    if code:
        ending = f"was killed by signal {-code}" if code < 0 else f"failed with exit code {code}"
        message = " | ".join(_last_lines(logs / "stderr") or printed) or "it printed nothing"
        raise UsageError(f"the command of --evaluate {ending}: {message}", next=advice)
    last = "".join(printed[-1:])
    try:
        return float(last)
    except ValueError:
        raise UsageError(f"the last line that --evaluate printed is not a number: {last!r}", next=advice) from None


def _last_lines(path: Path) -> list[str]:
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
        return file.read(_TAIL_BYTES).decode(errors="replace").strip().splitlines()[-_SHOWN_LINES:]
