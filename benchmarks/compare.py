"""Compare Holdfast with torchrun + DCP, torchft, lm-resiliency and DeepSpeed.

    holdfast bench compare --prepare      only install the baselines and create DeepSpeed's checkpoints
    holdfast bench compare --short        one round; results and plot go to holdfast-runs/
    holdfast bench compare                three rounds; in a checkout, updates the recorded results

The systems take turns in every round. If a system fails or cannot be installed, its row gives the reason and the exit
code is 1.
"""

import argparse
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from holdfast.benchmarks.checkpoint import conversions, fixtures
from holdfast.benchmarks.harness.environments import CACHE, INSTALLS, draw, environment, packages_of
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.publish import newest, reason, seconds, update_page
from holdfast.benchmarks.harness.rows import PUBLISH, Line, exec_row, option, row
from holdfast.benchmarks.recovery import faults, lost_rank
from holdfast.benchmarks.testing.report import markdown, spread

TABLES = {"recovery": ("ddp",), "checkpoints": ("convert", "export")}
"""The contests of each table in benchmarks/results/README.md. A table's marker is "bench compare NAME"."""
OURS = "Holdfast"
COLUMNS = ["", "baseline", "baseline, s", "Holdfast, s", "baseline / Holdfast"]
FAILURES = (RuntimeError, SystemExit, subprocess.SubprocessError)
Sides = dict[str, Any]
"""System -> the spread of its times in seconds, or the reason why it has none."""


def in_turns(trials: dict[str, faults.Trial], rounds: int) -> Sides:
    """Run one job with one kill for each system in each round."""
    lines = {line["system"]: line for line in faults.in_turns(trials, rounds)}
    return {name: lines[name].get("failed") or lines[name]["recovery_s"] for name in trials}


def ddp(rounds: int) -> Sides:
    """DDP loop on 2 ranks: SIGKILL to the next new step

    The model is a decoder with 1.7 M parameters. Holdfast uses protect(), and recomputes one step to verify the
    recovery unless HOLDFAST_VERIFY is passive; its rows among the baselines show what its options change. DCP saves
    every 5 steps. lm-resiliency copies every 10 steps, its default, and runs without its fault detection, which needs
    NCCL. These three resume with both ranks and redo the lost steps. torchft continues with the surviving replica at
    half the batch size; restoring the other replica is not counted against it. Tuned means a heartbeat timeout of 0.5 s
    (default 5), a quorum tick of 20 ms (100) and timeouts of 10 s (60). All run on gloo, although torchft and
    lm-resiliency are designed for NCCL. torchft's gradients go through Manager.allreduce, because its DDP wrapper fails
    an assertion on gloo when a peer dies.
    """

    def lm_resiliency(job: LoggedJob, chance: random.Random) -> list[faults.Figures]:
        return lost_rank.lm_resiliency("demo", packages_of(environment("lm-resiliency"))).lose_rank(job, chance)

    trials = {
        OURS: lost_rank.ddp("holdfast", "demo").lose_rank,
        f"{OURS}, --warm-standbys": lost_rank.ddp("warm", "demo").lose_rank,
        f"{OURS}, --warm-standbys, HOLDFAST_VERIFY=passive": lost_rank.ddp("passive", "demo").lose_rank,
        "torchrun + DCP": lost_rank.ddp("torchrun", "demo").lose_rank,
        "lm-resiliency": lm_resiliency,
        "torchft, default (at half the batch)": partial(lost_rank.torchft, ["demo"]),
        "torchft, tuned (at half the batch)": partial(lost_rank.torchft, ["demo", "--tuned"]),
    }
    return in_turns(trials, rounds)


def convert(rounds: int) -> Sides:
    """ZeRO-2 checkpoint of 1.2 GB to universal

    Both commands run with their defaults and are timed from start to exit. The sources are in the page cache, and the
    outputs are compared bit for bit. Holdfast also writes checksums and waits for fsync; DeepSpeed's tool does neither.
    """
    ours, theirs = conversions.convert(setting(rounds))
    return {OURS: spread(ours), "DeepSpeed ds_to_universal": spread(theirs)}


def export(rounds: int) -> Sides:
    """ZeRO-3 checkpoint to Hugging Face weights

    The method is the same as for the conversion. Both write the fp32 master weights of 84 M parameters as safetensors.
    """
    ours, theirs = conversions.export(setting(rounds))
    return {OURS: spread(ours), "DeepSpeed zero_to_fp32": spread(theirs)}


