"""The model of one run, built from events, commits and host states in batches of any size. No I/O.

Times are seconds since the epoch on the clock of the host that recorded them. Memory grows with the number of ranks and
recoveries, not with the number of steps. Events of unknown kinds are ignored.
"""

import math
import re
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.inputs.typed import as_type
from holdfast.proto.messages.slow_ranks import describe_straggler
from holdfast.proto.units import format_size

from .steps import Commits, StepHistory
from .story import Story

SPANS: Final = ("detect", "reform", "restore", "resume")
NO_HOST: Final = -1
KEPT: Final = 500
"""Number of most recent checkpoints and notices to retain. Also scales the retained redundancy history."""
LIVES: Final = 48
"""Maximum number of lifetimes per rank. Beyond it, lifetimes are merged across the shortest gaps."""
SAMPLES: Final = 8
"""Number of a redone step's samples to show."""
KINDS: Final = {
    "host lost": r"^host .* lost",
    "out of memory": r"out of memory",
    "hung": r"^(hung|stopped)",
    "killed": r"^SIG(KILL|TERM|INT|HUP)",
    "device gone": r"^exit 69$",
    "crashed": r"^(SIG|signal |exit )",
    "other": r"",
}
"""Failure kinds, matched against the recorded reason. The first match applies."""
Fields = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RankState:
    """A sample of a rank's lease page. Unknown steps are -1. `layers` is (first, last), or empty if there are none."""

    rank: int
    pid: int
    incarnation: int
    phase: str
    step: int = -1
    snapshot_step: int = -1
    lease_age_s: float | None = None
    until: int = 0
    layers: tuple[int, ...] = ()
    logs: tuple[str, ...] = ()
    stack: str = ""


@dataclass(frozen=True, slots=True)
class HostState:
    """An agent's latest report. The agent writes another within `every_s`, unless `outcome` is set."""

    job: str
    host: int
    name: str
    time: float
    every_s: float
    outcome: str
    ranks: tuple[RankState, ...]
    stop_time: float | None = None
    """When the agent was asked to stop."""

    def is_current(self, now: float) -> bool:
        """Whether the agent appears to be running. The margin allows for clock skew and file system caches."""
        return not self.outcome and now - self.time < 10 + 3 * self.every_s


@dataclass(frozen=True, slots=True)
class Outage:
    """A recovery, or a planned change. `time` is its end; `spans` are seconds, in the order of SPANS."""

    time: float
    generation: int
    trainer: int
    resume_step: int
    kind: str
    cause: str
    spans: tuple[float, ...]
    sources: tuple[str, ...]
    exact: bool
    outcome: str = ""
    """The outcome in the event record. Empty in records of releases without that field."""
    members: tuple[int, ...] = ()
    """The ranks that trained afterwards. Empty if the record lacks the forming of that generation."""

    @property
    def verdict(self) -> str:
        """One of "exact", "verified", "restored" or "NOT exact"."""
        return (self.outcome or "exact") if self.exact else "NOT exact"

    @property
    def planned(self) -> bool:
        """Whether this was a planned change and not a failure."""
        return self.kind == "planned"

    @property
    def seconds(self) -> float:
        """Time from the last sign of progress to the next committed step."""
        return sum(self.spans)


@dataclass(frozen=True, slots=True)
class Incident:
    """The loss of a rank or a host, survived or not. `generation` is the last one formed before the loss."""

    time: float
    generation: int
    kind: str
    cause: str
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RedoneStep:
    """A suspicious step that was computed again. The fields are those of the step_redone event."""

    time: float
    step: int
    trigger: str
    cause: str
    action: str
    rank: int | None = None
    microbatch: int | None = None
    layer: int | None = None
    samples: tuple[int, ...] = ()
    operator: str | None = None

    @property
    def place(self) -> str:
        """Where the first bad value appeared, as far as it is known."""
        known = {"rank": self.rank, "microbatch": self.microbatch, "layer": self.layer, "operator": self.operator}
        shown = " ".join(map(str, self.samples[:SAMPLES])) + " ..." * (len(self.samples) > SAMPLES)
        parts = [f"{name} {value}" for name, value in known.items() if value is not None]
        return ", ".join(parts + [f"samples {shown}"] * bool(shown))

    @property
    def text(self) -> str:
        """The trigger, cause, action and place as one phrase."""
        trigger = f"non-finite {self.trigger}" if self.trigger in ("loss", "gradient", "state") else self.trigger
        return f"{trigger}, cause: {self.cause}, {self.action}" + (f" ({self.place})" if self.place else "")


