"""The timings and outcome of one recovery, for the event log and the terminal. No I/O.

    last sign of life ─detect─▶ first signal ─reform─▶ Form sent ─restore─▶ all restored ─resume─▶ step committed

A failure during a recovery adds a cause; the spans then run from the earliest of them to the last generation's commit.
Detection includes any election. All times are monotonic nanoseconds on the leader's host.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Restored
from holdfast.proto.phrases import listed
from holdfast.proto.recovery.resume_step import Resume
from holdfast.proto.trace import users_names

from ..placement.repartition import Division
from ..script.evidence import LOADER, Evidence
from ..script.verification import Difference, Noise
from ..state.exactness import Formation, InexactRank


def span_ms(start_ns: int, end_ns: int) -> float:
    """Milliseconds between two times; 0 if either is unknown."""
    return round(max(0, end_ns - start_ns) / 1e6, 3) if start_ns and end_ns else 0.0


@dataclass(slots=True)
class Recovery:
    """A recovery in progress."""

    causes: list[dict[str, object]] = field(default_factory=list)
    detected_ns: int = 0
    last_progress_ns: int = 0
    formed_ns: int = 0  # 0 until a generation is formed
    restored_ns: int = 0
    sources: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    """Recovery source -> numbers of ranks, bytes and pieces."""
    resume_step: int = NO_STEP
    step_before: int = NO_STEP
    inexact: Formation = field(default_factory=Formation)
    ranks: str = ""
    """How many ranks continue, in words, if the job does not have its initial size."""
    notes: dict[int, str] = field(default_factory=dict)
    """Rank -> how its inexact state was produced."""
    doubts: dict[int, str] = field(default_factory=dict)
    """Rank -> why its batches may differ."""
    unprotected: dict[int, list[str]] = field(default_factory=dict)
    """Rank -> the names of its state that is in no snapshot."""
    evidence: Evidence = field(default_factory=Evidence)
    recomputed: list[int] | None = None
    """Steps of a script that were recomputed with the same result; None where a Trainer owns the whole step."""
    difference: Difference | None = None
    noise: Noise | None = None
    differed_at: int = 0
    """The step that differed in an earlier recovery of this script. Equal steps prove nothing after that."""
    lost: tuple[str, ...] = ()
    """The values that a new process lacks, as the ranks have seen."""
    named_before: frozenset[str] = frozenset()
    """Those that the line of an earlier recovery has listed."""
    has_searched: bool = True
    """Whether the ranks have searched for state that no snapshot includes."""

    @property
    def outcome(self) -> str:
        """One of "exact" (only with a Trainer), "verified", "restored" and "differs"."""
        if self.why_not_exact:
            return "differs"
        if self.lost or self.noise is not None:
            return "restored"
        if self.recomputed is None:
            return "exact" if self.has_searched else "restored"
        return "verified" if self.recomputed else "restored"

    @property
    def why_not_exact(self) -> str:
        """Empty if no difference is known."""
        earlier = f"an earlier recovery of this script differed in step {self.differed_at}" if self.differed_at else ""
        return "; ".join(filter(None, (self.inexact.description, str(self.difference or earlier))))

    def _loss(self) -> str:
        own = users_names(self.lost)
        if new := [name for name in own if name not in self.named_before]:
            return f"a restart loses {listed(new)}"
        return "a restart loses the values of the earlier warning" if own else ""

    def _verdict(self) -> str:
        loss = self._loss()
        if self.why_not_exact:
            return "; ".join(filter(None, (f"NOT exact: {self.why_not_exact}", loss)))
        if self.outcome == "exact":
            return "exact"
        compared = self._comparison()
        if loss:
            return f"restored: {compared or 'the protected state is back'}, but {loss}"
        return f"{self.outcome}: {compared or 'the protected state is back, and no step could be compared'}"

    def _comparison(self) -> str:
        """What has been compared, if no difference has shown."""
        if self.noise is not None:
            return str(self.noise)
        if steps := self.recomputed:
            which = f"step {steps[0]} was" if len(steps) == 1 else f"steps {steps[0]} to {steps[-1]} were"
            return f"{which} recomputed with the same result"
        if not self.resume_step:
            return "there was no snapshot yet, so the script started again"
        if self.recomputed is None and not self.has_searched:
            return "the declared state is back"
        if self.recomputed is not None and (equal := self.evidence.equal):
            parts = ", ".join(f"{part} ({ranks} rank{'s' * (ranks > 1)})" for part, ranks in sorted(equal.items()))
            return f"step {self.resume_step + 1} began with the same {parts}; its result was not compared"
        return ""

    @property
    def planned(self) -> bool:
        """Whether this is a planned change, in which nothing was lost."""
        return bool(self.causes) and all(cause.get("planned") for cause in self.causes)

    @property
    def began_ns(self) -> int:
        """The last sign of life of what failed, or the detection if that is unknown."""
        return min(self.last_progress_ns or self.detected_ns, self.detected_ns)

    def begin_again(self, now_ns: int, cause: dict[str, object] | None) -> None:
        """Begin a generation of this recovery: its first, or one that supersedes another."""
        self.formed_ns, self.restored_ns, self.sources = 0, 0, {}
        self.evidence = Evidence()
        if cause is not None:
            self.causes.append(cause)
            detected = cause.get("detected_ns")
            if not self.detected_ns and isinstance(detected, int):
                self.detected_ns = detected
            progress = cause.get("last_progress_ns")
            if isinstance(progress, int) and progress:
                self.last_progress_ns = min(progress, self.last_progress_ns or progress)
        self.detected_ns = self.detected_ns or now_ns

    def formed(self, now_ns: int, step: int, formation: Formation, ranks: str = "") -> None:
        """Record that a generation has been formed and resumes from `step`."""
        self.formed_ns, self.resume_step, self.inexact, self.ranks = now_ns, step, formation, ranks

    def record(self, rank: int, restored: Restored) -> None:
        """Record that a rank has restored its state. A note in the report means that its state or data is inexact."""
        self.restored_ns = max(self.restored_ns, restored.restored_ns)
        for one in restored.sources:
            ranks, nbytes, pieces = self.sources.get(one.kind, (0, 0, 0))
            self.sources[one.kind] = ranks + 1, nbytes + one.nbytes, pieces + one.pieces
        if restored.doubt:
            self.doubts[rank] = restored.doubt
        if restored.unprotected:
            self.unprotected.setdefault(rank, []).extend(restored.unprotected)
        self.lost = tuple(dict.fromkeys((*self.lost, *restored.lost)))
        if restored.compares:
            self.evidence.awaited.add(rank)
        if not restored.note:
            return
        self.notes[rank] = restored.note
        if rank not in self.inexact.ranks:  # its source was exact, but it then found that its data differs
            lossy = {**self.inexact.ranks, rank: InexactRank(restored.note, {"rung": "data", "stage": ""})}
            self.inexact = Formation(lossy, self.inexact.since or restored.inexact_since)
        elif restored.choice is not None:
            facts = {key: self.inexact.ranks[rank].facts[key] for key in ("rung", "stage")}
            chosen = InexactRank(restored.choice.line(int(str(facts["stage"]))), facts | restored.choice.fields())
            self.inexact = Formation({**self.inexact.ranks, rank: chosen}, self.inexact.since)

    def uphold_doubts(self, settled: Collection[str]) -> set[str]:
        """Make the recovery inexact for each doubt whose subject is not `settled`, and return those subjects."""
        subjects: set[str] = set()
        for rank in sorted(self.doubts.keys() | self.unprotected.keys()):
            reasons = []
            if names := [name for name in dict.fromkeys(self.unprotected.get(rank, ())) if name not in settled]:
                subjects.update(names)
                reasons.append(f"not included in any snapshot: {'; '.join(names)}")
            if rank in self.doubts and LOADER not in settled:
                subjects.add(LOADER)
                reasons.append(self.doubts[rank])
            self.record(rank, Restored(0, self.resume_step, (), "; ".join(reasons), self.resume_step + 1))
        return subjects

    def ended(self, generation: int, step: int | None, committed_ns: int) -> tuple[dict[str, object], str]:
        """Return the event and the operator's line. `step` is the first committed step, or None if none was left."""
        spans = {
            "detect_ms": span_ms(self.last_progress_ns, self.detected_ns),
            "reform_ms": span_ms(self.detected_ns, self.formed_ns),
            "restore_ms": span_ms(self.formed_ns, self.restored_ns),
            "resume_ms": span_ms(self.restored_ns, committed_ns),
        }
        outage_ms = span_ms(self.began_ns, committed_ns)
        event: dict[str, object] = {
            "event": "recovery",
            "generation": generation,
            "causes": self.causes,
            "resume_step": self.resume_step,
            "step_before": self.step_before,
            "first_step": step,
            "exact": not self.why_not_exact,
            "outcome": self.outcome,
            "sources": {
                kind: {"ranks": ranks, "bytes": size, "pieces": pieces}
                for kind, (ranks, size, pieces) in sorted(self.sources.items())
            },
            "total_ms": span_ms(self.detected_ns, committed_ns),
            "outage_ms": outage_ms,
            **spans,
        }
        if self.why_not_exact:
            event["reason"] = self.why_not_exact
        if self.inexact.description:
            event["inexact"] = {
                str(rank): {**lossy.facts, "how": self.notes.get(rank, "")}
                for rank, lossy in self.inexact.ranks.items()
            }
        if self.recomputed is not None:
            event["verified_steps"] = self.recomputed
        if self.lost:
            event["lost"] = list(self.lost)
        if self.evidence.equal:
            event["equal"] = dict(sorted(self.evidence.equal.items()))
        if self.noise is not None:
            event["unrepeatable"] = list(self.noise.parts)
        if self.difference is not None:
            event["differs"] = self.difference.fields()
        lost = "; ".join(_descriptions(self.causes)) or "unknown"
        event["event"] = "repartition" if self.planned else "recovery"
        steps = ", ".join(f"{name[:-3]} {value:.0f}" for name, value in spans.items())
        line = (
            f"{'reconfigured' if self.planned else 'recovered'} in {outage_ms:.0f} ms ({steps} ms): {lost}; "
            f"{f'{self.ranks}; ' if self.ranks else ''}resumed from step {self.resume_step}"
            f"{' (a checkpoint on disk)' if 'disk' in self.sources else ''}, "
            f"{f'step {step} committed' if step is not None else 'which was the last'}; "
            f"{self._verdict()}"
        )
        if not self.has_searched:
            event["searched"] = False
            line += " (other state was not searched for)"
        return event, line


