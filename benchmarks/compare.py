"""Compare Holdfast with torchrun + DCP, torchft, lm-resiliency, torch.distributed.pipelining and DeepSpeed.

    holdfast bench compare --prepare      only install the baselines and create DeepSpeed's checkpoints
    holdfast bench compare --short        one round; results and plot go to holdfast-runs/
    holdfast bench compare                three rounds; in a checkout, updates the recorded results

The measurements come from the benchmarks recovery, protect, engine and checkpoints. The systems take turns in every
round. The contests of real_size follow, with their own result file; --short skips them unless --only names them. If a
system fails or cannot be installed, its row gives the reason and the exit code is 1.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from holdfast.benchmarks.checkpoint import __main__ as checkpoints
from holdfast.benchmarks.checkpoint import fixtures
from holdfast.benchmarks.harness.environments import CACHE, INSTALLS, draw, environment, packages_of
from holdfast.benchmarks.harness.launch import await_line, script_path
from holdfast.benchmarks.harness.publish import add_publish_option, destination, newest, reason, seconds, update_page
from holdfast.benchmarks.recovery import protect
from holdfast.benchmarks.recovery import rank_failure as recovery
from holdfast.benchmarks.testing.report import BenchmarkReport, markdown, spread
from holdfast.benchmarks.throughput import real_size

TABLES = {"recovery": ("pipeline", "ddp"), "step": ("engine",), "checkpoints": ("convert", "export")}
"""The contests of each table in benchmarks/results/README.md. A table's marker is "bench compare NAME"."""
OURS = "Holdfast"
COLUMNS = ["", "baseline", "baseline, s", "Holdfast, s", "baseline / Holdfast"]
FAILURES = (RuntimeError, SystemExit, subprocess.SubprocessError, checkpoints.NotInstalled)
Sides = dict[str, Any]
"""System -> the spread of its times in seconds, or the reason why it has none."""


def in_turns(sides: dict[str, Callable[..., dict[str, float]]], preset: str, rounds: int) -> Sides:
    """Run one job with one kill for each system in each round."""
    times: dict[str, list[float]] = {name: [] for name in sides}
    failed: dict[str, str] = {}
    for number in range(rounds):
        for name in [name for name in sides if name not in failed]:
            with tempfile.TemporaryDirectory(prefix="holdfast-bench-", ignore_cleanup_errors=True) as folder:
                try:
                    times[name].append(sides[name](Path(folder), preset, random.Random(number))["recovery_s"])
                    print(f"  round {number + 1} of {rounds}, {name}: {times[name][-1]:.2f} s", file=sys.stderr)
                except FAILURES as error:
                    failed[name] = reason(error)
    return {name: failed.get(name) or spread(times[name]) for name in sides}


def pipeline(rounds: int) -> Sides:
    """Pipeline of 4 ranks: SIGKILL to the next committed step

    The model is a decoder with 0.1 M parameters. Holdfast uses its defaults: one standby and a snapshot of every step.
    torchrun saves every 5 steps, and the steps that it loses are not counted against it. It runs with
    TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, without which its restarts fail with gloo.
    """
    return in_turns({OURS: recovery.holdfast, "torchrun + DCP": recovery.torchrun}, "tiny", rounds)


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
    sides = {
        OURS: partial(restarted, "holdfast"),
        f"{OURS}, --warm-standbys": warm,
        f"{OURS}, --warm-standbys, HOLDFAST_VERIFY=passive": partial(warm, HOLDFAST_VERIFY="passive"),
        "torchrun + DCP": partial(restarted, "torchrun_dcp"),
        "lm-resiliency": partial(restarted, "lm-resiliency"),
        "torchft, default (at half the batch)": partial(torchft, []),
        "torchft, tuned (at half the batch)": partial(torchft, ["--tuned"]),
    }
    return in_turns(sides, "demo", rounds)


