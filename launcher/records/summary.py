"""The summary figures of a run that all views share, and their formatting. No I/O."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

import numpy as np

from holdfast.proto.scalars import in_order
from holdfast.proto.units import NONE

from .goodput import USEFUL, time_spent
from .model import SPANS, Launch, Outage, RunModel

LIVE: Final = ("starting", "running", "stalled", "recovering")
NOT_SEARCHED: Final = "The heuristics were off, so state that the script has not declared may have been lost unnoticed."


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """The output of `holdfast report --json`; see docs/reference/events.md. None means that a value is unknown."""

    job: str
    outcome: str
    ranks: int
    hosts: int
    step: int | None
    until: int | None
    loss: float | None
    step_s: float | None
    tokens_per_s: float | None
    left_s: float | None
    wall_s: float
    goodput: float | None
    spent_s: dict[str, float]
    recoveries: int
    spans_s: dict[str, dict[str, float]]
    exact: bool | None
    inexact_since: int | None
    checkpoints: int
    gaps: list[str]
    verification: str = ""
    """The weakest outcome of a script's recoveries, "restored" or "verified"; empty if it had none."""
    redone_steps: dict[str, int] = field(default_factory=dict)
    """Number of redone steps by what followed: "continued", "skipped" or "stopped"."""
    excluded_devices: list[dict[str, str]] = field(default_factory=list)
    requested_skips: int = 0
    """Number of updates that --skip-steps has omitted."""
    audited: dict[str, int] = field(default_factory=dict)
    """What --audit-every has checked: "steps", "products", "recomputed_steps" and "unchecked_steps"."""
    replicas_differ: bool = False
    launches: list[Launch] = field(default_factory=list)
    scalars: dict[str, float | None] = field(default_factory=dict)
    """The newest of each validation loss, and of the gradient norm and the learning rate."""
    story: list[dict[str, int | str]] = field(default_factory=list)
    """The "kind", "step" and "text" of each turn, also of the run's ancestors."""
    inexact_reason: str = ""

    @property
    def audit(self) -> str:
        """How much was audited, as a short phrase; empty if nothing was."""
        if not self.audited:
            return ""
        recomputed = self.audited["recomputed_steps"]
        details = [f"{recomputed:,} computed twice"] if recomputed else []
        if recomputed < self.audited["steps"]:
            details.append(f"{counted(self.audited['products'], 'product')} checked")
        if unchecked := self.audited["unchecked_steps"]:
            details.append(f"{counted(unchecked, 'step')} in which a rank checked nothing")
        return f"{counted(self.audited['steps'], 'step')} audited ({', '.join(details)})"

    @property
    def redone(self) -> str:
        """The redone and the skipped steps as a short phrase; empty if there were none."""
        actions = ", ".join(f"{count:,} {action}" for action, count in self.redone_steps.items())
        phrases = [f"{counted(sum(self.redone_steps.values()), 'step')} redone ({actions})"] if actions else []
        phrases += [f"{counted(self.requested_skips, 'step')} skipped on request"] if self.requested_skips else []
        return ", ".join(phrases)

    @property
    def exactness(self) -> str:
        """The run's exactness as a short phrase."""
        if self.exact is None:
            return "exactness unknown"
        if not self.exact:
            return f"NOT exact since step {self.inexact_since:,}"
        phrase = {"restored": "restored, not verified", "verified": "verified"}.get(self.verification, "exact")
        if self.replicas_differ:  # Whether a script means them to is unknown.
            phrase = "replicas differ" if phrase == "exact" else f"{phrase}, replicas differ"
        return f"{phrase} (no search for state)" if NOT_SEARCHED in self.gaps else phrase


