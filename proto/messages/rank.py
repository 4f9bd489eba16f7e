"""The messages between ranks and the coordinator."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any, Final, Literal

from ..global_batch import GlobalBatch
from ..ids import NO_STEP
from ..planning.plan import INITIAL_PARTITION, Partition, Stage
from ..recovery.choice import RebuildChoice
from .bad_steps import ProductDiffers, StepAudited, StepRedone
from .fingerprint import Compared, Fingerprint
from .replicas import ReplicaSums
from .skips import Skip, StepFailed

SourceKind = Literal["live", "peer", "snapshot", "parity", "disk", "ready", "stale", "neighbours"]


class RestartPolicy(IntEnum):
    """Which processes start again when a rank is lost.

    A job has the highest policy that any process has reported.
    """

    REPLACE_ONE = 0
    """`Trainer`: the rank's agent replaces it, and the others rejoin in place."""
    RESTART_ALL = 1
    """`protect()`: ranks cannot leave the script's process groups, so all run the script again."""

    @property
    def coordinated(self) -> bool:
        """Whether the coordinator orders each start, because the script's process groups need a new store."""
        return self is not RestartPolicy.REPLACE_ONE

    @property
    def owns_step(self) -> bool:
        """Whether Holdfast runs the step and places the layers. Otherwise it verifies steps and resizes the world."""
        return self is RestartPolicy.REPLACE_ONE


def local(default: Any, *, compare: bool = True) -> Any:
    """Declare a field that is not sent, such as the recipients of a message."""
    return field(default=default, compare=compare, metadata={"sent": False})


# ---- rank to coordinator ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a rank's stream. A rank that reconnects sends it again with its current state."""

    rank: int
    incarnation: int
    pid: int
    host: int
    """Number of its host."""
    world_size: int
    generation: int = 0
    live_step: int = NO_STEP
    inexact_since: int = 0
    """First inexact step in the history of its state; 0 if there is none."""
    trainer: int = 1
    """Position in the script of the trainer that its generation belongs to."""
    policy: RestartPolicy = RestartPolicy.REPLACE_ONE


@dataclass(frozen=True, slots=True)
class HeldParity:
    """Parity chunk `index` of stripe `stripe` under placement `placement`, which is complete for `steps`."""

    placement: int
    stripe: int
    index: int
    steps: frozenset[int]
    partition: int = 0
    """The partition under which the protected snapshots were made."""


@dataclass(frozen=True, slots=True)
class HeldBefore:
    """Snapshots that were made under one partition, usually an earlier one than the current."""

    partition: int
    held: Mapping[int, frozenset[int]]
    """Slot -> steps that are completely copied."""