@dataclass(frozen=True, slots=True)
class ExcludedDevice:
    """A device on which the job starts no rank."""

    time: float
    host: str
    device: str
    reason: str

    @property
    def name(self) -> str:
        """The device and its host."""
        return f"device {self.device} of host {self.host}"


@dataclass(frozen=True, slots=True)
class LogLine:
    """A text entry for any other notable event."""

    time: float
    topic: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """One launch of an experiment, with its own times. `events` names its event log. The steps are positions."""

    job: str
    events: str
    start: float
    end: float
    outcome: str
    reason: str
    first_step: int | None
    last_step: int | None
    recoveries: int


@dataclass(slots=True)
class Life:
    """The lifetime of a rank's process or of a host. `end` is None if it was alive when the record ended."""

    host: int
    start: float
    end: float | None = None
    incarnation: int = 0


@dataclass(slots=True)
class Lane:
    """The lifetimes of one rank or host."""

    lives: list[Life] = field(default_factory=list)
    losses: int = 0
    state: str = "running"

    def begin(self, life: Life) -> None:
        """Start a new lifetime, ending the previous one."""
        self.end(life.start, "running")
        lives = self.lives
        lives.append(life)
        if len(lives) > LIVES:
            at = min(range(LIVES - 1), key=lambda i: lives[i + 1].start - (lives[i].end or 0.0))
            lives[at].end = lives.pop(at + 1).end

    def end(self, time: float, state: str) -> None:
        """End the current lifetime."""
        self.state = state
        self.losses += state == "lost"
        if self.lives and self.lives[-1].end is None:
            self.lives[-1].end = time


def kind_of(cause: Fields) -> str:
    """Classify a cause as one of KINDS, or as "planned"."""
    if cause.get("planned"):
        return "planned"
    return next(kind for kind, pattern in KINDS.items() if re.search(pattern, cause["reason"]))


def _in_words(cause: Fields) -> str:
    alone = cause.get("rank") is None or "ranks" in cause
    reason = "lost its device (exit 69)" if kind_of(cause) == "device gone" else str(cause["reason"])
    return reason if alone else f"rank {cause['rank']} {reason}"