def summarize(model: RunModel, now: float) -> RunSummary:
    """Summarize a run as of `now`, in seconds since the epoch."""
    recent, curve, spent, outcome = model.steps.recent, model.steps.curve(), time_spent(model), model.outcome(now)
    rows = [row for state in sorted(model.states.values(), key=lambda one: one.time) for row in state.ranks]
    until = next((row.until for row in reversed(rows) if row.until), None)
    step = loss = step_s = rate = left_s = goodput = None
    if len(recent):
        step, loss, step_s = int(recent["step"][-1]), float(recent["loss"][-1]), float(np.median(curve["seconds"]))
        rate = float(np.median(curve["tokens"] / curve["seconds"])) or None
        goodput = spent[USEFUL] / sum(spent.values())
        if until and outcome in LIVE:
            left_s = max(0, until - step) * float(recent["seconds"].mean())
    times = [(*outage.spans, outage.seconds) for outage in model.recoveries]
    since = model.inexact_since
    return RunSummary(
        job=model.job,
        outcome=outcome,
        ranks=len(model.ranks.keys() | {row.rank for row in rows}),
        hosts=len(model.names),
        step=step,
        until=until,
        loss=_finite(loss),
        step_s=step_s,
        tokens_per_s=rate,
        left_s=left_s,
        wall_s=model.wall_s,
        goodput=goodput,
        spent_s=spent,
        recoveries=len(times),
        spans_s={name: percentiles([row[i] for row in times]) for i, name in enumerate((*SPANS, "total")) if times},
        # Each generation's event repeats any earlier inexactness, so the newest one is sufficient.
        exact=False if since is not None else True if model.generation and not _events_lag(model) else None,
        inexact_since=since,
        checkpoints=model.checkpoint_count,
        gaps=_gaps(model, outcome),
        verification=next((one for one in ("restored", "verified") if one in model.outcomes), ""),
        redone_steps=dict(model.redone_counts),
        requested_skips=model.requested_skips,
        audited=dict(model.audited),
        replicas_differ=model.has_unequal_replicas,
        launches=model.launches,
        story=[
            {"kind": turn.kind, "step": model.lineage.steps.position(turn.trainer, turn.step), "text": turn.text}
            for turn in model.lineage.story.turns
        ],
        inexact_reason=model.lineage.story.why_inexact(*min(model.inexact.items())) if model.inexact else "",
        scalars={name: _finite(model.steps.newest[name]) for name in in_order(model.steps.newest)},
        excluded_devices=[
            {"host": one.host, "device": one.device, "reason": one.reason} for one in model.excluded.values()
        ],
    )


def _finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def verdicts(outages: Iterable[Outage]) -> str:
    """Count the outages by verdict, as in "3 verified, 1 restored"."""
    return ", ".join(f"{count:,} {verdict}" for verdict, count in Counter(one.verdict for one in outages).items())


def _events_lag(model: RunModel) -> bool:
    return bool(model.steps.segments) and model.steps.segments[-1].generation > model.generation


def _gaps(model: RunModel, outcome: str) -> list[str]:
    """Describe what is missing from the records."""
    segments = model.steps.standing()
    found = []
    if outcome == "cut off":
        found.append("The records end without an outcome: the job was killed, or continued on other hosts.")
    if model.wall_s and (not model.from_start or _events_lag(model)):
        found.append("Events are missing: another host recorded them. Put all hosts' run folders into one folder.")
    if not segments and outcome != "starting":
        found.append("No steps are recorded here. The host of rank 0 records them, under Trainer or protect().")
    missing = sum(one.last - one.first + 1 - one.count for one in segments)
    missing += sum(max(0, after.first - one.last - 1) for one, after in pairwise(segments))
    if missing > 0:
        found.append(f"No record of {counted(missing, 'step')}: rank 0 or its host was lost, or the disk fell behind.")
    if not model.has_searched and (model.recoveries or any(model.began_after.values())):
        found.append(NOT_SEARCHED)
    if model.damaged:
        found.append(f"{counted(model.damaged, 'damaged record')} skipped.")
    return found


def percentiles(values: Sequence[float]) -> dict[str, float]:
    """p50, p99 and worst, by nearest rank: each is a value that occurred."""
    ordered = sorted(values)
    parts = {"p50": 50, "p99": 99, "worst": 100}
    return {name: ordered[math.ceil(len(ordered) * part / 100) - 1] for name, part in parts.items()}


def number(value: float | None, form: str = ",") -> str:
    """Format a number, or return a dash for None."""
    return NONE if value is None else format(value, form)


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, as in 1 rank, 4 ranks or 2 recoveries."""
    plural = f"{noun[:-1]}ies" if noun.endswith("y") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"