@dataclass(frozen=True, slots=True)
class LayerCost:
    """The cost of one layer."""

    seconds: float
    """Time for the forward and backward pass of one microbatch; 0 if unknown."""
    nbytes: int
    """Size of its weights, buffers and optimizer state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerJoin:
    """The part of a Join that only the ranks of a Trainer fill in."""

    ready_step: int = NO_STEP
    """A step whose gradients are final but that it could not commit, because it was interrupted at the barrier."""
    partial_step: int = NO_STEP  # like ready_step, but the update needs other ranks, so only its weights are usable
    reported_step: int = NO_STEP
    """The step whose barrier result it has and can pass on to other ranks."""
    layers: Mapping[int, str] = field(default_factory=dict)
    """Hosted layer -> its kind (recovery/kinds.py). Empty in jobs that allow only exact recovery."""
    all_layers: Mapping[int, str] = field(default_factory=dict)
    """The kind of every layer, if this rank has trained and may have to rebuild the layers of others."""
    recovery: str = "exact"
    """The job's recovery mode (recovery/fallback.py)."""
    stages: tuple[Stage, ...] = ()
    """From rank 0 only: the stages from the script's arguments. Empty if the layers cannot be repartitioned."""
    costs: Mapping[int, LayerCost] = field(default_factory=dict)
    """The costs of the layers that it works on, if the layers can be repartitioned."""
    replicates: bool = False
    """Whether ranks with the same layers have the same state: no per-rank buffers and no ZeRO-1."""
    replicas_differ: bool = False  # whether it knows that the job continues with replicas that differ
    is_audited: bool = False  # whether it runs under --audit-every
    sharded: bool = False  # whether ZeRO divides its state among the replicas
    by_hand: str = ""
    """Recent changes that its loop made to the optimizer's groups (runtime/trainer/lr_overrides.py). They are passed to
    the other ranks if it leaves.
    """
    has_initial: bool = False  # whether it may use its initial weights for a layer that no live layer resembles
    rejected: RebuildChoice | None = None  # why it has tried those weights in vain
    tensor_parallel: int = 0  # so many consecutive ranks train only together; a stage lists all of them
    one_stage: bool = False  # whether every partition must have a single stage
    left_step: int = 0  # the step after which its script has left a Trainer's loop early
    passed_step: int = 0  # the newest step after whose body this process has continued that loop
    can_start: bool = False  # whether it can take part in a new exchange of the initial weights
    fewest_ranks: int = 0  # in a smaller job, its ZeRO shards would not fit in its memory
    address: bytes = b""
    """The address at which other ranks reach it in that generation."""
    links: tuple[int, ...] = ()
    """The ranks that it has communicated with, whose addresses it retains."""
    address_since: int = 0
    """Generation of the first Form that it received with this address; 0 if there was none yet."""
    last_form: int = 0
    """Generation of the last Form that it received with this address. Its addresses of `links` date from then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptJoin:
    """The part of a Join that only the ranks of a `protect()` script fill in."""

    snapshot_every: int = 0
    """Steps until its first snapshot."""
    layers: Mapping[int, str] = field(default_factory=dict)
    """Layer of its declared stages -> its kind (recovery/kinds.py). Empty unless lost stages may be rebuilt."""
    sharded: bool = False
    """Whether it has only a part of those layers' state."""
    prefers_checkpoint: bool = False
    """Whether its lost layers continue with their own weights in a checkpoint, if there is one."""
    global_batch: GlobalBatch | None = None
    """The batch that it keeps."""
    epoch_end: int = 0
    """The last step of the newest epoch that this rank has finished, in any of its processes; 0 for none."""
    possible_epoch_end: int = 0
    """The last step that it has begun, if its epoch is not known to have another batch; otherwise 0."""
    own_step: int = 0
    """The step of a checkpoint that the script has loaded itself, if that is newer than the launch's; otherwise 0."""
    outdated_step: int = 0
    """In that case, the step of the launch's checkpoint."""


@dataclass(frozen=True, slots=True)
class Join:
    """A rank has left its previous generation, asks to join `generation`, and lists the state that it can reach."""

    rank: int
    live_step: int
    """Step of the state in its memory; NO_STEP for none."""
    peers: tuple[int, ...]
    """The ranks that host the same layers, including this one."""
    held: Mapping[int, frozenset[int]]
    """Slot -> steps that are completely copied to its host's snapshot manager."""
    disk: frozenset[int] = frozenset()
    """Steps of the job's checkpoints that it can read."""
    generation: int = 0
    incarnation: int = 0
    plan: str = ""
    """Digest of the plan that it computed."""
    compute: str = ""
    """The settings that exactness depends on: threads, instruction set and torch version."""
    until: int = 0
    """Last step of the job; 0 if not known."""
    image_bytes: int = 0
    """Size of its snapshot image, over which parity is computed; 0 if it has none."""
    parity: tuple[HeldParity, ...] = ()
    """The parity chunks that its host stores."""
    trainer: int = 1
    """Position in the script of the trainer that it is in."""
    inexact_since: int = 0
    """First inexact step in the history of its state; 0 if there is none."""
    partitions: tuple[Partition, ...] = (INITIAL_PARTITION,)
    """The partitions under which its host may hold snapshots. The last is the one that it trained with."""
    held_under: int = 0
    """Number of the partition under which the snapshots in `held` were made."""
    before: tuple[HeldBefore, ...] = ()
    defers_steps: bool = False  # whether it snapshots steps just in time
    of_trainer: TrainerJoin = TrainerJoin()
    of_script: ScriptJoin = ScriptJoin()
    code: str = ""
    """As JSON, the digest of each file of the program that it has imported."""
    is_outdated: bool = False
    """Whether one of those files has changed since."""
    libraries: str = ""
    """As JSON, the version of each library that it has imported."""
    lacks_heuristics: bool = False

    @property
    def layers(self) -> Mapping[int, str]:
        """The kinds of its layers, under either API."""
        return self.of_trainer.layers or self.of_script.layers

    def with_trainer(self, **changes: Any) -> Join:
        """A copy with other values in the Trainer's part."""
        return replace(self, of_trainer=replace(self.of_trainer, **changes))

    def under(self, partition: int) -> Mapping[int, frozenset[int]]:
        """Slot -> steps that are completely copied under that partition."""
        if partition == self.held_under:
            return self.held
        return next((one.held for one in self.before if one.partition == partition), {})


