"""`holdfast advise`: recommends the redundancy and intervals that give a job the best goodput.

The command only evaluates the model in ../goodput_model.py and starts no job. Unit costs come from defaults, from an
event record, or from options.
"""

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict, fields, replace
from typing import Any, Final

from holdfast.ckpt.cli.console import table
from holdfast.ckpt.parity.placement.redundancy import Redundancy
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.values import size_argument
from holdfast.proto.units import format_size

from .. import goodput_model as goodput
from ..event_lines import read_events
from ..goodput_model import Forecast, LayerCosts, Workload
from .values import (
    OneLineParser,
    at_least,
    given_options,
    naming,
    not_negative,
    parse_seconds,
    positive,
    read_record,
    refuse_unused,
)

RACK_SIZE_MAX: Final = 512
STATE_BYTES_MAX: Final = 1 << 50
STEP_MIN_S: Final = 1e-9
PLANNING_MAX: Final = 1 << 27
"""Limits the planning time for --repair: layers squared x planned ranks x the spread of the number of absent hosts."""
CHOICES_MAX: Final = 20_000
"""Limit on redundancies x snapshot intervals x checkpoint intervals."""
EXAMPLES: Final = """examples:
  holdfast advise --hosts 128 --state 1T --step 10s --host-failures 20 --rank-failures 40
  holdfast advise --hosts 64 --state 1T --step 5s --host-failures 8 --rack-size 16 --rack-failures 1 --network-rate 25
  holdfast advise --hosts 4 --state 80G --step 2s --host-failures 30 --measured events.jsonl --json
"""


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(
        "holdfast advise",
        "Estimate goodput and survival probability for each redundancy, snapshot interval and checkpoint interval.",
        EXAMPLES,
        abbreviations=False,
    )
    count: dict[str, Any] = {"type": at_least(1), "metavar": "N"}
    time: dict[str, Any] = {"type": parse_seconds, "metavar": "TIME"}
    add = parser.add_argument_group("job").add_argument
    add("--hosts", type=at_least(1, limits.HOSTS), metavar="N", required=True, help="number of hosts")
    add(
        "--state",
        type=size_argument,
        required=True,
        metavar="SIZE",
        help="total size of weights and optimizer state, counting replicas once",
    )
    add("--step", **time, required=True, dest="step_s", help="duration of one step without snapshots")
    add(
        "--ranks-per-host",
        type=at_least(1, limits.PROCESSES_PER_HOST),
        metavar="N",
        help="ranks on each host (default: 8)",
    )
    add("--days", type=positive, help="length of the run in days (default: 30)")
    add(
        "--memory", type=size_argument, metavar="SIZE", help="RAM per host for snapshots and parity (default: no limit)"
    )
    add("--checkpoint-grace", **time, default=20.0, help="time from a stop signal to the kill (default: 20s)")
    add = parser.add_argument_group("expected failures across the job per 30 days").add_argument
    for what in ("rank", "host", "rack"):
        add(f"--{what}-failures", type=not_negative, metavar="N", help=f"number of {what} failures (default: 0)")
    add(
        "--rack-size",
        type=at_least(1, RACK_SIZE_MAX),
        metavar="N",
        help="number of hosts that fail together (default: 1)",
    )
    add(
        "--repair",
        **time,
        dest="repair_s",
        help="how long an elastic job runs without a lost host (default: a spare replaces it immediately)",
    )
    add("--stages", **count, help="pipeline stages, used with --repair (default: 1)")
    add("--layers", type=at_least(1, limits.LAYERS), metavar="N", help="model layers, used with --repair (default: 32)")
    _add_costs(parser)
    add = parser.add_argument_group("choices to compare (default: common values)").add_argument
    add("--redundancy", nargs="+", default=[], metavar="CODE", help="redundancy codes, such as mirror or rs:6+2")
    add("--snapshot-every", **count, nargs="+", default=goodput.SNAPSHOT_INTERVALS, help="snapshot intervals in steps")
    add(
        "--checkpoint-every",
        **count,
        nargs="+",
        default=goodput.CHECKPOINT_INTERVALS,
        help="checkpoint intervals in steps",
    )
    parser.add_argument("--json", action="store_true", help="print the complete result as JSON")
    return parser


