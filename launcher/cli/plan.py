"""`holdfast plan`: previews which ranks would train which layers after ranks are lost or added.

The command runs proto/planning/elastic_planner.py and contacts no job. It compares keeping the layer partition with
repartitioning. Given a model, it estimates memory instead (plan_memory.py).
"""

import argparse
import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

from holdfast.ckpt.cli.console import table
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.limits import excerpt
from holdfast.proto.inputs.text import read_json
from holdfast.proto.inputs.values import path_argument
from holdfast.proto.planning.elastic_planner import Costs, moved_bytes, repartition, reroute, step_seconds
from holdfast.proto.planning.memory import MICROBATCHES
from holdfast.proto.planning.plan import Stage, stages_of
from holdfast.proto.planning.planner import choose_grid, grid_plan
from holdfast.proto.units import format_size

from . import plan_memory
from .values import OneLineParser, given_options, naming, positive, refuse_unused

ROOM: Final = 2.0
RANKS_MAX: Final = 1 << 15
SPEED_MAX: Final = 1e6
"""The minimum speed is the inverse of this."""
MICROBATCHES_MAX: Final = 1 << 20
PASSES_MAX: Final = 1 << 25
"""Limit on layers x microbatches."""
TABLE_MAX: Final = 1 << 25
"""Limits the planner's memory: layers squared x (stages + distinct speeds)."""
SEARCH_MAX: Final = 1 << 29
"""Limits the planner's time: layers squared x ranks x distinct speeds."""

