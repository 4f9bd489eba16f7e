"""Output of the verbs: the result goes to stdout at the end, and notes and the progress bar go to stderr.

A separate thread draws the bar by polling a counter, so the code that does the work is unaware of it.

Invariants: with --json, stdout contains exactly one JSON object; stderr contains no control characters unless it is a
terminal.
"""

import contextlib
import json
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from holdfast.proto.inputs.terminal import printable
from holdfast.proto.units import format_duration, format_size

REDRAW_S: Final = 0.2
WIDTH: Final = 24
NAMES_MAX: Final = 40


class Console:
    """Prints one verb's notes, progress and result."""

    def __init__(self, *, json: bool, verb: str, progress: bool = True) -> None:
        self.json: Final = json
        self.verb: Final = verb
        self._progress = progress and sys.stderr.isatty()
        self.notes: list[str] = []
        self._read: dict[str, int | None] = {}

    def note(self, text: str) -> None:
        """Print a note to stderr. With --json, it is also included in the result."""
        self.notes.append(text)
        print(f"holdfast ckpt {self.verb}: note: {printable(text)}", file=sys.stderr)

    def reading(self, path: object, step: float | None) -> None:
        """Record a checkpoint that was read. It is named with the result, so that an error stays one line."""
        self._read[str(path)] = None if step is None or not math.isfinite(step) else int(step)

    def name_steps(self) -> None:
        """Print the step of each checkpoint that was read, if it records one."""
        for path, step in self._read.items():
            if step is not None:
                print(f"holdfast ckpt {self.verb}: read step {step} from {printable(path)}", file=sys.stderr)

    def result(self, value: Mapping[str, Any], lines: Iterable[str]) -> None:
        """Print the result: `value` with --json, otherwise `lines`."""
        if self.json:
            notes = {"notes": list(dict.fromkeys([*self.notes, *value.get("notes", ())]))} if self.notes else {}
            read = {"read": [{"path": path, "step": step} for path, step in self._read.items()]} if self._read else {}
            print(json.dumps(plain({**value, **notes, **read}), allow_nan=False))
        else:
            self.name_steps()
            for line in lines:
                print(printable(line))
        sys.stdout.flush()

    @contextlib.contextmanager
    def progress(self, what: str, total: int, done: Callable[[], int]) -> Iterator[None]:
        """Draw a bar while the block runs."""
        if not self._progress or total <= 0:
            yield
            return
        stop = threading.Event()
        began = time.monotonic()

        def draw() -> None:
            while not stop.wait(REDRAW_S):
                text = bar(what, done(), total, time.monotonic() - began)
                print(f"\r\x1b[2K{text}", end="", file=sys.stderr, flush=True)

        thread = threading.Thread(target=draw, name="checkpoint-progress", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            print("\r\x1b[2K", end="", file=sys.stderr, flush=True)


class Quiet(Console):
    """Shows only the progress bar, for an intermediate result."""

    def note(self, text: str) -> None:
        """Print nothing."""

    def result(self, value: Mapping[str, Any], lines: Iterable[str]) -> None:
        """Print nothing."""


def bar(what: str, done: int, total: int, seconds: float) -> str:
    """Format one line of the progress bar."""
    part = min(done / total, 1.0)
    eighths = round(part * WIDTH * 8)
    drawn = "█" * (eighths // 8) + (" ▏▎▍▌▋▊▉"[eighths % 8] if eighths % 8 else "")
    rate = done / seconds if seconds > 0 else 0.0
    left = f"{format_duration((total - done) / rate)} left" if rate and done < total else "finishing"
    amounts = f"{format_size(done)} of {format_size(total)}  {format_size(round(rate))}/s"
    return f"{what} {drawn:<{WIDTH}} {part:4.0%}  {amounts}  {left}"


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Format a table, with numbers aligned right and text aligned left."""
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    right = [all(row[at].replace(",", "").replace(".", "").isdigit() for row in cells) for at in range(len(head))]
    widths = [max(len(head[at]), *(len(row[at]) for row in cells), 0) for at in range(len(head))]
    lines = []
    for row in [list(head), *cells]:
        parts = [cell.rjust(w) if r else cell.ljust(w) for cell, w, r in zip(row, widths, right, strict=True)]
        lines.append("  ".join(parts).rstrip())
    return lines


def plain(value: Any) -> Any:
    """Make `value` JSON-serializable. Infinities and NaN become strings."""
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    return value if value is None or isinstance(value, (bool, int, float, str)) else str(value)


def unchecked_json(unchecked: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"file": file, "reason": reason} for file, reason in sorted(unchecked.items())]


def unchecked_lines(unchecked: Mapping[str, str], label: str = "not checked") -> list[str]:
    """Format the files that a verb did not cover, given as file -> reason, with one line per reason."""
    lines = []
    for reason in sorted(set(unchecked.values())):
        names = sorted(file for file, its in unchecked.items() if its == reason)
        more = f" and {len(names) - NAMES_MAX} more; --json lists all" if len(names) > NAMES_MAX else ""
        lines.append(f"{label} ({reason}): {', '.join(names[:NAMES_MAX])}{more}")
    return lines
