"""`holdfast status`: what a running job does now, as its coordinator says."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.inputs.terminal import printable

from .. import job_registry as registry
from ..coordinator_client import ControlClient
from .values import OneLineParser

ANSWER_S: Final = 5.0


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast status`; returns the exit code."""
    parser = OneLineParser("holdfast status", "What a running job does now.")
    parser.add_argument("--job", help="which job; needed if several run")
    parser.add_argument(
        "--json", action="store_true", help="all there is, for programs; docs/guides/monitoring.md has the fields"
    )
    arguments = parser.parse_args(list(argv))
    job = registry.find(arguments.job)
    with ControlClient(job.coordinator, job.token) as client:
        try:
            state = client.status(ANSWER_S)
        except PeerLost as error:
            raise ConfigError(f"the coordinator of {job.job} does not answer: {error}") from None
    lines = [] if arguments.json else describe(job.job, job.events, state)
    print(as_json(job.events, state) if arguments.json else "\n".join(map(printable, lines)))
    return 0


def as_json(events: str, state: dict[str, Any]) -> str:
    """A status reply for programs (docs/guides/monitoring.md). JSON has no NaN: a loss that is not finite is null."""
    unknown = {} if math.isfinite(state.get("loss", 0.0)) else {"loss": None}
    return json.dumps(state | unknown | {"events": events or None})


def describe(job: str, events: str, state: dict[str, Any]) -> list[str]:
    """A status reply for people: what the job does, then one line per rank."""
    if state.get("standby"):
        return [f"{job}: its coordinator is not in charge any more, and no other one is known here yet"]
    step = "no step yet" if state["step"] < 0 else f"step {state['step']}"
    step = f"trainer {state['trainer']}, {step}" if state.get("trainer", 1) > 1 else step
    loss = f", loss {state['loss']:.4f}" if math.isfinite(state["loss"]) else ""
    lines = [
        f"{job}: {state['state']}, {step}{loss}; generation {state['generation']}, {state['recoveries']} recoveries",
        f"events: {events or 'none'}",
        *_describe_exactness(state.get("exactness", {})),
        *_describe_hosts(state),
        *_describe_stages(state),
        *(
            "slow: rank {rank} on {host}, by a factor of {slowdown}".format(**row)
            for row in state.get("stragglers", [])
        ),
        f"{'rank':>4}  {'pid':>8}  {'process':>7}  {'host':<20}  does",
    ]
    for row in state["ranks"]:
        does = (
            "finished"
            if row["finished"]
            else "being replaced"
            if not row["alive"]
            else "starts"
            if not row["connected"]
            else "joined, waits for others"
            if row["joined"]
            else "trains"
            if state["state"] == "running"
            else "is joining"
        )
        lines.append(f"{row['rank']:>4}  {row['pid']:>8}  {row['incarnation']:>7}  {row['host']:<20}  {does}")
    return lines


def _describe_exactness(found: dict[str, Any]) -> list[str]:
    """That the run is no longer what an unbroken one would be."""
    if not found.get("inexact_since"):
        return []
    last = f"; last: {found['last']}" if found["last"] else ""
    return [f"NOT exact since step {found['inexact_since']} ({found['inexact_recoveries']} such recoveries{last})"]


def _describe_stages(state: dict[str, Any]) -> list[str]:
    """Who trains what."""
    return [
        f"layers {row['layers']}: rank "
        + ", ".join(map("{} ({} microbatches, load {:.0%})".format, row["ranks"], row["microbatches"], row["load"]))
        for row in state.get("stages", [])
    ]


def _describe_hosts(state: dict[str, Any]) -> list[str]:
    """What a job of several hosts can lose, and which hosts it has."""
    hosts = state.get("hosts", [])
    if len(hosts) < 2:
        return []
    lines = []
    redundancy = state.get("redundancy")
    if redundancy is None:
        lines.append("redundancy: none; the loss of a host ends the job unless replicas hold its state")
    else:
        step = redundancy["protected_step"]
        protected = f"step {step} protected" if step >= 0 else "parity is being computed"
        left = Counter(redundancy["stripes"].values())
        stripes = ", ".join(f"{count} stripes {tolerated}" for tolerated, count in sorted(left.items()))
        tolerated = redundancy["losses_tolerated"]
        lines.append(
            f"redundancy: {redundancy['code']}, {protected}; {tolerated} more hosts may be lost now ({stripes})"
        )
        lines += [f"warning: {warning}" for warning in redundancy["warnings"]]
    for host in hosts:
        ranks = ", ".join(map(str, host["ranks"])) or "none (spare)"
        does = f"lost: {host['lost']}" if host["lost"] else f"ranks {ranks}" if host["connected"] else "silent"
        lines.append(f"host {host['host']}  {host['name']:<16} {host['address']:<15} {host['domain']:<12} {does}")
    if state.get("waiting"):
        lines.append(f"ranks {', '.join(map(str, state['waiting']))} wait for a host")
    return lines
