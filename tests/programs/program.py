"""What a row of the table consists of."""

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SCRIPTS = HERE / "scripts"
TORCH = ("torch==2.14.1",)
"""For every program whose pins allow it, so that the environments share its files."""
TORCHVISION = (*TORCH, "torchvision==0.29.1")
FORKED_WORKERS = {"START_METHOD": "fork"}
"""By default, each loader worker imports the program again. That needs a guarded script, and seconds in each epoch."""


@dataclass(frozen=True)
class Edit:
    """Lines that a user writes into a program's own loop."""

    file: str
    """Relative to site-packages."""
    anchor: str
    """A text that exactly one line of the file contains. It may continue on the following lines."""
    lines: str
    """They go before that line, with its indentation."""
    replaces: bool = False


@dataclass(frozen=True, kw_only=True)
class Program:
    """A program and a tiny job for it, which writes to `out`. Paths are relative to the job's working directory."""

    title: str
    job: str
    """What it trains, for the table."""
    requirements: tuple[str, ...]
    """The first one names the environment, and gives the version in the table."""
    overrides: tuple[str, ...] = ()
    """These replace pins of the program that do not work on this Python."""
    prepare: Callable[[], None]
    """Writes the model, the data and the configuration. It runs in the program's environment."""
    command: tuple[str, ...]
    """As typed without Holdfast. The README's command replaces a leading `torchrun`, and precedes anything else."""
    weights: tuple[str, ...]
    """Patterns below `out`. All tensors of these files are compared, and one of them must exist at the kill."""
    saved_step: int
    """By the end of this step, the program has saved and validated once. The recovery must restore a later one."""
    kill_step: int
    """SIGTERM follows the recovery, so leave a few seconds of training after this step."""
    ranks: int = 2
    python: str = "3.14"
    variables: Mapping[str, str] = field(default_factory=dict)
    stops: bool = False
    """Whether no recovery can be exact, so that the job must stop with a checkpoint."""
    edits: tuple[Edit, ...] = ()
    """For an own loop. The protected job gets an edited copy of the package, and no `--protect`."""
    true_warnings: tuple[str, ...] = ()
    """Patterns of warnings that are right about this program, as the manual explains. Others are false alarms."""
    known_faults: tuple[str, ...] = ()
    """Patterns of false alarms and other files that the table counts, but that do not fail the row."""
    requeue_files: tuple[str, ...] = ()
    """Patterns of the paths that a second launch of the program adds, also without Holdfast."""


def names() -> list[str]:
    return sorted(path.stem for path in HERE.glob("rows/[a-z]*.py"))


def load(name: str) -> Program:
    return importlib.import_module(f"programs.rows.{name}").PROGRAM


def torchrun(*arguments: object, ranks: int = 2) -> tuple[str, ...]:
    return ("torchrun", "--nproc-per-node", str(ranks), *map(str, arguments))


def options(**values: object) -> list[str]:
    return [word for name, value in values.items() for word in (f"--{name}", str(value))]
