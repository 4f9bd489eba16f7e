"""`holdfast top`: a live terminal view of a job. It reads the run's records and never connects to the job."""

import contextlib
import os
import re
import signal
import sys
import termios
import time
import tty
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.segment import Segment
from rich.text import Text

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto.inputs.terminal import printable

from ..observe.screen import GREY, dashboard, frame, heading, line, ranks_now
from ..records.files import RUN_HELP, RunRecords, open_run
from ..records.model import RankState
from ..records.summary import summarize
from .values import OneLineParser

REFRESH_S: Final = 0.4
TAIL_BYTES: Final = 1 << 15
KEYS: Final = " ↑↓ rank   PgUp PgDn 16 ranks   l log   s stack   Esc back   q quit"
MOVES: Final = {"[A": -1, "[D": -1, "k": -1, "[B": 1, "[C": 1, "j": 1, "[5~": -16, "[6~": 16}
EXAMPLES: Final = f"""\
examples:
  holdfast top                       the job running on this machine
  holdfast top /shared/runs/llama    from any machine that can read the run's folder
  holdfast top --once                print one frame and exit

keys:{KEYS}
"""


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected rank and view. `view` is "ranks", "log", "stack" or "quit"."""

    rank: int = 0
    view: str = "ranks"

    def after(self, typed: str, ranks: Sequence[int]) -> Selection:
        """Return the selection after the keys in `typed`. `ranks` is in display order."""
        at, view = ranks.index(self.rank) if self.rank in ranks else 0, self.view
        for key in re.findall(r"\x1b\[[\d;]*[A-Z~]|.", typed.replace("\x1bO", "\x1b[")):
            if key == "q":
                return replace(self, view="quit")
            at = max(0, min(len(ranks) - 1, at + MOVES.get(key.removeprefix("\x1b"), 0)))
            if wanted := {"l": "log", "s": "stack", "\x1b": "ranks"}.get(key):
                view = "ranks" if wanted == view else wanted
        return Selection(ranks[at] if ranks else self.rank, view)


@dataclass(frozen=True, slots=True)
class _Printable:
    """Renders its content with styles intact, but without control characters from names, messages and logs."""

    picture: RenderableType

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for segment in console.render(self.picture, options):
            yield Segment(printable(segment.text, keep="\n"), segment.style)


def _log(row: RankState, width: int, height: int) -> list[Text]:
    if not row.logs:
        return [line("This rank has no log file. Start the job with --tee 3 or --redirects 3.")]
    lines = []
    for path in map(Path, row.logs):
        try:
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - TAIL_BYTES))
                tail = Text.from_ansi(file.read(TAIL_BYTES).decode(errors="replace")).plain.splitlines()
        except OSError as error:
            tail = [f"cannot be read from this machine: {error.strerror}"]
        tail = [text[at : at + width] for text in tail for at in range(0, len(text), width)]
        lines += [line((path.name, GREY)), *map(line, tail[-max(1, height // len(row.logs) - 1) :])]
    return lines


def _stack(run: RunRecords, host: int, row: RankState) -> list[Text]:
    if row.lease_age_s is None:
        return [line("This rank is not running, or its host's records are not in this folder.")]
    try:
        run.ask_for_stacks(host)
    except OSError as error:
        return [line(f"Cannot write the stack request to the run's folder: {error.strerror}")]
    frames = (entry.partition("\t") for entry in row.stack.splitlines())
    lines = [
        line(f"{name.replace('<locals>.', ''):<32} ", ("/".join(place.split("/")[-3:]), GREY))
        for name, _, place in frames
    ]
    return lines or [line("Stack requested. A rank that is stopped or holds the GIL cannot respond.")]


def picture(run: RunRecords, chosen: Selection, width: int, height: int) -> RenderableType:
    """Return the screen content, without the line of key bindings."""
    now = time.time()
    found = [one for one in ranks_now(run.model, now) if one[1].rank == chosen.rank]
    if chosen.view == "ranks" or not found:
        return dashboard(run.model, now, width, height, chosen.rank)
    (host, row), head = found[0], heading(run.model, summarize(run.model, now), width)
    room = height - len(head) - 2
    lines = _log(row, max(1, width - 4), room) if chosen.view == "log" else _stack(run, host, row)
    return Group(*head, frame(Group(*lines[:room]), f"{chosen.view} of rank {row.rank}, pid {row.pid}"))


@contextlib.contextmanager
def _single_keys(descriptor: int) -> Iterator[None]:
    before = termios.tcgetattr(descriptor)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # restore the terminal on SIGTERM too
    try:
        tty.setcbreak(descriptor)
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast top`; returns the exit code."""
    about = "Watch a job: ranks, loss, throughput, recoveries, and a rank's log or stack."
    parser = OneLineParser("holdfast top", about, EXAMPLES)
    parser.add_argument("run", nargs="?", metavar="RUN", help=RUN_HELP)
    parser.add_argument("--once", action="store_true", help="print one frame and exit (the default without a terminal)")
    arguments = parser.parse_args(list(argv))
    run, console, chosen = open_run(arguments.run), Console(), Selection()
    if arguments.once or not console.is_interactive or not sys.stdin.isatty():
        height = 30 + len(ranks_now(run.model, time.time()))
        console.print(_Printable(dashboard(run.model, time.time(), console.width, height)))
        return 0
    keys, live = sys.stdin.fileno(), Live(console=console, screen=True, auto_refresh=False)
    with contextlib.suppress(KeyboardInterrupt), _single_keys(keys), live:
        while chosen.view != "quit":
            shown = _Printable(picture(run, chosen, console.width, console.height - 1))
            live.update(Group(shown, line((KEYS, GREY))), refresh=True)
            typed = (os.read(keys, 256) or b"q").decode(errors="ignore") if readable(keys, REFRESH_S) else ""
            chosen = chosen.after(typed, [row.rank for _, row in ranks_now(run.refresh(), time.time())])
    return 0