@dataclass(frozen=True, slots=True)
class Resumed:
    """A recovery whose first step is committed. Its report waits for the recomputed steps."""

    recovery: Recovery
    generation: int
    step: int | None
    committed_ns: int


def _descriptions(causes: Iterable[Mapping[str, object]]) -> list[str]:
    """A rank can be lost twice in one recovery, whereas a redone step and its skip are one failure."""
    descriptions: list[str] = []
    for cause in causes:
        if cause.get("rank") is not None or _describe(cause) not in descriptions:
            descriptions.append(_describe(cause))
    return descriptions


def _describe(cause: Mapping[str, object]) -> str:
    """A cause of a recovery, for the operator's line."""
    of_one_rank = cause.get("rank") is not None and "host" not in cause
    return f"rank {cause['rank']} {cause['reason']}" if of_one_rank else str(cause["reason"])


def formed_event(
    generation: int, members: Mapping[int, int], division: Division, formation: Formation, *, solo: bool
) -> dict[str, object]:
    """The event for a formed generation. A restarted coordinator reads its members (rank -> incarnation) back."""
    decision = division.decision
    assert isinstance(decision, Resume)
    event: dict[str, object] = {
        "event": "formed",
        "generation": generation,
        "members": {str(rank): incarnation for rank, incarnation in members.items()},
        "resume_step": decision.step,
        "fresh": decision.fresh,
        "solo": solo,
    }
    if division.partition.number:
        stages = [[stage.layers, list(stage.ranks), list(stage.microbatches)] for stage in division.partition.stages]
        event |= {"partition": division.partition.number, "stages": stages}
    if formation.since:
        event["inexact_since"] = formation.since
    return event | ({"exact": False, "inexact": formation.description} if formation.description else {})