@dataclass(frozen=True, slots=True)
class Address:
    """A rank's address in this generation, for a coordinator that did not receive its Join."""

    generation: int
    value: bytes


@dataclass(frozen=True, slots=True)
class WhereAre:
    """A request for all the addresses that a rank currently needs and has not been sent."""

    generation: int
    who: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Fetched:
    """The bytes and the number of tensors that a rank loaded from one recovery source."""

    kind: str
    nbytes: int = 0
    pieces: int = 0


@dataclass(frozen=True, slots=True)
class Restored:
    """A rank has loaded the state after `step`."""

    generation: int
    step: int
    sources: tuple[Fetched, ...] = ()
    note: str = ""
    """How the state was produced, if it is not exact."""
    inexact_since: int = 0
    """First inexact step in the history of the state; 0 if there is none."""
    restored_ns: int = 0
    doubt: str = ""
    """Why the following batches may differ. It counts as a note unless a comparison shows that they do not."""
    choice: RebuildChoice | None = None  # with the source "neighbours"
    unprotected: tuple[str, ...] = ()
    """The names of state that is in no snapshot. Each counts as a note unless a comparison shows that it is back."""
    compares: bool = False
    """Whether the rank will send a Compared, for which the report of the recovery should wait."""
    lost: tuple[str, ...] = ()
    """The names of plain values that the rank's new process lacks. Nothing shows whether training depends on them."""
    data_changes: tuple[str, ...] = ()
    """How this launch has changed its data on purpose, as phrases."""
    setting_changes: tuple[str, ...] = ()
    """The same for its settings and its code."""


@dataclass(frozen=True, slots=True)
class Committed:
    """A step was committed. Sent for the first step after a resume, and periodically to show progress."""

    generation: int
    step: int
    loss: float
    first: bool
    protected_placement: int = 0
    """The placement under which `protected_step` is protected; 0 if there is none."""
    protected_step: int = NO_STEP
    """Newest step that every host has protected under that placement."""
    committed_ns: int = 0
    sealed_step: int = NO_STEP
    """Newest step of which every rank has a complete snapshot."""
    due_step: int = NO_STEP
    """Newest step of which a snapshot was due; NO_STEP if snapshots are off."""
    snapshot_every: int = 0
    """The interval between snapshots that the ranks have chosen; 0 if it is fixed."""
    obstacle: str = ""
    """What keeps this rank's snapshots or its host's parity from completing."""
    scalars: Mapping[str, float] = field(default_factory=dict)
    """From rank 0: the newest of each of the numbers in proto/scalars.py."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How fast a rank computes."""

    generation: int
    seconds: Mapping[int, float]
    """Layer -> time for the forward and backward pass of one microbatch."""
    busy: float
    """Fraction of the step that it spent in its layers."""
    phases: Mapping[str, float] = field(default_factory=dict)
    """Its seconds per step outside the passes (rank/phase_timer.py). Empty unless they have been measured again."""
    step_s: float = 0.0  # the mean length of the steps in which they were


@dataclass(frozen=True, slots=True)
class Suspect:
    """Communication with a peer has failed. The coordinator determines which rank is at fault."""

    generation: int
    what: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The rank has finished its setup and is waiting for a generation."""

    generation: int = 0
    """The last generation that it was a member of."""


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The state after `step` is snapshotted on all ranks, and this rank has finished."""

    generation: int
    step: int
    ledger: int = 0
    """Running hash of the data of all steps so far (StepResult.ledger)."""


@dataclass(frozen=True, slots=True)
class SnapshotReport:
    """The snapshots of a rank of a `protect()` script. Sent whenever a snapshot is due, or might be needed."""

    generation: int
    step: int
    """The newest step that it has snapshotted or skipped."""
    steps: frozenset[int]
    """The steps of which it has complete snapshots."""
    placement: int = 0
    parity: int = NO_STEP
    """Newest step whose parity its host has, under that placement."""
    due: int = NO_STEP
    """The first step at which a checkpoint is due."""
    protected: int = NO_STEP
    """Newest step that is confirmed to be protected on all hosts under that placement."""
    last: bool = False
    """Whether all steps are done. The rank then repeats this after every decision until its last step is decided."""
    fingerprint: Fingerprint | None = None
    """The fingerprint of the step after `step`, which has just been committed."""
    stalled: bool = False
    """Whether its host's parity has stopped making progress."""
    every: int = 0
    """The interval between snapshots that it proposes; 0 for none."""
    count_only: bool = False
    """Whether it proposes to only count the steps between them."""
    no_records: bool = False
    """Whether it finds that preparing those steps for its replicas loses time."""


