"""Holdfast beside torchrun with DCP, torchft, lm-resiliency, torch.distributed.pipelining and DeepSpeed's converters.

    holdfast bench compare --prepare      only install the peers, and have DeepSpeed write its checkpoints
    holdfast bench compare --short        one round; table and plot go to holdfast-runs/
    holdfast bench compare                three rounds; they go to benchmarks/results/, and the table to README.md

The measuring is that of recovery.py, protect.py, engine.py and checkpoints.py. Within a contest the sides take turns in
every round. The contests of real_size.py follow, with a table and a file of their own; --short leaves them out unless
--only names them. A side that cannot be installed, or fails, has the reason in its row, and the exit code is 1.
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
from holdfast.benchmarks.harness.report import Report, between_markers, machine, markdown, reason, seconds, spread
from holdfast.benchmarks.recovery import protect
from holdfast.benchmarks.recovery import rank_failure as recovery
from holdfast.benchmarks.throughput import real_size

HERE = Path(__file__).resolve().parent


MARKER = "bench compare"
OURS = "Holdfast"
COLUMNS = ["", "peer", "peer's seconds", "Holdfast's seconds", "peer / Holdfast"]
FAILURES = (RuntimeError, SystemExit, subprocess.SubprocessError, checkpoints.NotInstalled)
Sides = dict[str, Any]
"""Contestant -> the spread of its seconds, or why there is none."""


def in_turns(sides: dict[str, Callable[..., dict[str, float]]], preset: str, rounds: int) -> Sides:
    """One job and one kill for each side in each round."""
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

    Decoder of 0.1 M parameters. Holdfast has one warm standby and a snapshot of every step, its defaults. torchrun gets
    TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, without which its restarts fail with gloo, and saves every 5 steps; the steps
    that it loses are not counted against it.
    """
    return in_turns({OURS: recovery.holdfast, "torchrun + DCP": recovery.torchrun}, "tiny", rounds)


def ddp(rounds: int) -> Sides:
    """DDP loop on 2 ranks: SIGKILL to the next new step

    Decoder of 1.7 M parameters. Holdfast uses protect(). DCP saves every 5 steps; lm-resiliency copies every 10, its
    default, without its detection, which needs NCCL. These three go on with both ranks, and redo the steps that they
    lost. torchft goes on with the survivor alone, at half the batch: bringing the replica back is not counted against
    it. Tuned means a heartbeat timeout of 0.5 s (default 5), a quorum tick of 20 ms (100), timeouts of 10 s (60). All
    run on gloo, while torchft and lm-resiliency are made for NCCL. torchft's gradients go through Manager.allreduce:
    its DDP wrapper fails an assertion on gloo when a peer dies.
    """
    sides = {
        OURS: partial(restarted, "holdfast"),
        "torchrun + DCP": partial(restarted, "torchrun_dcp"),
        "lm-resiliency": partial(restarted, "lm-resiliency"),
        "torchft, default (at half the batch)": partial(torchft, []),
        "torchft, tuned (at half the batch)": partial(torchft, ["--tuned"]),
    }
    return in_turns(sides, "demo", rounds)


