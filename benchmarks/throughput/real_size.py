"""Measure step time and peak memory with 1.5 GB of synthetic state, and with a pretrained 135 M model.

    holdfast bench step_cost real_size                           in a checkout, updates the recorded results
    holdfast bench step_cost real_size --only growth             writes to holdfast-runs/
    holdfast bench step_cost real_size --only growth --publish   updates only the rows of that contest

Most jobs have two ranks with one thread each. The jobs of a contest stay alive together and take steps in turns, so a
slow phase of the machine affects all of them. The full size needs about 20 GB of memory. If a system fails or its
losses differ from the baseline's, its row gives the reason and the exit code is 1.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import require
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, TORCHRUN, job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.harness.publish import newest, reason, seconds, update_page
from holdfast.benchmarks.harness.rows import PUBLISH, Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import machine, markdown, spread
from holdfast.launcher.cli.values import at_least

MARKER = "bench real_size"
RANKS = 2
LAYER_GB = 12 * (2048 + 1) * 2048 / 1e9
"""The weights and AdamW state of one synthetic layer."""
WARM_UP_STEPS = 2
LOSS_TOLERANCE = 1e-4
"""Relative tolerance, needed because the systems add gradients in different orders."""
COLUMNS = ["", "system", "step, s", "/ baseline", "peak memory, GB", "/ baseline"]
GROWTH_COLUMNS = ["", "state, GB", "step, s", "recovery, s", "peak memory, GB", "growth / growth of the state"]
Results = dict[str, Any]
"""Name of a side -> its figures, or the reason why there are none."""


@dataclass(frozen=True)
class Settings:
    """The sizes of a run."""

    rounds: int = 3
    layers: int = 30
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"


@dataclass(frozen=True)
class Side:
    """A system of real_size_rank.py with its options."""

    name: str
    system: str
    options: tuple[object, ...] = ()
    protected: bool = False
    """Whether it saves every step. That work overlaps the next step, so the first step of a turn is not timed."""
    ranks: int = RANKS

    def start(self, workload: Sequence[object]) -> Job:
        launcher = TORCHRUN
        if self.system in ("trainer", "protect"):
            launcher = (*HOLDFAST_RUN, "--snapshots", "on" if self.protected else "off")
        script = ["benchmarks.throughput.real_size_rank", self.system, *workload, *self.options]
        job = Job(job_command(*script, ranks=self.ranks, options=["--standalone"], launcher=launcher), self.ranks)
        if self.system == "async_dcp":
            job.saves = list(range(1000))
        return job


DDP = Side("torchrun + DDP", "plain")
TRAINER = Side("`Trainer`, snapshots off", "trainer")


def warm_up(job: Job) -> None:
    job.advance(WARM_UP_STEPS - 1)
    job.reset_peak()
    job.advance(1)


def against(baseline: Side, groups: Sequence[Sequence[Side]], workload: Sequence[object], turns: int) -> Results:
    """Measure each group of sides in turns with the baseline. A group must fit into memory beside the baseline."""
    found: Results = {}
    times: list[float] = []
    with baseline.start(workload) as reference:
        for group in groups:
            try:
                found |= _measure(baseline, reference, group, workload, turns, times)
            except RuntimeError as error:
                found |= dict.fromkeys((side.name for side in group), reason(error))
        if not times:
            return found
        peak_gb = round(reference.peak_bytes() / 1e9, 2)
        return {baseline.name: {"step_s": spread(times), "peak_gb": peak_gb, "losses": reference.losses()[:4]}, **found}


def _measure(
    baseline: Side,
    reference: Job,
    group: Sequence[Side],
    workload: Sequence[object],
    turns: int,
    all_times: list[float],
) -> Results:
    """Measure one group, and append the baseline's step times to `all_times`."""
    with contextlib.ExitStack() as stack:
        jobs = {side: stack.enter_context(side.start(workload)) for side in group}
        everyone = {baseline: reference, **jobs}
        for job in everyone.values():
            if not job.step:
                warm_up(job)
        times = alternating_turns(everyone, turns, lambda side: everyone[side].advance(2 if side.protected else 1)[-1])
        all_times += times[baseline]
        return {
            side.name: {
                "step_s": spread(times[side]),
                "step_ratio": spread([a / b for a, b in zip(times[side], times[baseline], strict=True)]),
                "peak_gb": round(job.peak_bytes() / 1e9, 2),
                "losses": job.losses()[:4],
                "rank_state_gb": round(job.state_bytes() / 1e9, 3),
            }
            for side, job in jobs.items()
        }


def with_equal_losses(found: Results) -> Results:
    """Reject each side that does not train the same model as the baseline, which is the first."""
    measured = {name: one["losses"] for name, one in found.items() if not isinstance(one, str)}
    expected = next(iter(measured.values()), [])
    return found | {
        name: f"rejected: its losses are {losses}, the baseline's {expected}"
        for name, losses in measured.items()
        if not all(math.isclose(a, b, rel_tol=LOSS_TOLERANCE) for a, b in zip(losses, expected, strict=False))
    }


