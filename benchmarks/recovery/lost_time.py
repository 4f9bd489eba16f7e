"""Measure the goodput of a pretrained 135 M model under SIGKILLs, against torchrun with dcp.async_save and torchft.

    holdfast bench lost_time [--publish]       about an hour and 23 GB of memory
    holdfast bench lost_time --only holdfast_fsdp2 dcp_fsdp2
    holdfast bench lost_time --full-length     waits out the five minutes of each failure
    holdfast bench lost_time --preset tiny --mtbf 20s       a smoke test

Each system trains on two ranks, set up for one failure in --mtbf: Holdfast chooses its interval, and DCP gets the best
one for its measured cost. Ranks are killed at seeded moments, in pairs that mirror each other within the interval
between saves. Lost time is what a system lacks of the useful steps of an unbroken torchrun job, by the clock: through
its slower steps, its saves, its downtime, and steps that it redoes or trains on half of the samples. The unbroken job
takes turns with it, so that the machine's changing speed cancels.

By default a kill follows as soon as the job has recovered and reached the seeded moment, and the undisturbed time in
between is counted instead of run. Such a point is called replayed. It is called measured only with --full-length. The
points up to one failure a day are computed from the same costs. The result file keeps the other systems' last results.

Goals: with replicas at most a third of the best baseline's lost time, and without at most half; with warm standbys at
most two steps from SIGKILL to the next new step. The exit code is 1 if a job fails or exact systems' losses differ.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median
from typing import Any

from holdfast.benchmarks.harness.environments import draw, environment
from holdfast.benchmarks.harness.launch import ALLOCATORS, HOLDFAST_RUN, TORCHRUN, TORCHRUN_ENVIRONMENT, job_command
from holdfast.benchmarks.harness.lockstep import Job, Turn
from holdfast.benchmarks.harness.publish import newest, reason, update_page
from holdfast.benchmarks.harness.rows import PUBLISH, Line, exec_row, option, row
from holdfast.benchmarks.recovery.lost_time_model import Costs, compare_losses, cost_of, curves, summary
from holdfast.benchmarks.testing.report import machine
from holdfast.benchmarks.throughput.overhead import CALIBRATION_STEPS, MODEL_OPTIONS, SCRIPT, calibrate, model_of
from holdfast.benchmarks.throughput.real_size import RANKS
from holdfast.launcher.cli.values import at_least
from holdfast.proto.inputs.values import parse_duration
from holdfast.proto.recovery.interval import best_interval

RESTARTS = ("--standalone", "--max-restarts", "100")
SLOW_STEPS = 2
"""The first steps of a new process are slower, which counts as downtime."""
CHECKED_STEPS = 4
"""So do these steps of a protected process, after each of which it searches for unprotected state."""
REQUESTED_SAVES = 2
STANDBYS_S = 90.0
SURVIVED_STEPS = 3
"""A job with replicas that redoes more steps than this has returned to a periodic snapshot."""


@dataclass(frozen=True)
class System:
    """A system of real_size_rank.py."""

    title: str
    script: str
    replicas: bool = True
    warm: bool = False

    @property
    def returns_to_save(self) -> bool:
        return self.script == "async_dcp" or not self.replicas

    def start(self, arguments: argparse.Namespace) -> Job:
        script = [SCRIPT, self.script, "--model", arguments.trains, *["--shard"] * (not self.replicas)]
        if self.script == "torchft":
            launcher = (str(environment("torchft")), *TORCHRUN[1:], *RESTARTS)
            first, second = (job_command(*script, "--replica", one, ranks=1, launcher=launcher) for one in (0, 1))
            return Job(first, RANKS, second, env=TORCHRUN_ENVIRONMENT)
        if self.script in ("async_dcp", "plain"):
            command = job_command(*script, ranks=RANKS, launcher=(*TORCHRUN, *RESTARTS))
            return Job(command, RANKS, env=TORCHRUN_ENVIRONMENT)
        options = ["--snapshot-every", arguments.snapshot_every, "--mtbf", f"{arguments.mtbf:g}s"]
        options += ["--events", "events.jsonl", *["--warm-standbys"] * self.warm]
        return Job(job_command(*script, ranks=RANKS, options=options, launcher=(*HOLDFAST_RUN, *RESTARTS)), RANKS)


SYSTEMS = {
    "holdfast_ddp": System("Holdfast, DDP", "protect"),
    "holdfast_warm": System("Holdfast, DDP, warm standbys", "protect", warm=True),
    "dcp_ddp": System("torchrun + async DCP, DDP", "async_dcp"),
    "torchft": System("torchft", "torchft"),
    "holdfast_fsdp2": System("Holdfast, FSDP2", "protect", replicas=False),
    "dcp_fsdp2": System("torchrun + async DCP, FSDP2", "async_dcp", replicas=False),
}


def phases(kills: int, chance: random.Random) -> list[float]:
    """Return seeded fractions of an interval. Their mean is one half, so that few kills estimate the mean loss."""
    early = [chance.uniform(0.05, 0.5) for _ in range(kills // 2)]
    return [phase for one in early for phase in (one, 1 - one)] + [0.5] * (kills % 2)


class Run:
    """One system's job, and the steps that it took outside recoveries."""

    def __init__(self, system: System, job: Job, unbroken: Job) -> None:
        self.system = system
        self.job = job
        self._unbroken = unbroken
        self.pairs: list[tuple[float, float]] = []
        """The seconds of each step without a save, and of the unbroken job's step after it."""
        self.turns: list[Turn] = []
        self.every = 1
        self.rate: float | None = None
        """The failures a second that Holdfast expected to return to a periodic snapshot, before it saw any."""
        self.fallback = 1.0
        """The fraction of failures that it expected to."""
        self._first_periodic = 0

    def step(self) -> Turn:
        turn = self.job.turn()
        self.turns.append(turn)
        if turn.quiet:
            own_s = turn.clock_s + self.job.rest() / RANKS
            used_s = self.job.cpu_s()
            unbroken_s = self._unbroken.turn().clock_s
            taken_s = (self.job.cpu_s() - used_s) / RANKS  # by this system's daemons, from the unbroken job
            self.pairs.append((round(own_s, 4), round(unbroken_s - taken_s, 4)))
        return turn

    def step_s(self, near: int) -> float:
        """Return the time of an undisturbed step around step `near`."""
        undisturbed = sorted((turn for turn in self.turns if not turn.saving), key=lambda turn: abs(turn.step - near))
        if not undisturbed:
            raise RuntimeError("every step overlaps a save")
        return median(turn.clock_s for turn in undisturbed[:4])

    def prepare(self, mtbf_s: float) -> None:
        """Warm the job up, measure its saves, and settle its interval."""
        job, script = self.job, self.system.script
        if script == "protect":
            schedule = calibrate(job)
            self.every, self.rate = schedule["every"], schedule["rate"]
            self.fallback = schedule["fallback"]
            self._await_standbys(1)
        else:
            job.saves += [1] * (script == "async_dcp")  # The first checkpoint is slower.
            job.turn()
            job.turn()
        frequent = bool(self.rate) and not self.system.replicas  # Then `auto` may snapshot every step.
        if frequent:
            self.skip_snapshots()
        while not frequent and any(one["saving"] for one in job.reports()) and job.step < CALIBRATION_STEPS + 2:
            job.turn()
        for _ in range(0 if script == "torchft" or frequent else REQUESTED_SAVES):
            job.saves.append(job.step + 1)
            self.step()
            self.step()
            while any(one["saving"] for one in job.reports()) and self.step().step < job.saves[-1] + 20:
                pass
        self._first_periodic = job.step if frequent else max(job.saves, default=0) + (script == "protect")
        self.step()
        if script == "async_dcp":
            self.every = Costs(0.0, cost_of(self.save_costs()), 0.0, 0.5).best_interval(mtbf_s / self.step_s(job.step))
            periodic = (job.saves[-1] + self.every * number for number in range(1, 1000))
            job.saves += [step for step in periodic if step > job.step]

    def skip_snapshots(self, count: int = 2) -> None:
        """Take undisturbed steps, even if the job would snapshot all of them."""
        self.job.saves += [-(self.job.step + number) for number in range(1, count + 1)]
        for _ in range(count + 1):
            self.step()

    def _saves(self) -> tuple[list[Turn], int]:
        """Return the steps that overlapped a save, and the number of saves."""
        saving = [turn for turn in self.turns if turn.saving]
        return saving, sum(turn.first for turn in saving)

    def save_costs(self) -> list[float]:
        """Return what each save added to the steps that it overlapped, in undisturbed steps."""
        costs: list[float] = []
        for turn in self._saves()[0]:
            costs += [0.0] * turn.first
            if costs:
                costs[-1] += turn.clock_s / self.step_s(turn.step) - 1
        return costs

    def _periodic_saves(self) -> set[int]:
        steps = {one.get("held", 0) for one in self.job.history} | {s for s in self.job.saves if s <= self.job.step}
        return {step for step in steps if step >= self._first_periodic}

    def _await_standbys(self, times: int) -> float:
        """Pause the job while warm standbys prepare, and return the seconds of the ranks' cores that they took."""
        job, used_s, deadline_s = self.job, 0.0, time.monotonic() + STANDBYS_S
        while self.system.warm:
            used_s += job.rest()
            if len(job.events("warm_standbys")) >= times:
                break
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"{job.output()}\nthe warm standbys do not get ready")
            job.turn()
        return used_s / RANKS

    def reach(self, remaining: list[float]) -> float:
        """Train until one of these phases falls into the next step. Removes it, and returns the step's fraction."""
        while self.system.returns_to_save:
            self.every = self.job.reports()[0].get("every") or self.every
            saving, count = self._saves()
            if count and (saves := self._periodic_saves()):
                # The interval is counted from the moment at which a save becomes usable.
                start = max(saves) + len(saving) / count - 0.5 - self.job.step
                ahead, phase = min(((start + phase * self.every) % self.every, phase) for phase in remaining)
                if ahead < 1:
                    remaining.remove(phase)
                    return ahead
            self.step()
        return remaining.pop(0)

    def fail(self, rank: int, fraction: float, number: int) -> dict[str, float]:
        """Kill a rank after that fraction of a step, and return what the job's `number`th failure costs, in steps."""
        job, before, seen = self.job, self.job.step, len(self.job.history)
        old, saves = {one["pid"] for one in job.reports()}, self._periodic_saves()
        killed_s = job.kill(rank, fraction * self.step_s(before))

        def replacement() -> list[dict[str, Any]]:
            new = [one for one in job.history[seen:] if one["rank"] == rank and one["pid"] not in old]
            return [one for one in new if one.get("ranks", RANKS) == RANKS]

        slow_steps = CHECKED_STEPS if self.system.script == "protect" else SLOW_STEPS
        while len(replacement()) <= slow_steps:
            job.turn()
        resumed = before if self.system.script == "torchft" else replacement()[0]["step"]
        last = replacement()[slow_steps]["step"]
        standbys_s = self._await_standbys(1 + number)
        if self.system.script == "protect":
            standbys_s += job.rest() / RANKS
        if self.rate and (job.reports()[0]["every"] or 1) <= 2:
            self.skip_snapshots()
        else:
            self.step()
            self.step()
        reports = [one for one in job.history[seen:] if one["loss"] is not None and one["time_s"] > killed_s]
        if self.system.script != "torchft":  # A step that only the old processes finished is not a new step.
            reports = [one for one in reports if one["pid"] not in old]
        first = {one["step"]: one for one in reversed(reports)}  # torchft reports a step again after a failed attempt.
        trained = sum(first[step].get("ranks", RANKS) / RANKS for step in range(resumed + 1, last + 1))
        unit_s = self.step_s(before + 1)
        # If a survivor completed the interrupted step, the part of it that followed the kill was training too.
        redone = before + fraction - resumed
        downtime = (first[last]["time_s"] - killed_s + standbys_s) / unit_s - trained + min(0.0, redone)
        intervals = 0.0
        if self.system.returns_to_save or redone > SURVIVED_STEPS:
            intervals = 0.5 + sum(resumed < step <= before - SLOW_STEPS for step in saves)
        new_step = (first[max(before, resumed) + 1]["time_s"] - killed_s) / unit_s
        found = {"downtime": downtime, "redone": max(0.0, redone), "intervals": intervals, "new_step": new_step}
        rounded = {name: round(value, 3) for name, value in found.items()}
        return {"rank": rank, "at": round(before + fraction, 2), "every": self.every, **rounded}

    def losses(self) -> list[float | None]:
        """Return each step's loss. Raises RuntimeError if a step had another loss when it was redone."""
        found: dict[tuple[int, int], float] = {}
        for one in self.job.history:
            if one["loss"] is not None and found.setdefault((one["step"], one["rank"]), one["loss"]) != one["loss"]:
                raise RuntimeError(f"step {one['step']} had another loss when it was redone")
        steps = [[found.get((step, rank)) for rank in range(RANKS)] for step in range(1, self.job.step + 1)]
        return [None if None in losses else fmean(losses) for losses in steps]