@dataclass(frozen=True, slots=True)
class NonFinite:
    """The state after `step` is not finite. The rank has not snapshotted it, and commits no further step."""

    generation: int
    step: int
    tensor: str
    """The first such tensor."""
    since: int
    """The first step that may be the cause. It is before `step` if the steps in between were not checked."""
    epoch: int = -1
    batch: int = -1
    """The position of the step's last batch in that epoch; -1 if the loop has no loader."""
    computed: bool = False
    """Whether this rank's own loss or gradients were seen to be non-finite, before any exchange with other ranks."""
    sharded: bool = False
    """Whether its state is a shard, which the gradients of any rank may have reached."""
    can_redo: bool = True
    """Whether the job has snapshots to go back to."""
    may_skip: bool = False
    """The script's `skip_nonfinite`."""
    failure: StepFailed | None = None
    """Under --skip-bad-steps, how to skip the step."""

    def describe(self, rank: int = -1) -> str:
        """Name the step, the batch and the tensor, and the `rank` that computed the value if that is known."""
        steps = f"step {self.step}" if self.since >= self.step else f"one of steps {self.since} to {self.step}"
        place = [f"epoch {self.epoch}, batch {self.batch}"] if self.batch >= 0 and self.since >= self.step else []
        place += [f"rank {rank}"] if rank >= 0 else []
        where = f" ({', '.join(place)})" if place else ""
        return f"{steps}{where} made {self.tensor} non-finite"


@dataclass(frozen=True, slots=True)
class PlannedEnd:
    """The generation is about to end without a failure, so all ranks must snapshot their last step and each later one.

    An agent that is being stopped sends it, and the coordinator passes it on with the current generation.
    """

    generation: int = 0
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class ReplayDiffers:
    """A repeated step differs from its first computation. The rank awaits its end, so that new processes compute it."""

    generation: int
    step: int


_Progress = (
    Restored
    | Committed
    | Pace
    | SnapshotReport
    | Fingerprint
    | Compared
    | ReplicaSums
    | StepRedone
    | StepAudited
    | ProductDiffers
    | NonFinite
    | StepFailed
)
RankMessage = Hello | Ready | Join | Address | WhereAre | Suspect | Goodbye | ReplayDiffers | _Progress


# ---- coordinator to ranks ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fence:
    """An order to leave any older generation and join `generation`."""

    generation: int
    reason: str
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class Source:
    """Where a rank gets its state.

    live         its own memory
    snapshot     its host's snapshot manager
    peer         the memory of rank `peer`
    parity       rebuilt by its host from snapshots and parity on other hosts
    disk         a checkpoint
    ready        its own memory, after applying gradients that are already final (recovery/fallback.py)
    stale        a snapshot of the older `step`
    neighbours   approximated from other stages. With `step`, a script's rank still has its own snapshot
    """

    kind: SourceKind
    peer: int = -1
    step: int = NO_STEP
    checkpoint_step: int = 0
    """With "neighbours", the checkpoint whose weights a script's rank takes instead of an average; 0 for none."""


LIVE: Final = Source("live")


@dataclass(frozen=True, slots=True)
class Participant:
    """A member of a generation: its process, its host, and the source of its state."""

    rank: int
    incarnation: int
    host: int
    source: Source


class _Sources(dict[int, Source]):
    def __missing__(self, rank: int) -> Source:
        return LIVE