CONTESTS = {contest.__name__: contest for contest in (ddp, convert, export)}
"""The first line of a contest's docstring is its title; the rest is printed as its settings."""


def setting(rounds: int) -> conversions.Setting:
    """Return the settings of the conversions, with DeepSpeed's environment and the cached checkpoints."""
    (CACHE / "checkpoints").mkdir(parents=True, exist_ok=True)
    return conversions.Setting(CACHE / "checkpoints", rounds, environment("deepspeed"))


def prepare() -> None:
    """Install the baselines and create the checkpoints, which the first run would otherwise do."""
    for name in INSTALLS:
        environment(name)
    where = setting(1)
    for stage in (2, 3):
        print(fixtures.deepspeed(where.work, where.deepspeed, stage), file=sys.stderr)


def rows(found: dict[str, Sides]) -> list[list[str]]:
    """Return one table row for each baseline."""

    def cell(one: Any) -> str:
        return one if isinstance(one, str) else seconds(one)

    table = []
    for title, sides in found.items():
        ours = sides[OURS]
        for at, (name, theirs) in enumerate(item for item in sides.items() if item[0] != OURS):
            ratio = "" if str in (type(ours), type(theirs)) else f"{theirs['median'] / ours['median']:.3g}"
            table.append(["" if at else title, name, cell(theirs), cell(ours), ratio])
    return table


def plot(found: dict[str, Sides], path: Path) -> None:
    """Draw the systems that have figures. A failure to draw is reported and does not fail the benchmark."""
    measured = {title: {n: s for n, s in sides.items() if not isinstance(s, str)} for title, sides in found.items()}
    try:
        draw("compare", {title: sides for title, sides in measured.items() if sides}, path)
    except RuntimeError as error:
        print(f"no plot: {error}", file=sys.stderr)


def title_of(contest: str) -> str:
    return CONTESTS[contest].__doc__.partition("\n\n")[0]


def recorded(path: Path) -> dict[str, Sides]:
    """Return the newest result of each contest in a result file, by title."""
    found, others = newest(path), ("benchmark", "contest", "took_s", "failed")
    sides = {name: {key: one for key, one in line.items() if key not in others} for name, line in found.items()}
    return {title_of(name): sides[name] for name in CONTESTS if name in sides}


def update_tables(checkout: Path, found: dict[str, Sides]) -> None:
    """Rewrite this benchmark's tables on the results page."""
    where = "Median (minimum-maximum). `compare.jsonl` gives each run's rounds, date and hardware."
    for table, contests in TABLES.items():
        body = rows({title: found[title] for title in map(title_of, contests) if title in found})
        update_page(checkout, f"bench compare {table}", f"{markdown(COLUMNS, body)}\n\n{where}")


def run(names: list[str], rounds: int, path: Path, checkout: Path | None) -> Iterator[Line]:
    """Measure these contests. Then print, draw and publish the results that the file `path` has."""
    for name in names:
        print(f"\n{CONTESTS[name].__doc__.rstrip()}", file=sys.stderr)
        try:
            sides = CONTESTS[name](rounds)
        except FAILURES as error:
            sides = {OURS: "", "": reason(error)}
        yield {"contest": name, **sides, "failed": [cell for cell in sides.values() if isinstance(cell, str)]}
    results = recorded(path)
    plot(results, checkout / "docs/images/compare.png" if checkout else path.with_suffix(".png"))
    if checkout:
        update_tables(checkout, results)
    print(f"\n{markdown(COLUMNS, rows(results))}\n\nwritten: {os.path.relpath(path)}", file=sys.stderr)


@row(
    option("--short", action="store_true", help="run one round, and do not update the documentation"),
    option("--rounds", type=int, choices=range(1, 100), default=3, metavar="N", help="default 3"),
    option("--only", nargs="+", choices=CONTESTS, help="publishes only with --publish"),
    option("--prepare", action="store_true", help=f"only install the baselines, in {CACHE}"),
    PUBLISH,
    publishes=lambda arguments: arguments.publish or not (arguments.short or arguments.only),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    os.environ["OMP_NUM_THREADS"] = "1"
    if arguments.prepare:
        prepare()
        return
    rounds = 1 if arguments.short else arguments.rounds
    yield from run(arguments.only or list(CONTESTS), rounds, arguments.results, arguments.checkout)


if __name__ == "__main__":
    exec_row("compare")