def restarted(name: str, folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """Measure one of the systems of the protect benchmark."""
    _, launcher, more = protect.CONTESTANTS.get(name) or protect.lm_resiliency(packages_of(environment(name)))
    return protect.kill_one(folder, protect.job(folder, launcher, preset, *more), chance)


def warm(folder: Path, preset: str, chance: random.Random, **variables: str) -> dict[str, float]:
    """Measure Holdfast with warm standbys. The job is long enough for them to get ready."""
    return protect.kill_one(folder, protect.job(folder, protect.WARM_RUN, preset, steps=10_000, **variables), chance)


def torchft(options: list[str], folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """Kill the replica that does not host the lighthouse, and time until the other one commits a step alone."""
    script = script_path("benchmarks.baselines.torchft_loop")
    command = [environment("torchft"), script, "--dir", folder, "--preset", preset, *options]
    with (folder / "log").open("wb") as log:
        replicas = [subprocess.Popen([*command, "--replica", one], stdout=log, stderr=log) for one in "01"]
    survivor = partial(await_line, folder / "steps-0.jsonl", process=replicas[0])
    try:
        warm = survivor(lambda line: line["replicas"] == 2)["step"] + protect.KILL_AFTER
        survivor(lambda line: line["replicas"] == 2 and line["step"] >= warm)
        time.sleep(chance.uniform(0.0, 0.3))
        killed_ns = time.monotonic_ns()
        replicas[1].kill()
        alone = survivor(lambda line: line["replicas"] == 1 and line["ns"] > killed_ns)
    except RuntimeError as error:
        raise RuntimeError(f"{(folder / 'log').read_text(errors='replace')[-2000:]}\n{error}") from None
    finally:
        for replica in replicas:
            replica.kill()
            replica.wait()
    return {"recovery_s": (alone["ns"] - killed_ns) / 1e9}


def engine(rounds: int) -> Sides:
    """1F1B step without failures, 4 stages

    The model is a decoder with 1.7 M parameters, trained with 8 microbatches. Both systems run in the same processes,
    in shuffled turns. Holdfast sums gradients in its fixed tree order, and torch accumulates them in place.
    """
    command = [sys.executable, "-m", "holdfast.benchmarks.throughput.engine", "--preset", "demo"]
    command += ["--steps", str(6 * rounds)]
    lines = map(json.loads, subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines())
    line = next(line for line in lines if (line["ours"], line["peer"]) == ("engine", "torch"))
    return {OURS: line["ours_s"], "torch.distributed.pipelining": line["peer_s"]}


def convert(rounds: int) -> Sides:
    """ZeRO-2 checkpoint of 1.2 GB to universal

    Both commands run with their defaults and are timed from start to exit. The sources are in the page cache, and the
    outputs are compared bit for bit. Holdfast also writes checksums and waits for fsync; DeepSpeed's tool does neither.
    """
    line = next(checkpoints.convert(setting(rounds)))
    return {OURS: line["ours"]["wall"], "DeepSpeed ds_to_universal": line["peer"]["wall"]}


def export(rounds: int) -> Sides:
    """ZeRO-3 checkpoint to Hugging Face weights

    The method is the same as for the conversion. Both write the fp32 master weights of 84 M parameters as safetensors.
    """
    line = next(checkpoints.export(setting(rounds)))
    return {OURS: line["ours"]["wall"], "DeepSpeed zero_to_fp32": line["peer"]["wall"]}


CONTESTS = {contest.__name__: contest for contest in (pipeline, ddp, engine, convert, export)}
"""The first line of a contest's docstring is its title; the rest is printed as its settings."""


def setting(rounds: int) -> checkpoints.Setting:
    """Return the checkpoint benchmark's settings, with DeepSpeed's environment and the cached checkpoints."""
    (CACHE / "checkpoints").mkdir(parents=True, exist_ok=True)
    return checkpoints.Setting(CACHE / "checkpoints", rounds, 1, environment("deepspeed"))


def prepare() -> None:
    """Install the baselines and create the checkpoints, which the first run would otherwise do."""
    for name in INSTALLS:
        environment(name)
    where = setting(1)
    for stage in (2, 3):
        print(fixtures.deepspeed(where.work, where.peer(), stage, 1), file=sys.stderr)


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
    found, others = newest(path), ("benchmark", "contest", "took_s")
    sides = {name: {key: one for key, one in line.items() if key not in others} for name, line in found.items()}
    return {title_of(name): sides[name] for name in CONTESTS if name in sides}


def update_tables(checkout: Path, found: dict[str, Sides]) -> None:
    """Rewrite this benchmark's tables on the results page."""
    where = "Median (minimum-maximum). `compare.jsonl` gives each run's rounds, date and hardware."
    for table, contests in TABLES.items():
        body = rows({title: found[title] for title in map(title_of, contests) if title in found})
        update_page(checkout, f"bench compare {table}", f"{markdown(COLUMNS, body)}\n\n{where}")


def run(names: list[str], rounds: int, *, publish: bool) -> int:
    """Measure these contests, and return the exit code."""
    path, checkout = destination("compare", publish=publish)
    report, found = BenchmarkReport("Holdfast against other systems", results=path), dict[str, Sides]()
    for number, name in enumerate(names, 1):
        title = title_of(name)
        print(f"\n[{number} of {len(names)}] {CONTESTS[name].__doc__.rstrip()}", file=sys.stderr)
        began = time.monotonic()
        try:
            found[title] = CONTESTS[name](rounds)
        except FAILURES as error:
            found[title] = {OURS: "", "": reason(error)}
        report.line(
            {"benchmark": "compare", "contest": name, "took_s": round(time.monotonic() - began), **found[title]}
        )
    report.close()
    if checkout:
        plot(recorded(path), checkout / "docs" / "images" / "compare.png")
        update_tables(checkout, recorded(path))
    else:
        plot(found, path.with_suffix(".png"))
    print(f"\n{markdown(COLUMNS, rows(found))}\n\nwritten: {os.path.relpath(path)}", file=sys.stderr)
    return int(any(isinstance(one, str) for sides in found.values() for one in sides.values()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--short", action="store_true", help="run one round, and do not update the documentation")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=3, metavar="N", help="default 3")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*CONTESTS, *real_size.CONTESTS],
        help="run only these contests, and update the documentation only with --publish",
    )
    add_publish_option(parser)
    parser.add_argument("--prepare", action="store_true", help=f"only install the baselines, in {CACHE}")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if arguments.prepare:
        try:
            prepare()
        except FAILURES as error:
            parser.exit(1, f"holdfast: error: {error}\n")
        return 0
    complete, rounds = not (arguments.short or arguments.only), 1 if arguments.short else arguments.rounds
    names = arguments.only or [*CONTESTS, *(real_size.CONTESTS if complete else ())]
    small, large = ([name for name in names if name in known] for known in (CONTESTS, real_size.CONTESTS))
    publish = complete or arguments.publish
    failed = run(small, rounds, publish=publish) if small else 0
    return max(failed, real_size.run(large, real_size.Settings(rounds), publish=publish) if large else 0)


if __name__ == "__main__":
    sys.exit(main())
