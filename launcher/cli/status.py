"""`holdfast status`: prints the current state of a running job, as reported by its coordinator."""

import json
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from holdfast.proto.inputs.terminal import printable
from holdfast.proto.log import without_secrets
from holdfast.proto.messages.slow_ranks import COMPUTE, PHASES

from ..job_requests import ask
from .values import OneLineParser


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast status`; returns the exit code."""
    parser = OneLineParser("holdfast status", "Show the current state of a running job.")
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "run",
        nargs="?",
        metavar="RUN",
        help="the job's experiment, run folder or name; a folder also works from another machine",
    )
    which.add_argument("--job", help="the same as RUN; either is required if several jobs are running")
    parser.add_argument(
        "--json", action="store_true", help="print the complete status as JSON (see docs/reference/events.md)"
    )
    arguments = parser.parse_args(list(argv))
    reply = ask(arguments.run or arguments.job, {})
    events, state = reply["events"], reply["state"]
    lines = [] if arguments.json else describe(reply["job"], events, state)
    print(as_json(events, state) if arguments.json else "\n".join(map(printable, lines)))
    return 0


def as_json(events: str, state: dict[str, Any]) -> str:
    """Format a status reply as JSON (see docs/reference/events.md). JSON has no NaN, so a non-finite loss is null."""
    unknown: dict[str, Any] = {} if math.isfinite(state.get("loss", 0.0)) else {"loss": None}
    if scalars := state.get("scalars"):
        unknown["scalars"] = {name: value if math.isfinite(value) else None for name, value in scalars.items()}
    return json.dumps(without_secrets(state) | unknown | {"events": events or None})


def describe(job: str, events: str, state: dict[str, Any]) -> list[str]:
    """Format a status reply as text: the state of the job, then one line per rank."""
    if state.get("standby"):
        return [f"{job}: its coordinator is no longer the leader, and this host has not found the new leader yet"]
    step = "no step yet" if state["step"] < 0 else f"step {state['step']}"
    step = f"trainer {state['trainer']}, {step}" if state.get("trainer", 1) > 1 else step
    loss = f", loss {state['loss']:.4f}" if math.isfinite(state["loss"]) else ""
    stall = state.get("stall")
    doing = "stalled" if stall else state["state"]
    stalled = {rank: group["activity"] for group in (stall["groups"] if stall else ()) for rank in group["ranks"]}
    lines = [
        f"{job}: {doing}, {step}{loss}; generation {state['generation']}, {state['recoveries']} recoveries",
        *(["no progress for {seconds:.0f} s: {diagnosis}".format(**stall)] if stall else []),
        *_describe_lapse(state.get("lapse")),
        f"events: {events or 'none'}",
        *_describe_checkpoint(state.get("checkpoint")),
        *_describe_exactness(state.get("exactness", {})),
        *_describe_hosts(state),
        *_describe_devices(state.get("bad_devices", [])),
        *_describe_stages(state),
        *(
            "slow: rank {rank} on {host}, by a factor of {slowdown}, ".format(**row)
            + PHASES[row.get("phase") or COMPUTE]
            for row in state.get("stragglers", [])
        ),
        f"{'rank':>4}  {'pid':>8}  {'process':>7}  {'host':<20}  state",
    ]
    for row in state["ranks"]:
        activity = (
            "finished"
            if row["finished"]
            else "waiting for a host"
            if row["rank"] in state.get("waiting", ())
            else "being replaced"
            if not row["alive"]
            else "starting"
            if not row["connected"]
            else "joined, waiting for other ranks"
            if row["joined"]
            else stalled.get(row["rank"], "stalled" if stalled else "waiting")
            if stall
            else "training"
            if state["state"] == "running"
            else "joining"
        )
        lines.append(f"{row['rank']:>4}  {row['pid']:>8}  {row['incarnation']:>7}  {row['host']:<20}  {activity}")
    return lines


def _describe_checkpoint(newest: dict[str, Any] | None) -> list[str]:
    if not newest:
        return []
    age = "" if newest["age_seconds"] is None else f", written {newest['age_seconds']:,.0f} s ago"
    return [f"newest checkpoint: step {newest['step']}{age}"]


def _describe_lapse(lapse: dict[str, Any] | None) -> list[str]:
    if not lapse:
        return []
    reason = f" ({lapse['reason']})" if lapse["reason"] else ""
    return [f"protection missing for {lapse['seconds']:.0f} s: {lapse['cause']}{reason}"]


def _describe_exactness(found: dict[str, Any]) -> list[str]:
    """Return a warning line if the run may differ from an uninterrupted run."""
    if not found.get("inexact_since"):
        return []
    last = f"; last: {found['last']}" if found["last"] else ""
    return [f"NOT exact since step {found['inexact_since']} ({found['inexact_recoveries']} inexact recoveries{last})"]


def _describe_devices(rows: list[dict[str, Any]]) -> list[str]:
    """Return one line per bad device, and one for each host that has no other left."""
    unusable = {row["host"]: row["name"] for row in rows if not row["places_left"]}
    return [
        *("{state}: device {name}/{device}: {reason}".format(**row) for row in rows),
        *(f"host {index} ({name}) has no usable device" for index, name in unusable.items()),
        *(["after a repair: holdfast drain HOST[/DEVICE] --undo"] if rows else []),
    ]


def _describe_stages(state: dict[str, Any]) -> list[str]:
    """Return one line per stage with its layers and ranks."""
    return [
        f"layers {row['layers']}: rank "
        + ", ".join(map("{} ({} microbatches, load {:.0%})".format, row["ranks"], row["microbatches"], row["load"]))
        for row in state.get("stages", [])
    ]


def _describe_hosts(state: dict[str, Any]) -> list[str]:
    """Describe the redundancy and the hosts of a multi-host job."""
    hosts = state.get("hosts", [])
    if len(hosts) < 2:
        return []
    lines = []
    redundancy = state.get("redundancy")
    if redundancy is None:
        lines.append("redundancy: none; the loss of a host ends the job unless replicas hold its state")
    elif redundancy["protected_step"] < 0 and state["state"] != "running":
        lines.append(f"redundancy: {redundancy['code']}; new parity is computed once the job trains")
    else:
        step = redundancy["protected_step"]
        protected = f"step {step} protected" if step >= 0 else "parity is being computed"
        left = Counter(redundancy["stripes"].values())
        stripes = ", ".join(f"{tolerated} for {count} of the stripes" for tolerated, count in sorted(left.items()))
        tolerated = redundancy["losses_tolerated"]
        lines.append(
            f"redundancy: {redundancy['code']}, {protected}; {tolerated} more hosts may be lost now ({stripes})"
        )
        lines += [f"warning: {warning}" for warning in redundancy["warnings"]]
    for host in hosts:
        ranks = ", ".join(map(str, host["ranks"])) or ("none (drained)" if host.get("drained") else "none (spare)")
        detail = f"lost: {host['lost']}" if host["lost"] else f"ranks {ranks}" if host["connected"] else "silent"
        lines.append(f"host {host['host']}  {host['name']:<16} {host['address']:<15} {host['domain']:<12} {detail}")
    if state.get("waiting"):
        lines.append(f"ranks {', '.join(map(str, state['waiting']))} are waiting for a host")
    return lines