def measure(system: System, arguments: argparse.Namespace, deadline_s: float, steps: int) -> dict[str, Any]:
    """Run one system for at least that many steps. After `deadline_s`, it gets no further kill."""
    chance, failures = random.Random(arguments.seed), []
    planned = phases(arguments.kills, chance)
    plain = System("torchrun", "plain", system.replicas)
    with system.start(arguments) as job, plain.start(arguments) as unbroken:
        unbroken.advance(SLOW_STEPS)
        run = Run(system, job, unbroken)
        run.prepare(arguments.mtbf)
        while len(run.pairs) < arguments.pairs and not system.returns_to_save and time.monotonic() < deadline_s:
            run.step()
        # A restarted rank's heap has huge pages, and their gain must not hide the cost of protection.
        first_pairs = [] if system.returns_to_save else list(run.pairs)
        began_s = time.monotonic()

        def train_for(periods: float) -> None:
            while arguments.full_length and time.monotonic() < began_s + periods * arguments.mtbf:
                run.step()

        for number in range(1, arguments.kills + 1):
            train_for(number - 0.75)
            rank = 1 if system.script == "torchft" else chance.randrange(RANKS)  # Replica 0 hosts the lighthouse.
            failures.append(run.fail(rank, run.reach(planned), number))
            print(f"  {system.title}: {failures[-1]}", file=sys.stderr)
            if time.monotonic() > deadline_s and not arguments.full_length:
                break
        train_for(arguments.kills)
        while job.step < steps and time.monotonic() < deadline_s:
            run.step()
        periodic = len(run.turns) / max(1, sum(turn.first for turn in run.turns))
        if run.rate and len(run.pairs) < 2 * arguments.kills:  # Its interval is so short that few steps were quiet.
            run.skip_snapshots(2 * arguments.kills - len(run.pairs) + 1)
        if not run.pairs:
            raise RuntimeError("every step overlaps a save")
        step_s = median(unbroken_s for _, unbroken_s in run.pairs)
        save = cost_of(run.save_costs())
        every = round(fmean(failure["every"] for failure in failures), 1)
        if arguments.full_length and save:
            every = round(periodic, 1)
        elif run.rate and not system.returns_to_save:  # A replay is too short for `auto` to reach this interval.
            every = best_interval(step_s, save * step_s, run.rate)
        kind = "measured" if arguments.full_length else "replayed"
        return {
            "kind": "computed" if planned else kind,
            "mtbf_s": arguments.mtbf,
            "step_s": round(step_s, 4),
            "pairs": first_pairs or run.pairs,
            "saves": [round(cost, 3) for cost in run.save_costs()],
            "every": every,
            "rate": run.rate,
            "fallback": round(run.fallback, 3),
            "failures": failures,
            "losses": [] if system.script == "torchft" else run.losses(),
        }