def replicas_2(settings: Settings) -> Results:
    """{state_gb} GB of state, 2 replicas, 2 microbatches

    {layers} x Linear(2048, 2048) with fused AdamW and microbatches of one row. DDP has gradient_as_bucket_view=True.
    Goals: a step of at most 1.0 and peak memory of at most 1.15 of DDP's.
    """
    return against(DDP, [[TRAINER]], ["--layers", settings.layers], 3 * settings.rounds)


def replicas_32(settings: Settings) -> Results:
    """{state_gb} GB of state, 2 replicas, 32 microbatches

    The same model. DDP accumulates under no_sync(). Goals: a step of at most 1.0 of DDP's, and with accumulate=16 peak
    memory of at most 1.15 of DDP's.
    """
    grouped = Side(f"{TRAINER.name}, `accumulate=16`", "trainer", ("--accumulate", 16))
    return against(DDP, [[TRAINER, grouped]], ["--layers", settings.layers, "--microbatches", 32], settings.rounds)


def model_pipeline(settings: Settings) -> Results:
    """{model}, 2 stages

    float32, fused AdamW, 1F1B over 4 microbatches of 64 tokens, and the same split on both sides. Both sum the gradient
    of the tied embedding, and their losses must agree. Goal: a step of at most 1.0 of the baseline's.
    """
    workload = ["--model", settings.model, "--microbatches", 4, "--tokens", 64, "--stages", 2]
    baseline = Side("torch.distributed.pipelining", "pipelining")
    return with_equal_losses(against(baseline, [[TRAINER]], workload, 2 * settings.rounds))


def model_replicas(settings: Settings) -> Results:
    """{model}, 2 replicas

    float32, fused AdamW, one 64-token sequence per rank; the losses must agree. The last three sides save every step:
    Holdfast to shared memory, which counts as its memory, and dcp.async_save to the temporary folder, whose page cache
    does not. Only the checkpoint on disk survives the loss of the host.
    """
    groups = [
        [TRAINER, Side("FSDP2", "plain", ("--shard",))],
        [Side("`Trainer`, snapshot every step", "trainer", protected=True)],
        [Side("`protect()` + DDP, snapshot every step", "protect", protected=True)],
        [Side("DDP + `dcp.async_save` every step", "async_dcp", protected=True)],
    ]
    return with_equal_losses(against(DDP, groups, ["--model", settings.model, "--tokens", 64], settings.rounds))


def model_sharded(settings: Settings) -> Results:
    """{model}, sharded over 2 ranks

    float32, fused AdamW, one 256-token sequence per rank; the losses must agree. Goals: a step and peak memory of at
    most FSDP2's.
    """
    workload = ["--model", settings.model, "--tokens", 256, "--shard"]
    sides = [Side(f"{TRAINER.name}, `zero=3`", "trainer")]
    return with_equal_losses(against(Side("FSDP2", "plain"), [sides], workload, 3 * settings.rounds))


def model_sliced(settings: Settings) -> Results:
    """A Llama of width 1,024 with tensor parallelism

    Four blocks, 256 words, float32, fused AdamW and one 512-token sequence; the losses must agree. Goals: a step of at
    most DTensor's, and at most 0.55 of one rank's state, which the result file has as rank_state_gb.
    """
    workload, sliced = ["--model", "wide", "--tokens", 512, "--microbatches", 1], ("--slices", RANKS)
    sides = [
        Side(f"{TRAINER.name}, `tensor_parallel=2`", "trainer", sliced),
        Side(f"{TRAINER.name}, one rank", "trainer", ranks=1),
    ]
    return with_equal_losses(against(Side("DTensor", "dtensor", sliced), [sides], workload, 3 * settings.rounds))


def model_capacity(settings: Settings) -> Results:
    """A Llama of 403 M parameters on 4 ranks

    24 blocks of width 1,024, float32, fused AdamW and one 16-token sequence per rank. The peak includes the start and a
    recovery from SIGKILL, and counts the snapshots as present throughout. Goal: at most 21 GB.
    """
    side = Side("`Trainer`, `zero=3`, snapshot every step", "trainer", ("--shard", "--accumulate", 4), True, ranks=4)
    try:
        with side.start(["--model", "400M", "--tokens", 16, "--microbatches", 4]) as job:
            figures = {"step_s": spread(job.advance(1 + settings.rounds)[1:]), "recovery_s": round(job.recover(), 3)}
            job.advance(1)
            return {side.name: {**figures, "peak_gb": round(job.peak_bytes() / 1e9, 2)}}
    except RuntimeError as error:
        return {side.name: reason(error)}