EXAMPLES: Final = """\
examples:
  holdfast plan Qwen/Qwen3-32B --ranks 16 --device-memory 80GiB --activation-checkpointing
  holdfast plan --layers 32 --stages 4 --replicas 2 --lost 3
  holdfast plan --layers 32 --stages 4 --replicas 2 --ranks 7 --microbatches 32
  holdfast plan --costs costs.json --stages 8 --replicas 8 --lost 3,5 --speeds 12=0.5 --json

costs.json has one number per layer: {"seconds": [0.1, 0.4, 0.4, 0.2], "nbytes": [800, 1200, 1200, 800]}
seconds: forward and backward time of one microbatch; nbytes (optional): size of weights and optimizer state
"""


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast plan`; returns the exit code."""
    parser = _parser()
    arguments, given = parser.parse_args(list(argv)), given_options(parser, argv)
    if arguments.model is None:
        refuse_unused(given, {plan_memory.OPTIONS: "without a MODEL"})
        lines = describe(found := explain(arguments))
    else:
        refuse_unused(given, {"--layers --costs --lost --speeds --room": f"with the MODEL {excerpt(arguments.model)}"})
        _within("the number of ranks", arguments.ranks or 0, RANKS_MAX)
        lines = plan_memory.describe(found := plan_memory.explain(arguments))
    print(json.dumps(found) if arguments.json else "\n".join(lines))
    return 0


def _parser() -> argparse.ArgumentParser:
    about = "Show which layouts of a model fit in memory, or how a job would continue with fewer ranks."
    parser = OneLineParser("holdfast plan", about, EXAMPLES)
    add = parser.add_argument_group("original job").add_argument
    add("--layers", type=int, metavar="L", help="number of layers, all with the same cost")
    add(
        "--costs",
        type=path_argument,
        metavar="FILE",
        help="JSON file with the costs of each layer, instead of --layers",
    )
    add("--stages", type=int, metavar="S", help="pipeline stages (default: one per rank)")
    add("--replicas", type=int, metavar="R", help="copies of the pipeline (default: 1)")
    add(
        "--microbatches",
        type=int,
        metavar="M",
        help=f"microbatches per step over all replicas (default: {MICROBATCHES} per replica)",
    )
    add = parser.add_argument_group("membership change").add_argument
    add("--ranks", type=int, metavar="N", help="ranks 0 to N-1 are available")
    add("--lost", default="", metavar="RANK,...", help="ranks that are lost")
    add("--speeds", default="", metavar="RANK=X,...", help="relative speeds of individual ranks (default: 1)")
    add(
        "--room",
        type=positive,
        default=ROOM,
        metavar="X",
        help="memory limit per rank, as a multiple of the largest state in the original job (default: %(default)g)",
    )
    plan_memory.add_options(parser)
    parser.add_argument("--json", action="store_true", help="print the complete result as JSON")
    return parser


def explain(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the original plan and both ways to continue, as JSON-compatible values. Raises ConfigError."""
    costs = _costs(arguments)
    speeds = _speeds(arguments.speeds)
    full = _full(arguments, len(costs.seconds), len({1.0, *speeds.values()}))
    world = sum(len(stage.ranks) for stage in full)
    lost = _ranks(arguments.lost)
    there = range(world if arguments.ranks is None else arguments.ranks)
    if unknown := lost.difference(there):
        raise ConfigError(f"--lost names rank {min(unknown)}, but the ranks are 0 to {len(there) - 1}")
    members = set(there) - lost
    if not members:
        raise ConfigError("no rank is left")
    if unknown := speeds.keys() - members - set(range(world)):
        raise ConfigError(f"--speeds has no effect on rank {min(unknown)}, which is not in the job; remove it")
    fullest = max(moved_bytes((), full, costs).values(), default=0)
    room = dict.fromkeys(members, int(arguments.room * fullest))
    ways = {
        "full": full,
        "same_layers": reroute(full, members, speeds=speeds),
        "cut_anew": repartition(full, members, costs, speeds=speeds, room=room),
    }
    before = step_seconds(full, costs, speeds=speeds)
    return {
        "lost": sorted(set(range(world)) - members),
        "came": sorted(members.difference(range(world))),
        "microbatches": sum(full[0].microbatches),
        "measured": arguments.costs is not None,
        **{way: stages and _plan_summary(full, stages, costs, speeds, before) for way, stages in ways.items()},
    }


def _plan_summary(
    full: Sequence[Stage], stages: Sequence[Stage], costs: Costs, speeds: Mapping[int, float], before: float
) -> dict[str, Any]:
    seconds = step_seconds(stages, costs, speeds=speeds)
    edges = pairwise(accumulate((stage.layers for stage in stages), initial=0))
    return {
        "step_seconds": seconds,
        "throughput": before / seconds if seconds else 1.0,
        "stages": [
            {"first_layer": begin, "units": stage.layers, "ranks": stage.ranks, "microbatches": stage.microbatches}
            for (begin, _), stage in zip(edges, stages, strict=True)
        ],
        "moved_bytes": moved_bytes(full, stages, costs),
    }


def describe(found: Mapping[str, Any]) -> list[str]:
    """Format the result of `explain` as lines of text."""
    measured = found["measured"]

    def state(nbytes: int) -> str:
        return format_size(nbytes) if measured else f"{nbytes} layer{'s' * (nbytes != 1)}"

    rows: list[tuple[object, ...]] = []
    for way, name in (("full", "full job"), ("same_layers", "same layers"), ("cut_anew", "repartitioned")):
        if (plan := found[way]) is None:
            rows.append((name, "-", "-", "-", "-"))
            continue
        ranks = sum(len(stage["ranks"]) for stage in plan["stages"])
        step = f"{plan['step_seconds']:.4g}" + " s" * measured
        rows.append((name, ranks, step, f"{plan['throughput']:.0%}", state(sum(plan["moved_bytes"].values()))))
    step = "step" if measured else "step (in layer passes)"
    lines = [
        f"lost: {_listed(found['lost'])}" + (f"; added: {_listed(found['came'])}" if found["came"] else ""),
        "",
        *table(("", "ranks", step, "throughput", "state moved"), rows),
        "",
    ]
    if (plan := found["cut_anew"]) is None:
        return [*lines, "The layers do not fit on the remaining ranks (see --room)."]
    stages = [
        (
            at,
            f"{stage['first_layer']}-{stage['first_layer'] + stage['units'] - 1}",
            _listed(stage["ranks"]),
            _listed(stage["microbatches"]),
        )
        for at, stage in enumerate(plan["stages"])
    ]
    lines += table(("stage", "layers", "ranks", "microbatches per rank"), stages)
    moved = [(rank, state(nbytes)) for rank, nbytes in sorted(plan["moved_bytes"].items())]
    return [*lines, "", *(table(("rank", "receives"), moved) if moved else ["No state moves."])]


def _listed(numbers: Sequence[int]) -> str:
    """Format numbers with consecutive runs as ranges, as in "0-3, 7"."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs) or "none"


def _costs(arguments: argparse.Namespace) -> Costs:
    if (arguments.layers is None) == (arguments.costs is None):
        raise ConfigError("pass exactly one of --layers and --costs")
    if arguments.costs is None:
        if arguments.layers < 1:
            raise ConfigError(f"--layers must be at least 1, not {arguments.layers}")
        _within("--layers", arguments.layers, limits.LAYERS)
        return Costs((1.0,) * arguments.layers, (1,) * arguments.layers)
    found = read_json(arguments.costs, "--costs")
    with naming("--costs", arguments.costs):
        columns = {key.strip().lower(): value for key, value in found.items()} if isinstance(found, dict) else {}
        seconds = _column("seconds", columns.get("seconds"), float)
        nbytes = _column("nbytes", columns.get("nbytes", [1] * len(seconds)), int)
        if len(nbytes) != len(seconds):
            raise ConfigError(f"{len(seconds)} seconds but {len(nbytes)} nbytes: a number is needed for each layer")
    return Costs(seconds, nbytes)


def _column[Number: (int, float)](name: str, values: object, kind: Callable[[Any], Number]) -> tuple[Number, ...]:
    if not isinstance(values, list) or not values:
        raise ConfigError(f'"{name}" must be a list with one number per layer (see holdfast plan --help)')
    _within("the number of layers", len(values), limits.LAYERS)
    for layer, value in enumerate(values):
        with contextlib.suppress(ValueError, TypeError, OverflowError):
            if 0 <= kind(value) <= limits.NUMBER:
                continue
        raise ConfigError(f"{name} of layer {layer} must be a number from 0 to {limits.NUMBER:g}, not {excerpt(value)}")
    return tuple(map(kind, values))


def _within(what: str, value: int, limit: int) -> None:
    if value > limit:
        raise ConfigError(f"{what} is {value:,}, above the limit of {limit:,}; plan a smaller job, or group the layers")


def _full(arguments: argparse.Namespace, layers: int, speeds: int) -> tuple[Stage, ...]:
    """Return the original job's stages. Raises ConfigError if it is too large to plan with `speeds` distinct speeds."""
    stages, replicas = arguments.stages, arguments.replicas
    if stages is None and replicas is None:
        if arguments.ranks is None:
            raise ConfigError("pass --stages and --replicas, or --ranks")
        stages, replicas = choose_grid(arguments.ranks, None, None)
    stages, replicas = 1 if stages is None else stages, 1 if replicas is None else replicas
    microbatches = arguments.microbatches if arguments.microbatches is not None else MICROBATCHES * replicas
    ranks = max(stages * replicas, arguments.ranks or 0)
    _within("the number of ranks", ranks, RANKS_MAX)
    _within("the number of microbatches", microbatches, MICROBATCHES_MAX)
    _within("layers x microbatches", layers * microbatches, PASSES_MAX)
    _within("layers^2 x (stages + distinct speeds)", layers**2 * (min(stages, layers) + speeds), TABLE_MAX)
    _within("layers^2 x ranks x distinct speeds", layers**2 * ranks * speeds, SEARCH_MAX)
    return stages_of(grid_plan(layers=layers, stages=stages, replicas=replicas, microbatches=microbatches))


def _ranks(text: str) -> set[int]:
    try:
        return {int(word) for word in text.split(",") if word}
    except ValueError:
        raise ConfigError(f"--lost {text!r}: expected comma-separated ranks, as in 3,5") from None


def _speeds(text: str) -> dict[int, float]:
    try:
        speeds = {int(rank): float(speed) for rank, speed in (word.split("=") for word in text.split(",") if word)}
    except ValueError:
        raise ConfigError(f"--speeds {text!r}: expected comma-separated RANK=X pairs, as in 3=0.5,7=0.8") from None
    for rank, speed in speeds.items():
        if not 1 / SPEED_MAX <= speed <= SPEED_MAX:
            raise ConfigError(f"--speeds: the speed of rank {rank} must be from 1e-6 to 1e6, got {speed:g}")
    return speeds