def results(path: Path, model: str) -> list[dict[str, Any]]:
    """Return the newest result of each system that has one with this model."""
    found = newest(path)
    return [line for name in SYSTEMS if (line := found.get(name)) and line["model"] == model and "pairs" in line]


@row(
    option("--only", nargs="*", choices=SYSTEMS, help="run only these systems; none prints the tables"),
    option("--mtbf", type=parse_duration, default=300.0, metavar="DURATION", help="default 5m"),
    option("--kills", type=at_least(1), default=10, help="for each system; default 10"),
    option("--pairs", type=int, default=20, help="steps of a system with replicas before any kill (20)"),
    option("--full-length", action="store_true", help="run all the time between failures"),
    option("--seconds", type=float, default=1800, help="mean time for a system, after which kills stop"),
    option("--seed", type=int, default=0),
    option("--allocator", choices=ALLOCATORS, default="default", help="of all systems; see step_cost"),
    *MODEL_OPTIONS,
    PUBLISH,
    publishes=lambda arguments: arguments.publish,
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    os.environ.update(ALLOCATORS[arguments.allocator])
    arguments.trains = model_of(arguments)
    model = arguments.preset or Path(arguments.model).name
    path = arguments.results
    deadline_s = time.monotonic()
    for name in SYSTEMS if arguments.only is None else arguments.only:
        system = SYSTEMS[name]
        began_s = time.monotonic()
        line = {"contest": name, "title": system.title, "replicas": system.replicas}
        deadline_s += arguments.seconds
        # DCP's job trains as far as Holdfast's did, so that all of Holdfast's losses are compared.
        others = [len(one["losses"]) for one in results(path, model) if one["replicas"] == system.replicas]
        try:
            line |= measure(system, arguments, deadline_s, max(others, default=0) * (system.script == "async_dcp"))
        except RuntimeError as error:
            line["failed"] = reason(error)
        yield {**line, "model": model, "took_s": round(time.monotonic() - began_s)}
    if found := results(path, model):
        print(f"\n{summary(found)}\n\nresults: {os.path.relpath(path)}", file=sys.stderr)
        if checkout := arguments.checkout:
            update_page(checkout, "bench lost_time", f"{summary(found)}\n\n{machine()}; {time.strftime('%Y-%m-%d')}.")
        draw("goodput", curves(found), checkout / "docs/images/goodput.png" if checkout else path.with_suffix(".png"))
    if not compare_losses(found)[1]:
        yield {"failed": "the losses differ"}


if __name__ == "__main__":
    exec_row("lost_time")