def growth(settings: Settings) -> Results:
    """Growth with the size of the state

    The synthetic model with a snapshot every step, one job at a time. Recovery is the time from SIGKILL of one rank to
    the end of the next step, measured once. The last column divides the growth of step, recovery and memory since the
    previous size by the growth of the state. Goal: at most 1.0.
    """
    sides = [
        Side("`Trainer`, 2 stages", "trainer", ("--stages", 2), protected=True),
        Side("`protect()` + DDP, `build()`", "protect", protected=True),
    ]
    found: Results = {side.name: [] for side in sides}
    for layers in (max(2, settings.layers // 5), settings.layers, 2 * settings.layers):
        for side in [side for side in sides if not isinstance(found[side.name], str)]:
            try:
                found[side.name].append(_one_size(side, layers, settings.rounds))
                print(f"  {side.name}: {found[side.name][-1]}", file=sys.stderr)
            except RuntimeError as error:
                found[side.name] = reason(error)
    return found


def _one_size(side: Side, layers: int, steps: int) -> dict[str, Any]:
    with side.start(["--layers", layers]) as job:
        warm_up(job)
        times = job.advance(1 + steps)[1:]
        figures = {"state_gb": round(layers * LAYER_GB, 2), "step_s": spread(times)}
        return {**figures, "peak_gb": round(job.peak_bytes() / 1e9, 2), "recovery_s": round(job.recover(), 3)}


WITH_MODELS = (model_pipeline, model_replicas, model_sharded, model_sliced, model_capacity)
CONTESTS = {one.__name__: one for one in (replicas_2, replicas_32, *WITH_MODELS, growth)}
"""The first line of a contest's docstring is its title, and the rest describes its settings."""


def rows(title: str, found: Results) -> list[list[str]]:
    """Return one table row for each side, starting with the baseline."""
    table, baseline = [], next(iter(found.values()))
    for at, (name, one) in enumerate(found.items()):
        if isinstance(one, str):
            cells = [one, "", "", ""]
        elif one is baseline:
            cells = [seconds(one["step_s"]), "", f"{one['peak_gb']:.1f}", ""]
        else:
            memory = [f"{one['peak_gb']:.1f}", f"{one['peak_gb'] / baseline['peak_gb']:.2f}"]
            cells = [seconds(one["step_s"]), seconds(one["step_ratio"]), *memory]
        table.append(["" if at else title, name, *cells])
    return table


def growth_rows(found: Results) -> list[list[str]]:
    """Return one table row for each side and size."""
    table = []
    for name, sizes in found.items():
        if isinstance(sizes, str):
            table.append([name, sizes, "", "", "", ""])
            continue
        costs = [(one["step_s"]["median"], one["recovery_s"], one["peak_gb"]) for one in sizes]
        for at, (one, (step_s, recovery_s, peak_gb)) in enumerate(zip(sizes, costs, strict=True)):
            grown = one["state_gb"] / sizes[at - 1]["state_gb"]
            ratios = [f"{now / before / grown:.2f}" for now, before in zip(costs[at], costs[at - 1], strict=True)]
            figures = [f"{one['state_gb']:.1f}", f"{step_s:.2f}", f"{recovery_s:.2f}", f"{peak_gb:.1f}"]
            table.append(["" if at else name, *figures, ", ".join(ratios) if at else ""])
    return table


def format_tables(results: dict[str, Line]) -> str:
    """Format the result of each contest."""
    paired = [results[name] for name in CONTESTS if name in results and name != "growth"]
    compared = [cells for line in paired for cells in rows(line["title"], line["sides"])]
    grown = growth_rows(results["growth"]["sides"]) if "growth" in results else []
    tables = ((COLUMNS, compared), (GROWTH_COLUMNS, grown))
    return "\n\n".join(markdown(columns, body) for columns, body in tables if body)


def publishes(arguments: argparse.Namespace) -> bool:
    has_full_size = (arguments.layers, arguments.model) == (Settings.layers, Settings.model)
    return arguments.publish or (has_full_size and not arguments.only)


@row(
    option("--only", nargs="+", choices=CONTESTS, help="run only these contests"),
    option("--rounds", type=at_least(1), default=Settings.rounds, help="default %(default)s"),
    option("--layers", type=at_least(3), default=Settings.layers, help="of the synthetic model, 50 MB each (30)"),
    option("--model", default=Settings.model, help="name or folder of a Llama model; default %(default)s"),
    PUBLISH,
    publishes=publishes,
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    if not arguments.only or {one.__name__ for one in WITH_MODELS} & set(arguments.only):
        require("transformers", "a contest with the pretrained model")
    model = str(Path(arguments.model).resolve()) if Path(arguments.model).is_dir() else arguments.model
    settings = Settings(arguments.rounds, arguments.layers, model)
    sizes = {"state_gb": f"{settings.layers * LAYER_GB:.1f}", "layers": settings.layers}
    for name in arguments.only or CONTESTS:
        text = CONTESTS[name].__doc__.format(**sizes, model=Path(settings.model).name)
        print(f"\n{text.rstrip()}", file=sys.stderr)
        sides = CONTESTS[name](settings)
        failed = [side for side, figures in sides.items() if isinstance(figures, str)]
        yield {"contest": name, "title": text.partition("\n\n")[0], "sides": sides, "failed": failed}
    tables = format_tables(newest(arguments.results))
    print(f"\n{tables}\n\nwritten: {os.path.relpath(arguments.results)}", file=sys.stderr)
    if arguments.checkout:
        where = f"Median (minimum-maximum); {machine()}; {time.strftime('%Y-%m-%d')}."
        update_page(arguments.checkout, MARKER, f"{tables}\n\n{where}")


if __name__ == "__main__":
    exec_row("real_size")