class RunModel:
    """The state and history of one run, updated incrementally from its records."""

    def __init__(self) -> None:
        self.job = ""
        self.start, self.end = math.inf, -math.inf
        self.steps = StepHistory()
        self.story = Story()
        self.with_ancestors: RunModel | None = None
        """For a branch: the model that begins with the launches of the experiments that it descends from."""
        self.states: dict[int, HostState] = {}
        self.ranks: dict[int, Lane] = {}
        self.hosts: dict[int, Lane] = {}
        self.names: dict[int, str] = {}
        self._incidents: list[Incident] = []
        self.outages: list[Outage] = []
        self.log: deque[LogLine] = deque(maxlen=KEPT)
        self.checkpoints: deque[LogLine] = deque(maxlen=KEPT)
        self.checkpoint_count = 0
        self.checkpoint_steps: deque[int] = deque(maxlen=KEPT)
        self.checkpoint_folders: set[str] = set()
        """The folders of the first trainer's checkpoints, which contain those of later trainers."""
        self.began_after: dict[int, int] = {}
        """Trainer -> the step from which its first generation resumed."""
        self.redone: deque[RedoneStep] = deque(maxlen=KEPT)
        self.redone_counts: Counter[str] = Counter()
        self.requested_skips = 0
        """Number of redone steps by action."""
        self.audited: Counter[str] = Counter()
        """See RunSummary.audited."""
        self.has_unequal_replicas = False
        self._last_audited = (0, 0)  # trainer and step
        self.excluded: dict[tuple[int, str], ExcludedDevice] = {}
        """The devices that are currently excluded, by host and device."""
        self.tolerance: deque[tuple[float, int]] = deque(maxlen=4 * KEPT)
        """(since when, how many hosts may be lost at once)."""
        self.code = ""
        self.generation = 0
        """The newest generation that was formed."""
        self._members: tuple[int, ...] = ()
        self._fenced = 0
        self.inexact: dict[int, int] = {}
        """Trainer -> its first step that was not exact."""
        self.outcomes: set[str] = set()
        """Outcomes of all recoveries, and of a start from a checkpoint."""
        self.has_searched = True
        """Whether the ranks have searched for unprotected state."""
        self.stop_reason = ""
        self.exit_reason = ""
        self.launches: list[Launch] = []
        """Empty unless this model joins the launches of an experiment."""
        self.stall = ""
        """The diagnosis of the stall in progress."""
        self.lapse = ""
        """Why protection is missing, while it is."""
        self.from_start = False
        """Whether the event record has the job's beginning."""
        self.damaged = 0
        """Number of record entries that could not be read."""
        self._stages: object = None

    def begin_launch(self) -> int:
        """End the launch that has been added, if any. Returns the number of generations so far."""
        self._incidents = self.incidents
        for lane in (*self.ranks.values(), *self.hosts.values()):
            lane.end(self.end, "retired")
        self._tolerate(self.end, 0)
        self.states.clear()
        self.steps.launch += 1
        self.stop_reason = self.exit_reason = self.stall = self.lapse = ""
        return max([self.generation, self._fenced, *(segment.generation for segment in self.steps.segments[-1:])])

    def add_commits(self, commits: Commits) -> None:
        """Add the next commits of the record."""
        if len(commits):
            self.steps.add(commits)
            self._saw(float(commits["time"][0] - commits["seconds"][0]))
            self._saw(float(commits["time"][-1]))

    def add_state(self, state: HostState) -> None:
        """Add an agent's latest report on its host."""
        self._saw(state.time)
        self.states[state.host], self.names[state.host], self.job = state, state.name, self.job or state.job

    def add_event(self, event: Fields) -> None:
        """Add the next event. An event that lacks a required field is counted as damaged."""
        try:
            time = float(event["time"])
            for part in (self._membership, self._training, self._stalls, self._protection, self._hardware):
                part(event["event"], time, event)
            self.story.add_event(event, self.steps.launch)
            if event["event"] == "rolled_back":
                self.steps.undone.update(self.story.add_rollback(event, self.steps.launch))
            self._saw(time)
        except KeyError, TypeError, ValueError, AttributeError, OverflowError:
            self.damaged += 1

    def _saw(self, time: float) -> None:
        self.start, self.end = min(self.start, time), max(self.end, time)

    def _rank(self, rank: int) -> Lane:
        return self.ranks.setdefault(int(rank), Lane())

    def _membership(self, kind: str, time: float, event: Fields) -> None:
        match kind:
            case "coordinator_started":
                self.job, self.from_start = str(event["job"]), True
            case "coordinator_restarted" | "coordinator_took_over":
                words = "restarted" if kind == "coordinator_restarted" else "a follower became the leader"
                self.log.append(LogLine(time, "coordinator", words))
            case "exit":
                self.exit_reason = str(event.get("reason") or self.exit_reason)
            case "host_joined":
                host = int(event["host"])
                self.names[host] = str(event["name"])
                if host not in self.hosts or self.hosts[host].state != "running":
                    self.hosts.setdefault(host, Lane()).begin(Life(host, time))
            case "rank_started":
                self._rank(event["rank"]).begin(Life(int(event["host"]), time, None, int(event["incarnation"])))
            case "rank_finished" | "rank_retired":
                self._rank(event["rank"]).end(time, kind.removeprefix("rank_"))
            case "rank_lost" | "host_lost":
                ranks = tuple(map(int, event["ranks"] if kind == "host_lost" else [event["rank"]]))
                self._incidents.append(Incident(time, self.generation, kind_of(event), _in_words(event), ranks))
                for rank in ranks:
                    self._rank(rank).end(time, "lost")
                if kind == "host_lost":
                    self.hosts.setdefault(int(event["host"]), Lane()).end(time, "lost")
                    self._tolerate(time, self.tolerated - bool(ranks))

    def _training(self, kind: str, time: float, event: Fields) -> None:
        trainer = int(event.get("trainer", 1))
        match kind:
            case "fence":
                self._fenced = int(event["generation"])
            case "formed":
                self._formed(time, trainer, event)
            case "recovery" | "repartition":
                self._recovered(time, trainer, event)
            case "inexact":
                self.inexact.setdefault(trainer, int(event["since"]))
                self._differs(time, event)
            case "values_lost":
                self.outcomes.add("restored")
                self._lost_values(time, event)
            case "doubts_cleared":
                self._cleared(time, trainer, event)
            case "drill":
                self._drilled(time, event)
            case "straggler":
                self.log.append(LogLine(time, "straggler", describe_straggler(event)))
            case "stop_notice":
                self.log.append(LogLine(time, "stop notice", f"{event['name']}: {event['state']}"))
            case "trainer":
                self.log.append(LogLine(time, "trainer", f"trainer {trainer} of the script started"))
            case "stop":
                self.stop_reason = str(event["reason"])
                self.log.append(LogLine(time, "stop", self.stop_reason))

    def _stalls(self, kind: str, time: float, event: Fields) -> None:
        if kind in ("stall", "hang", "wait"):
            self.stall = str(event["diagnosis"])
            self.log.append(LogLine(time, kind, f"no progress for {event['seconds']:.0f} s: {self.stall}"))
        elif kind in ("stall_ended", "wait_ended", "fence", "coordinator_restarted", "coordinator_took_over"):
            self.stall = ""  # a new coordinator reports it again
        if kind == "stall_ended":
            self.log.append(LogLine(time, "stall ended", f"after {event['seconds']:.0f} s"))

    def _formed(self, time: float, trainer: int, event: Fields) -> None:
        self.generation, step = int(event["generation"]), int(event["resume_step"])
        self._members = tuple(map(int, event.get("members", ())))
        self.outcomes.add(str(event.get("outcome", "")))
        self.has_searched &= bool(event.get("searched", True))
        self.began_after.setdefault(trainer, step)
        if event.get("inexact_since"):
            self.inexact[trainer] = int(event["inexact_since"])
        elif step < self.inexact.get(trainer, 0):
            del self.inexact[trainer]  # every rank has rolled back to before the inexact step
        if event.get("inexact"):
            self.log.append(LogLine(time, "not exact", str(event["inexact"])))
        if event.get("solo"):
            return
        lanes = [self._rank(rank) for rank in event["members"]]
        for lane, incarnation in zip(lanes, event["members"].values(), strict=True):
            if not lane.lives or lane.lives[-1].incarnation < incarnation:  # it started while there was no leader
                lane.begin(Life(NO_HOST, time, None, incarnation))
        if all(lane.lives[-1].host != NO_HOST for lane in lanes):
            self._tolerate(time, min(self.tolerated, len({lane.lives[-1].host for lane in lanes}) - 1))
        if (stages := event.get("stages")) != self._stages:
            self._stages, text = stages, "the script's own plan"
            if stages:
                layers = ", ".join(str(stage[0]) for stage in stages)
                text = f"{len(stages)} stages of {layers} layers"
                if len(lanes) > len(stages):
                    text += f" on {', '.join(str(len(stage[1])) for stage in stages)} ranks"
            self.log.append(LogLine(time, "plan", f"{len(lanes)} ranks after step {step:,}: {text}"))

    def _recovered(self, time: float, trainer: int, event: Fields) -> None:
        causes = sorted(event["causes"], key=lambda cause: bool(cause.get("planned"))) or [{"reason": "unknown"}]
        more = f" and {len(causes) - 3} more" if len(causes) > 3 else ""
        outage = Outage(
            time - as_type(event.get("verify_ms", 0), float) / 1e3,
            int(event["generation"]),
            trainer,
            int(event["resume_step"]),
            kind_of(causes[0]),
            "; ".join(map(_in_words, causes[:3])) + more,
            tuple(as_type(event[f"{span}_ms"], float) / 1e3 for span in SPANS),
            tuple(map(str, event["sources"])),
            bool(event["exact"]),
            str(event.get("outcome", "")),
            self._members if self.generation == int(event["generation"]) else (),
        )
        self.outages.append(outage)
        if [cause["reason"] for cause in causes] != ["drill"]:  # Run folders of 0.8.0 may have those events.
            self.outcomes.add(outage.outcome)
        self._differs(time, event)
        self._lost_values(time, event)
        if not outage.exact:
            only_found = "differs" in event and "inexact" not in event
            self.inexact.setdefault(trainer, int(event["differs"]["step"]) if only_found else outage.resume_step + 1)

    def _drilled(self, time: float, event: Fields) -> None:
        is_verified = event["outcome"] == "passed" and not (event["unrepeatable"] or event["lost"])
        if is_verified or not (event["outcome"] == "skipped" or event.get("starts_over")):
            self.outcomes.add("verified" if is_verified else "restored")
        self.log.append(LogLine(time, "drill", str(event["outcome"])))
        self._lost_values(time, event)

    def _lost_values(self, time: float, event: Fields) -> None:
        if names := event.get("lost"):
            self.log.append(LogLine(time, "not restored", "; ".join(map(str, names))))

    def _cleared(self, time: float, trainer: int, event: Fields) -> None:
        self.inexact.pop(trainer, None)
        if event["since"]:
            self.inexact[trainer] = int(event["since"])
        self.outcomes.add("restored")  # The doubted recovery itself was never verified.
        self.log.append(LogLine(time, "doubts cleared", "; ".join(map(str, event["cleared"]))))

    def _differs(self, time: float, event: Fields) -> None:
        if found := event.get("differs"):
            parts = ", ".join(map(str, found["parts"]))
            text = f"step {found['step']}, rank {found['rank']}: {parts}; likely cause: {found['cause']}"
            self.log.append(LogLine(time, "differs", text))

    def _protection(self, kind: str, time: float, event: Fields) -> None:
        match kind:
            case "placement":
                self.code = f"rs:{event['k']}+{event['m']}"
                self._tolerate(time, 0)
            case "protected":
                self._tolerate(time, int(event["losses_tolerated"]))
            case "checkpoint_written":
                text = f"step {event['step']:,}: {format_size(event['bytes'])} in {event['seconds']:.2f} s"
                self.checkpoints.append(LogLine(time, "checkpoint", text))
                self.checkpoint_count += 1
                self.checkpoint_steps.append(int(event["step"]))
                self.checkpoint_folders.add(re.sub(r"(/trainer-\d+)?/step-\d+/?$", "", event.get("path", "")))
            case "protection_missing":
                self.lapse = str(event["cause"]) + (f" ({event['reason']})" if event.get("reason") else "")
                self.log.append(LogLine(time, "protection missing", f"step {event['step']:,}: {self.lapse}"))
            case "coordinator_restarted" | "coordinator_took_over":
                self.lapse = ""  # a new coordinator reports it again
            case "protection_restored":
                self.lapse = ""
                self.log.append(LogLine(time, "protection restored", f"step {event['step']:,}"))
            case "checkpoint_failed" | "replica_mismatch":
                self.log.append(LogLine(time, kind.replace("_", " "), f"step {event['step']}: {event['reason']}"))

    def _hardware(self, kind: str, time: float, event: Fields) -> None:
        match kind:
            case "step_redone":
                rank, microbatch, layer = (event.get(name) for name in ("rank", "microbatch", "layer"))
                trigger, cause, action = (str(event[name]) for name in ("trigger", "cause", "action"))
                samples = tuple(map(int, event.get("samples", ())))
                place = rank, microbatch, layer, samples, event.get("operator")
                redone = RedoneStep(time, int(event["step"]), trigger, cause, action, *place)
                self.redone.append(redone)
                if trigger == "request":
                    self.requested_skips += 1
                else:
                    self.redone_counts[redone.action] += 1
            case "replicas_differ":
                self._replicas_differ(time, event)
            case "step_audited":
                self._count_audit(event)
            case "device_excluded" | "device_cleared":
                key = int(event["host"]), str(event["device"])
                one = ExcludedDevice(time, str(event.get("name", key[0])), key[1], str(event.get("reason", "")))
                if kind == "device_excluded":
                    self.excluded[key] = one
                    self.log.append(LogLine(time, "device excluded", f"{one.name}: {one.reason}"))
                else:
                    self.excluded.pop(key, None)
                    self.log.append(LogLine(time, "device cleared", one.name))

    def _replicas_differ(self, time: float, event: Fields) -> None:
        is_redone = event["action"] == "redone"
        self.has_unequal_replicas |= not is_redone
        outcome = "; a retry has made them equal" if is_redone else ""
        self.log.append(LogLine(time, "replicas differ", f"after step {event['step']:,}{outcome}"))

    def _count_audit(self, event: Fields) -> None:
        position = int(event["trainer"]), int(event["step"])
        if position > self._last_audited:  # A recovery repeats steps.
            self._last_audited = position
            self.audited.update(
                steps=1,
                products=int(event["products"]),
                recomputed_steps=int(event["recomputed"]),
                unchecked_steps=int(event["unchecked_ranks"] > 0),
            )

    def _tolerate(self, time: float, hosts: int) -> None:
        if max(0, hosts) != self.tolerated:
            self.tolerance.append((time, max(0, hosts)))

    @property
    def tolerated(self) -> int:
        """Number of host losses that parity can currently tolerate."""
        return self.tolerance[-1][1] if self.tolerance else 0

    def _remaining(self) -> list[HostState]:
        return [state for host, state in self.states.items() if self.hosts.get(host, Lane()).state != "lost"]

    def _stop_time(self) -> float:
        """Return when the last host was asked to stop, or infinity unless all of them were."""
        return max((state.stop_time or math.inf for state in self._remaining()), default=math.inf)

    @property
    def incidents(self) -> list[Incident]:
        """All incidents except host losses after a stop, when hosts exit one by one and appear lost to each other."""
        until = self._stop_time()
        return [one for one in self._incidents if one.time < until or one.kind != "host lost"]

    @property
    def recoveries(self) -> list[Outage]:
        """The outages that were not planned."""
        return [outage for outage in self.outages if not outage.planned]

    @property
    def inexact_since(self) -> int | None:
        """Position of the first step that was not exact."""
        return min((self.steps.position(*first) for first in self.inexact.items()), default=None)

    @property
    def lineage(self) -> RunModel:
        """The model whose curves and story begin earliest."""
        return self.with_ancestors or self

    @property
    def wall_s(self) -> float:
        """Seconds from the first record to the last."""
        return max(0.0, self.end - self.start)

    def outcome(self, now: float) -> str:
        """One of starting, running, stalled, recovering, finished, stopped, failed, or "cut off" without an end."""
        states = self._remaining()
        reported, lanes = {state.outcome for state in states}, {lane.state for lane in self.ranks.values()}
        if "finished" in reported or lanes - {"retired"} == {"finished"}:
            return "finished"
        if self._stop_time() < math.inf and any(state.outcome == "stopped" for state in self.states.values()):
            return "stopped"  # the host that writes the report may not be the last to exit
        newest = max(states, key=lambda state: state.time, default=None)
        # A host may leave a job that continues, so its outcome counts only if no other host has written since.
        if newest is not None and newest.outcome:
            return newest.outcome
        if self.stop_reason:
            return "failed"
        if newest.is_current(now) if newest is not None else now - self.end < 60 or not self.wall_s:
            if self.stall:
                return "stalled"
            committed = max((one[-1].generation for one in (self.steps.segments, self.outages) if one), default=0)
            return "starting" if not committed else "recovering" if self._fenced > committed else "running"
        return "cut off"
