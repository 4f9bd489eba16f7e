"""`holdfast export`: writes a run as TensorBoard scalars, a Perfetto trace, or CSV."""

import contextlib
import re
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.progress import Progress

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import path_argument
from holdfast.proto.log import job_log

from ..observe.exports import ScalarWriter, within, write_csv, write_trace
from ..records.experiment import launches_of
from ..records.files import PORTION, RUN_HELP, RunRecords, open_run, replacing
from ..records.steps import Commits
from ..records.summary import LIVE
from .values import OneLineParser, refuse_overwriting

FOLLOW_S: Final = 2.0
PATIENCE_S: Final = 120.0
"""How long records may pause, for example on a slow disk, before --follow assumes that the job was killed."""
EXAMPLES: Final = """\
examples:
  holdfast export --tensorboard tb/llama --follow      follow the job; view with: tensorboard --logdir tb
  holdfast export runs/a --trace a.json                open it at ui.perfetto.dev
  holdfast export runs/a --trace a.json --steps 5000:6000
  holdfast export runs/a --csv steps.csv --steps ::100
"""


def parse_steps(text: str) -> range:
    """Parse FIRST:LAST[:EVERY]. LAST is inclusive and each part is optional. Raises ConfigError."""
    found = re.fullmatch(r"(\d{0,15}):(\d{0,15})(?::([1-9]\d{0,14}))?", text)
    steps = range(int(found[1] or 0), int(found[2] or 1 << 62) + 1, int(found[3] or 1)) if found else None
    if not steps:
        raise ConfigError(f"--steps must be FIRST:LAST[:EVERY], such as 100:200 or ::10, got {text!r}")
    return steps


def _chosen(run: RunRecords, steps: range, read: dict[Path, int]) -> Iterator[Commits]:
    """Yield the commits after `read` that are in `steps`. Shows a progress bar for long runs."""
    quiet = bool(read) or run.model.steps.count <= PORTION or not sys.stderr.isatty()
    with Progress(console=Console(stderr=True, quiet=quiet), transient=True, disable=quiet) as progress:
        task = progress.add_task("steps", total=run.model.steps.count)
        for commits in run.commits(read):
            yield commits[within(run.model.steps.positions(commits), steps)]
            progress.advance(task, len(commits))


def _scalars(run: RunRecords, steps: range, folder: Path, *, follow: bool) -> None:
    read: dict[Path, int] = {}
    with contextlib.closing(ScalarWriter(folder, steps)) as writer:
        while True:
            now = time.time()  # taken before reading, so that export time does not count as silence of the job
            run.refresh()
            writer.add(run, _chosen(run, steps, read))
            if not follow or run.model.outcome(now - PATIENCE_S) not in LIVE:
                return
            time.sleep(FOLLOW_S)


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast export`; returns the exit code."""
    about = "Write a run's steps and recoveries for use in other tools."
    parser = OneLineParser("holdfast export", about, EXAMPLES)
    parser.add_argument("run", nargs="?", metavar="RUN", help=RUN_HELP)
    parser.add_argument(
        "--tensorboard",
        type=path_argument,
        metavar="DIR",
        help="write loss, step time and recovery times as TensorBoard scalars",
    )
    parser.add_argument(
        "--trace",
        type=path_argument,
        metavar="FILE",
        help="write a Perfetto trace of steps, recoveries, ranks and hosts",
    )
    parser.add_argument(
        "--csv", type=path_argument, metavar="FILE", help="write a CSV file with one row per committed step"
    )
    parser.add_argument(
        "--steps", default=":", metavar="FIRST:LAST[:EVERY]", help="write only these steps (default: all)"
    )
    parser.add_argument("--follow", action="store_true", help="keep writing --tensorboard until the job ends")
    arguments = parser.parse_args(list(argv))
    if not (arguments.tensorboard or arguments.trace or arguments.csv):
        raise ConfigError("nothing to write: pass --tensorboard DIR, --trace FILE or --csv FILE")
    if arguments.follow and not arguments.tensorboard:
        raise ConfigError("--follow needs --tensorboard DIR")
    steps, run, path = parse_steps(arguments.steps), open_run(arguments.run), arguments.tensorboard
    refuse_overwriting({"--tensorboard": path, "--trace": arguments.trace, "--csv": arguments.csv}, run.events)
    if earlier := launches_of(run)[:-1]:
        job_log.info(f"exporting the newest launch; for an earlier one, pass its log, such as {earlier[-1].events[0]}")
    try:
        if path:
            _scalars(run, steps, path, follow=arguments.follow)
            print(printable(f"wrote {path}"), file=sys.stderr)
        writers = (arguments.trace, partial(write_trace, run.model)), (arguments.csv, partial(write_csv, run))
        for path, write in writers:
            if path:
                with contextlib.suppress(BrokenPipeError), replacing(path) as file:  # --csv /dev/stdout | head
                    write(_chosen(run, steps, {}), file)
                print(printable(f"wrote {path}"), file=sys.stderr)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None
    except KeyboardInterrupt:
        return 130
    return 0
