"""`holdfast report`: writes an HTML report of one run or a comparison of two, or prints their summaries as JSON."""

import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import path_argument
from holdfast.proto.log import without_secrets

from ..observe.report import page_path, report_path, write_report
from ..records.experiment import joined
from ..records.files import RUN_HELP, open_run
from ..records.summary import summarize
from .values import OneLineParser, refuse_overwriting

EXAMPLES: Final = """\
examples:
  holdfast report                               the running job, or else the newest run
  holdfast report runs/a -o a.html              all launches of an experiment
  holdfast report runs/a runs/b                 compare two runs in comparison.html
  holdfast report runs/a --json | jq .goodput

A job writes its own report when it ends, unless HOLDFAST_REPORT=0.
"""


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast report`; returns the exit code."""
    about = "Write a self-contained HTML report of a run: loss, failures, recoveries and goodput."
    parser = OneLineParser("holdfast report", about, EXAMPLES)
    parser.add_argument("run", nargs="?", metavar="RUN", help=RUN_HELP)
    parser.add_argument("other", nargs="?", metavar="OTHER", help="a second run to compare with")
    output = parser.add_mutually_exclusive_group()
    output.add_argument(
        "-o", "--out", type=path_argument, metavar="FILE", help="output file (default: report.html in the run's folder)"
    )
    output.add_argument("--json", action="store_true", help="print a JSON summary instead, one line per run")
    arguments = parser.parse_args(list(argv))
    names = [arguments.run, *([arguments.other] if arguments.other else [])]
    runs = [open_run(name) for name in names]
    models = [
        run.model if name and Path(name).is_file() else joined(run, time.time())  # An event log is a single launch.
        for name, run in zip(names, runs, strict=True)
    ]
    if arguments.json:
        for model in models:
            print(json.dumps(without_secrets(asdict(summarize(model, time.time())))))
        return 0
    default = page_path(Path("comparison.html")) if arguments.other else report_path(runs[0].events[0], models[0])
    path = arguments.out or default
    refuse_overwriting({"--out": path}, [events for run in runs for events in run.events])
    try:
        write_report(models, path, time.time())
    except BrokenPipeError:  # --out /dev/stdout | head
        return 0
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}; choose another file with --out") from None
    print(printable(str(path.absolute())))
    return 0
