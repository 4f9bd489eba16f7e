"""`holdfast advise`: which redundancy and intervals give a job the best goodput. It computes, and starts nothing.

hosts, failures, state; costs by default, from a record, or by option ──▶ ../goodput.py ──▶ a table, the best, why
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict, fields, replace
from typing import Any, Final

from holdfast.ckpt.cli.console import human, table
from holdfast.ckpt.parity.placement.redundancy import Redundancy
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.values import size_argument

from .. import goodput_model as goodput
from ..chaos.schedule import read_events
from ..goodput_model import Forecast, UnitCosts, Workload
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
"""The time that --repair takes: layers squared, times planned ranks, times the spread of the hosts that are away."""
CHOICES_MAX: Final = 20_000
"""Redundancies times snapshot intervals times checkpoint intervals."""
EXAMPLES: Final = """examples:
  holdfast advise --hosts 128 --state 1T --step 10s --host-failures 20 --rank-failures 40
  holdfast advise --hosts 64 --state 1T --step 5s --host-failures 8 --rack-size 16 --rack-failures 1 --network-rate 25
  holdfast advise --hosts 4 --state 80G --step 2s --host-failures 30 --measured events.jsonl --json
"""


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(
        "holdfast advise",
        "Compute goodput and survival for each redundancy and interval.",
        EXAMPLES,
        abbreviations=False,
    )
    count: dict[str, Any] = {"type": at_least(1), "metavar": "N"}
    time: dict[str, Any] = {"type": parse_seconds, "metavar": "TIME"}
    add = parser.add_argument_group("the job").add_argument
    add("--hosts", type=at_least(1, limits.HOSTS), metavar="N", required=True)
    add(
        "--state",
        type=size_argument,
        required=True,
        metavar="SIZE",
        help="weights and optimizer state, replicas counted once",
    )
    add("--step", **time, required=True, dest="step_s", help="of one step without snapshots")
    add("--ranks-per-host", type=at_least(1, limits.PROCESSES_PER_HOST), metavar="N", help="(8)")
    add("--days", type=positive, help="length of the run (30)")
    add("--memory", type=size_argument, metavar="SIZE", help="that a host can give to snapshots and parity (no limit)")
    add = parser.add_argument_group("failures in the whole job, in 30 days").add_argument
    for what in ("rank", "host", "rack"):
        add(f"--{what}-failures", type=not_negative, metavar="N", help=f"{what}s that are lost (0)")
    add("--rack-size", type=at_least(1, RACK_SIZE_MAX), metavar="N", help="hosts that fail together (1)")
    add("--repair", **time, dest="repair_s", help="an elastic job does without a lost host so long (a spare at once)")
    add("--stages", **count, help="of the pipeline, for --repair (1)")
    add("--layers", type=at_least(1, limits.LAYERS), metavar="N", help="of the model, for --repair (32)")
    add = parser.add_argument_group("costs (the defaults were measured on two cores)").add_argument
    add("--measured", metavar="FILE", help="take recoveries and disk rate from an event record of this job")
    for what, of in (("copy", "a rank"), ("encode", "a host"), ("network", "a host"), ("disk", "a host")):
        add(f"--{what}-rate", type=positive, metavar="GB/S", help=f"of {of} ({getattr(UnitCosts(), f'{what}_rate')})")
    for what in ("rank", "host"):
        name = f"{what}_recovery_s"
        add(f"--{what}-recovery", **time, dest=name, help=f"its fixed part ({getattr(UnitCosts(), name)}s)")
    add("--overlap", type=not_negative, metavar="PART", help="of copying and encoding that steps do not feel (0)")
    add = parser.add_argument_group("choices to compare (default: the usual ones)").add_argument
    add("--redundancy", nargs="+", default=[], metavar="CODE")
    add("--snapshot-every", **count, nargs="+", default=goodput.SNAPSHOT_INTERVALS)
    add("--checkpoint-every", **count, nargs="+", default=goodput.CHECKPOINT_INTERVALS)
    parser.add_argument("--json", action="store_true", help="all there is, for programs")
    return parser


def _given(arguments: argparse.Namespace, kind: type[Workload | UnitCosts]) -> dict[str, Any]:
    return {one.name: value for one in fields(kind) if (value := getattr(arguments, one.name, None)) is not None}


def _workload(arguments: argparse.Namespace) -> Workload:
    work = Workload(**_given(arguments, Workload))
    if not 0 < work.state <= STATE_BYTES_MAX:
        raise ConfigError("--state must be above 0 and at most 1P, as in 80G")
    if work.step_s < STEP_MIN_S:
        raise ConfigError(f"--step must be at least {STEP_MIN_S:g} seconds")
    if not work.rank_failures + work.host_failures + work.rack_failures:
        raise ConfigError("say what fails in 30 days: --host-failures N, --rank-failures N or --rack-failures N")
    if work.rack_size > work.hosts or (work.rack_failures and work.rack_size == 1):
        raise ConfigError(f"racks need a --rack-size from 2 to the {work.hosts} hosts, not {work.rack_size}")
    if work.ranks % work.stages or work.stages > work.layers:
        raise ConfigError(f"--stages must divide the {work.ranks} ranks, and be at most the {work.layers} --layers")
    if work.away and work.layers**2 * min(work.ranks, goodput.PLANNED_RANKS) * (1 + work.away**0.5) > PLANNING_MAX:
        raise ConfigError(
            f"--repair with {work.layers} layers and {work.away:.3g} hosts away on average is above the planner's "
            "limit; give fewer --layers, or a shorter --repair"
        )
    return work


def _costs(arguments: argparse.Namespace, work: Workload) -> UnitCosts:
    given = _given(arguments, UnitCosts)
    costs = UnitCosts(**given)
    if costs.overlap > 1:
        raise ConfigError(f"--overlap is a part from 0 to 1, not {costs.overlap:g}")
    if not arguments.measured:
        return costs
    text = read_record("--measured", arguments.measured)
    try:
        with naming("--measured", arguments.measured):
            return replace(goodput.calibrated(costs, work, read_events(text)), **given)
    except (KeyError, TypeError, OverflowError):
        raise ConfigError(f"--measured {arguments.measured} is no event record of holdfast run") from None


def _unused(arguments: argparse.Namespace, work: Workload, codes: Sequence[Redundancy]) -> dict[str, str | None]:
    """The rules for `refuse_unused`."""
    hosts_fail = work.host_failures or work.rack_failures
    overridden = {"rank_recovery_s", "host_recovery_s", "disk_rate"} <= _given(arguments, UnitCosts).keys()
    return {
        "--stages --layers": None if work.repair_s else "without --repair",
        "--repair --host-recovery": None if hosts_fail else "without --host-failures or --rack-failures",
        "--rank-recovery": None if work.rank_failures else "without --rank-failures",
        "--encode-rate --network-rate": None if any(code.m for code in codes) else "without a redundancy",
        "--measured": "beside --rank-recovery, --host-recovery and --disk-rate" if overridden else None,
    }


def _why_not(other: Forecast, best: Forecast, memory: int | None) -> str:
    if memory is not None and other.memory > memory:
        return f"needs {human(other.memory)} a host, more than --memory"
    if other.goodput < best.goodput - goodput.EQUAL_GOODPUT / 2:
        cause = max(other.lost, key=lambda cause: other.lost[cause] - best.lost[cause])
        return f"has {100 * (best.goodput - other.goodput):.2f} points less goodput, mostly for {cause}"
    if other.survival < best.survival - goodput.EQUAL_SURVIVAL / 2:
        return f"is about as fast, but expects {other.disk_restores:.2g} returns to disk"
    if other.memory > 1.01 * best.memory:
        return f"is about as fast and safe, but takes {human(other.memory - best.memory)} more a host"
    return "is about as good"


def describe(found: Sequence[Forecast], best: Forecast, memory: int | None) -> list[str]:
    """A row for each redundancy, a column for each snapshot interval; then the best choice, and why."""
    rows, others = [], []
    for code in dict.fromkeys(one.redundancy for one in found):
        own = [one for one in found if one.redundancy == code]
        top = max(own, key=lambda one: one.goodput)
        cells = [f"{one.goodput:.2%}{'*' * (one is best)}" for one in own]
        rows.append([code, *cells, top.checkpoint_every, f"{top.survival:.2%}", human(top.memory)])
        others += [f"  {code} {_why_not(top, best, memory)}"] * (code != best.redundancy)
    head = ["redundancy", *(f"N={one.snapshot_every}" for one in own), "checkpoint", "survival", "RAM a host"]
    lost = ", ".join(f"{cause} {part:.2%}" for cause, part in best.lost.items() if part >= 5e-5)
    return [
        "Computed goodput with a snapshot every N steps. Survival: the whole run without a return to disk.",
        "",
        *table(head, rows),
        "",
        f"best: --redundancy {best.redundancy} --checkpoint-every {best.checkpoint_every}, "
        f"snapshot_every={best.snapshot_every}",
        f"  goodput {best.goodput:.2%}" + f"; the rest goes to {lost}" * bool(lost),
        *others,
    ]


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
        raise ConfigError(f"more than the limit of {CHOICES_MAX:,} combinations to compare; give fewer intervals")
    found = goodput.estimates(work, costs, codes, arguments.snapshot_every, arguments.checkpoint_every)
    fitting = [one for one in found if arguments.memory is None or one.memory <= arguments.memory]
    if not fitting:
        raise ConfigError(f"nothing fits --memory: a host needs at least {human(min(one.memory for one in found))}")
    best = goodput.best_of(fitting)
    if arguments.json:
        print(json.dumps({"job": work, "costs": costs, "best": best, "choices": found}, default=asdict))
    else:
        print("\n".join(describe(found, best, arguments.memory)))
        if work.host_failures and not work.rack_failures:
            print("This takes hosts to fail independently. If they share power or a switch, give --rack-failures.")
    return 0