def restarted(name: str, folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """A contestant of protect.py."""
    _, launcher, more = protect.CONTESTANTS.get(name) or protect.lm_resiliency(packages_of(environment(name)))
    return protect.kill_one(folder, protect.job(folder, launcher, preset, *more), chance)


def torchft(options: list[str], folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """Seconds from SIGKILL of the replica without the lighthouse until the other has committed a step alone."""
    command = [environment("torchft"), HERE / "torchft_loop.py", "--dir", folder, "--preset", preset, *options]
    with (folder / "log").open("wb") as log:
        replicas = [subprocess.Popen([*command, "--replica", one], stdout=log, stderr=log) for one in "01"]
    survivor = partial(recovery.await_line, folder / "steps-0.jsonl", process=replicas[0])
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
    """A healthy 1F1B step, 4 stages

    Decoder of 1.7 M parameters, 8 microbatches, in the same processes, in shuffled turns. Holdfast sums gradients by
    its exact tree, torch plainly.
    """
    command = [sys.executable, HERE / "engine.py", "--preset", "demo", "--steps", str(6 * rounds)]
    lines = map(json.loads, subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines())
    line = next(line for line in lines if (line["ours"], line["peer"]) == ("engine", "torch"))
    return {OURS: line["ours_s"], "torch.distributed.pipelining": line["peer_s"]}


def convert(rounds: int) -> Sides:
    """ZeRO-2 checkpoint of 1.2 GB to universal

    Whole commands with their defaults, sources in the page cache, outputs compared bit for bit. Holdfast also writes
    digests and waits for fsync; DeepSpeed's tool does neither.
    """
    line = next(checkpoints.convert(setting(rounds)))
    return {OURS: line["ours"]["wall"], "DeepSpeed ds_to_universal": line["peer"]["wall"]}


def export(rounds: int) -> Sides:
    """ZeRO-3 checkpoint to Hugging Face weights

    As the conversion. Both write the fp32 master weights of 84 M parameters as safetensors.
    """
    line = next(checkpoints.export(setting(rounds)))
    return {OURS: line["ours"]["wall"], "DeepSpeed zero_to_fp32": line["peer"]["wall"]}


CONTESTS = {contest.__name__: contest for contest in (pipeline, ddp, engine, convert, export)}
"""The first line of a contest's docstring is its title; the rest is printed as its settings."""


def setting(rounds: int) -> checkpoints.Setting:
    """DeepSpeed's environment, and the folder in which its checkpoints are kept."""
    (CACHE / "checkpoints").mkdir(parents=True, exist_ok=True)
    return checkpoints.Setting(CACHE / "checkpoints", rounds, 1, environment("deepspeed"))


def prepare() -> None:
    """What a first run would otherwise make as it goes."""
    for name in INSTALLS:
        environment(name)
    where = setting(1)
    for stage in (2, 3):
        print(fixtures.deepspeed(where.work, where.peer(), stage, 1), file=sys.stderr)


def rows(found: dict[str, Sides]) -> list[list[str]]:
    """One for each peer."""

    def cell(one: Any) -> str:
        return one if isinstance(one, str) else seconds(one)

    table = []
    for title, sides in found.items():
        ours = sides[OURS]
        for at, (name, theirs) in enumerate(item for item in sides.items() if item[0] != OURS):
            ratio = "" if str in (type(ours), type(theirs)) else f"{theirs['median'] / ours['median']:.3g}"
            table.append(["" if at else title, name, cell(theirs), cell(ours), ratio])
    return table


def publish(report: Report, path: Path, found: dict[str, Sides], notes: list[str]) -> None:
    """The file of results, and its plot."""
    measured = {title: {n: s for n, s in sides.items() if not isinstance(s, str)} for title, sides in found.items()}
    path.parent.mkdir(exist_ok=True)
    try:
        draw("compare", {title: sides for title, sides in measured.items() if sides}, path.with_suffix(".png"))
        picture = f"![The table as bars]({path.stem}.png)"
    except RuntimeError as error:
        picture = f"Plot {reason(error)}"
    report.table(COLUMNS, rows(found), "\n\n".join([picture, *notes]))
    path.unlink(missing_ok=True)
    report.close()
    print(f"\n{markdown(COLUMNS, rows(found))}\n\nwritten: {os.path.relpath(path)}", file=sys.stderr)


def run(names: list[str], rounds: int, *, whole: bool) -> int:
    """Measure these contests; `whole` also rewrites README.md. Returns the exit code."""
    today = time.strftime("%Y-%m-%d")
    path = (HERE / "results" if whole else Path("holdfast-runs")) / f"compare_{os.cpu_count()}vcpu_{today}.md"
    report, found = Report(path, "Holdfast beside its peers"), dict[str, Sides]()
    pinned = ", ".join(steps[-1][-1] for steps in INSTALLS.values() if "==" in steps[-1][-1])
    notes = [f"Median (least-most); rounds: {rounds}. One thread a process, the same torch for all; {pinned}."]
    for number, name in enumerate(names, 1):
        title, _, settings = CONTESTS[name].__doc__.partition("\n\n")
        notes.append(f"**{title}.** {' '.join(settings.split())}")
        print(f"\n[{number} of {len(names)}] {title}\n{settings.rstrip()}", file=sys.stderr)
        began = time.monotonic()
        try:
            found[title] = CONTESTS[name](rounds)
        except FAILURES as error:
            found[title] = {OURS: "", "": reason(error)}
        report.line(
            {"benchmark": "compare", "contest": name, "took_s": round(time.monotonic() - began), **found[title]}
        )
    publish(report, path, found, notes)
    if whole:
        readme, link = HERE.parent / "README.md", f"[Settings and plot](benchmarks/results/{path.name})"
        where = f"Median (least-most) of {rounds} rounds; {machine()}; {today}.\n{link}."
        readme.write_text(
            between_markers(readme.read_text(), MARKER, f"\n{markdown(COLUMNS, rows(found))}\n\n{where}\n")
        )
    return int(any(isinstance(one, str) for sides in found.values() for one in sides.values()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--short", action="store_true", help="one round, and README.md stays as it is")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=3, metavar="N", help="default 3")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*CONTESTS, *real_size.CONTESTS],
        help="these contests, and README.md stays as it is",
    )
    parser.add_argument("--prepare", action="store_true", help=f"measure nothing; all is kept in {CACHE}")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if arguments.prepare:
        try:
            prepare()
        except FAILURES as error:
            parser.exit(1, f"holdfast: error: {error}\n")
        return 0
    whole, rounds = not (arguments.short or arguments.only), 1 if arguments.short else arguments.rounds
    names = arguments.only or [*CONTESTS, *(real_size.CONTESTS if whole else ())]
    small, large = ([name for name in names if name in known] for known in (CONTESTS, real_size.CONTESTS))
    failed = run(small, rounds, whole=whole) if small else 0
    return max(failed, real_size.run(large, real_size.Settings(rounds), publish=whole) if large else 0)


if __name__ == "__main__":
    sys.exit(main())