@dataclass(frozen=True, slots=True)
class Form:
    """The generation has been formed. Sent to every rank that joined it."""

    generation: int
    members: tuple[Participant, ...]
    resume_step: int
    fresh: bool = False
    """No rank has any state, so training starts from the initial state."""
    solo: bool = False
    """All steps are done and some rank has left, so the members restore their state without forming a group."""
    placement: int = 0
    """Number of the placement of parity; 0: none."""
    inexact: str = ""
    """What is inexact about this generation, for the operator; empty if it adds nothing inexact."""
    inexact_since: int = 0
    """First inexact step of the run; 0 if there is none."""
    overtaken: bool = False
    """With `solo`: the other ranks have already trained with a later trainer of the script."""
    partition: Partition = INITIAL_PARTITION
    """The partition that the members train with."""
    kept: Partition = INITIAL_PARTITION
    """The partition under which the snapshots that they resume from were made."""
    spans: tuple[int, ...] = ()
    """First and last rank of each run of consecutive members, as sent to ranks. Empty if `members` lists them all."""
    addresses: Mapping[int, bytes] = field(default_factory=dict)
    """The addresses of the recipient's peers that are new to it."""
    links: Mapping[int, frozenset[int]] | None = local(None)
    """Rank -> the ranks whose addresses it is sent, if any."""
    by_hand: tuple[str, ...] = ()
    """`TrainerJoin.by_hand` of the ranks that have just left."""
    fallback_step: int = NO_STEP
    """The step that existing parity covers best. It is retained until this generation has protected a step."""
    handover_step: int = NO_STEP
    """A step with parity under an earlier partition, which is retained in the same way while a host leaves."""
    in_burst: bool = False
    """Whether failures have come sooner than the next snapshot, so that automatic snapshots begin early."""
    suspect_step: int = 0
    """The step that has failed or made the state of a `protect()` script non-finite, and is now redone; 0 for none."""
    faulty_ranks: tuple[int, ...] = ()
    """The ranks of that script that must leave their devices, because those have failed two audits."""
    skipped_steps: tuple[int, ...] = ()
    """The steps whose update that script must skip."""
    skips: tuple[Skip, ...] = ()
    """The updates that --skip-bad-steps omits, under any API. The restored state may know of earlier ones."""
    host_spans: Mapping[int, int] = field(default_factory=dict)
    """If the ranks hold steps: the first rank of each run of members on one host -> that host."""
    last_step: int = 0  # the step after which some rank has left a Trainer's loop early
    replicas_differ: bool = False  # as a rank of a Trainer has reported, or as the steps that a script now redoes did

    @property
    def hosts(self) -> dict[int, int]:
        """Rank -> its host. Empty without `host_spans`."""
        hosts = {}
        host = 0
        for rank in self.ranks if self.host_spans else ():
            host = hosts[rank] = self.host_spans.get(rank, host)
        return hosts

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of the generation, which are also the recipients."""
        if self.spans:
            runs = zip(self.spans[::2], self.spans[1::2], strict=True)
            return tuple(rank for first, last in runs for rank in range(first, last + 1))
        return tuple(member.rank for member in self.members)

    @property
    def sources(self) -> dict[int, Source]:
        """Rank -> the source of its state. Ranks that do not concern the recipient are omitted, and appear live."""
        return _Sources({member.rank: member.source for member in self.members})


@dataclass(frozen=True, slots=True)
class Addresses:
    """The addresses of some ranks in this generation."""

    generation: int
    values: Mapping[int, bytes]
    ranks: tuple[int, ...] = local(())


@dataclass(frozen=True, slots=True)
class RetentionDecision:
    """The retention decision for a `protect()` script: of the steps up to `decided`, only `steps` are still needed."""

    generation: int = 0
    decided: int = NO_STEP
    steps: frozenset[int] = frozenset()
    sealed: int = NO_STEP
    """Newest step of which every rank has a complete snapshot."""
    protected: int = NO_STEP
    """Newest step of which every host has parity, under that placement."""
    placement: int = 0
    due: int = NO_STEP
    """The first of `steps` at or after this one is reserved for the checkpoint saver."""
    inexact_since: int = 0
    """First inexact step of the run; 0 if none is known."""
    replicas_differ: bool = False
    """Ranks that share their snapshots have different states, so each must snapshot all of its own state."""
    every: int = 0
    """The interval between snapshots that all ranks follow; 0 if it is fixed or not known yet."""
    awaited: int = NO_STEP
    """With an automatic interval, the newest step that any rank has reported."""
    ranks: tuple[int, ...] = local(())
    count_only: bool = False
    """Whether all ranks propose to only count the steps between snapshots."""
    no_records: bool = False
    """Whether all find that preparing those steps for their replicas loses time."""

    @property
    def is_pending(self) -> bool:
        """Whether the next decision waits for some ranks' reports."""
        return self.awaited > self.decided


RankOrder = Fence | Form | Addresses | RetentionDecision | PlannedEnd