def _add_costs(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("costs (the defaults were measured on two cores)").add_argument
    add("--measured", metavar="FILE", help="take recovery times and the disk rate from an event record of this job")
    for what, per in (("copy", "rank"), ("encode", "host"), ("network", "host"), ("disk", "host")):
        text = f"{what} throughput per {per} (default: {getattr(LayerCosts(), f'{what}_rate')})"
        add(f"--{what}-rate", type=positive, metavar="GB/S", help=text)
    for what in ("rank", "host"):
        name = f"{what}_recovery_s"
        text = f"fixed part of the time to recover a {what} (default: {getattr(LayerCosts(), name)}s)"
        add(f"--{what}-recovery", type=parse_seconds, metavar="TIME", dest=name, help=text)
    text = "fraction of copying and encoding time that is hidden behind training (default: 0)"
    add("--overlap", type=not_negative, metavar="FRACTION", help=text)


def _given(arguments: argparse.Namespace, kind: type[Workload | LayerCosts]) -> dict[str, Any]:
    return {one.name: value for one in fields(kind) if (value := getattr(arguments, one.name, None)) is not None}


def _workload(arguments: argparse.Namespace) -> Workload:
    work = Workload(**_given(arguments, Workload))
    if not 0 < work.state <= STATE_BYTES_MAX:
        raise ConfigError("--state must be above 0 and at most 1P, as in 80G")
    if work.step_s < STEP_MIN_S:
        raise ConfigError(f"--step must be at least {STEP_MIN_S:g} seconds")
    if not work.rank_failures + work.host_failures + work.rack_failures:
        raise ConfigError("no failure rate given; pass --host-failures N, --rank-failures N or --rack-failures N")
    if work.rack_size > work.hosts or (work.rack_failures and work.rack_size == 1):
        raise ConfigError(f"--rack-size must be from 2 to --hosts ({work.hosts}), got {work.rack_size}")
    if work.ranks % work.stages or work.stages > work.layers:
        raise ConfigError(f"--stages must divide the {work.ranks} ranks and be at most --layers ({work.layers})")
    if work.away and work.layers**2 * min(work.ranks, goodput.PLANNED_RANKS) * (1 + work.away**0.5) > PLANNING_MAX:
        raise ConfigError(
            f"--repair with {work.layers} layers and {work.away:.3g} hosts absent on average exceeds the planner's "
            "limit; use fewer --layers or a shorter --repair"
        )
    return work


def _costs(arguments: argparse.Namespace, work: Workload) -> LayerCosts:
    given = _given(arguments, LayerCosts)
    costs = LayerCosts(**given)
    if costs.overlap > 1:
        raise ConfigError(f"--overlap must be a fraction from 0 to 1, got {costs.overlap:g}")
    if not arguments.measured:
        return costs
    text = read_record("--measured", arguments.measured)
    try:
        with naming("--measured", arguments.measured):
            return replace(goodput.calibrated(costs, work, read_events(text)), **given)
    except KeyError, TypeError, OverflowError:
        raise ConfigError(f"--measured {arguments.measured} is not an event record of holdfast run") from None


def _unused(arguments: argparse.Namespace, work: Workload, codes: Sequence[Redundancy]) -> dict[str, str | None]:
    """Return the rules for `refuse_unused`."""
    hosts_fail = work.host_failures or work.rack_failures
    overridden = {"rank_recovery_s", "host_recovery_s", "disk_rate"} <= _given(arguments, LayerCosts).keys()
    return {
        "--stages --layers": None if work.repair_s else "without --repair",
        "--repair --host-recovery": None if hosts_fail else "without --host-failures or --rack-failures",
        "--rank-recovery": None if work.rank_failures else "without --rank-failures",
        "--encode-rate --network-rate": None if any(code.m for code in codes) else "without a redundancy",
        "--measured": "together with--rank-recovery, --host-recovery and --disk-rate" if overridden else None,
    }


def _why_not(other: Forecast, best: Forecast, memory: int | None) -> str:
    if memory is not None and other.memory > memory:
        return f"needs {format_size(other.memory)} per host, more than --memory"
    if other.goodput < best.goodput - goodput.EQUAL_GOODPUT / 2:
        cause = max(other.lost, key=lambda cause: other.lost[cause] - best.lost[cause])
        return f"has {100 * (best.goodput - other.goodput):.2f} points less goodput, mostly due to {cause}"
    if other.survival < best.survival - goodput.EQUAL_SURVIVAL / 2:
        return f"is about as fast, but expects {other.disk_restores:.2g} restores from disk"
    if other.memory > 1.01 * best.memory:
        return f"is about as fast and safe, but needs {format_size(other.memory - best.memory)} more per host"
    return "is about as good"


def describe(found: Sequence[Forecast], best: Forecast, memory: int | None) -> list[str]:
    """Format a table (a row per redundancy, a column per snapshot interval), then the best choice and the reasons."""
    rows, others = [], []
    for code in dict.fromkeys(one.redundancy for one in found):
        own = [one for one in found if one.redundancy == code]
        top = max(own, key=lambda one: one.goodput)
        cells = [f"{one.goodput:.2%}{'*' * (one is best)}" for one in own]
        rows.append([code, *cells, top.checkpoint_every, f"{top.survival:.2%}", format_size(top.memory)])
        others += [f"  {code} {_why_not(top, best, memory)}"] * (code != best.redundancy)
    head = ["redundancy", *(f"N={one.snapshot_every}" for one in own), "checkpoint", "survival", "RAM per host"]
    lost = ", ".join(f"{cause} {part:.2%}" for cause, part in best.lost.items() if part >= 5e-5)
    return [
        "Estimated goodput with a snapshot every N steps. Survival is the probability of no restore from disk.",
        "",
        *table(head, rows),
        "",
        f"best: --redundancy {best.redundancy} --checkpoint-every {best.checkpoint_every}, "
        f"snapshot_every={best.snapshot_every}",
        f"  goodput {best.goodput:.2%}" + f"; time lost to {lost}" * bool(lost),
        *others,
    ]


def describe_stop(stop: goodput.StopForecast, disk_rate: float) -> str:
    """Say whether a stopped job can save, and what it would need otherwise."""
    facts = (
        f"--checkpoint-grace {stop.grace_s:g}s: it needs about {stop.needed_s:,.1f} s at --disk-rate {disk_rate:.3g}"
    )
    if stop.fits:
        return f"A stopped job can save within {facts}."
    return (
        f"A stopped job cannot save within {facts}.\nIt would lose the steps since its last checkpoint. Raise that "
        f"option and the scheduler's grace period, or write {stop.needed_disk_rate:.3g} GB/s per host."
    )


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast advise`; returns the exit code."""
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    work = _workload(arguments)
    costs = _costs(arguments, work)
    asked = list(dict.fromkeys(Redundancy.parse(text, work.hosts) for text in arguments.redundancy))
    codes = asked or goodput.codes_for(work.hosts)
    refuse_unused(given_options(parser, argv), _unused(arguments, work, codes))
    if len(codes) * len(arguments.snapshot_every) * len(arguments.checkpoint_every) > CHOICES_MAX:
        raise ConfigError(f"the number of combinations exceeds the limit of {CHOICES_MAX:,}; pass fewer intervals")
    found = goodput.estimates(work, costs, codes, arguments.snapshot_every, arguments.checkpoint_every)
    fitting = [one for one in found if arguments.memory is None or one.memory <= arguments.memory]
    if not fitting:
        raise ConfigError(
            f"no choice fits --memory: each host needs at least {format_size(min(one.memory for one in found))}"
        )
    best = goodput.best_of(fitting)
    stop = goodput.forecast_stop(work, costs, arguments.checkpoint_grace)
    if arguments.json:
        print(json.dumps({"job": work, "costs": costs, "best": best, "choices": found, "stop": stop}, default=asdict))
    else:
        print("\n".join(describe(found, best, arguments.memory)))
        if work.host_failures and not work.rack_failures:
            print("This assumes that hosts fail independently. If they share power or a switch, pass --rack-failures.")
        print(describe_stop(stop, costs.disk_rate))
    return 0
