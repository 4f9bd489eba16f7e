from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RankMessage(_message.Message):
    __slots__ = ("hello", "join", "address", "restored", "committed", "suspect", "goodbye", "holds", "ready", "where_are", "pace", "fingerprint", "compared", "replica_sums", "step_redone", "step_audited", "product_differs", "non_finite", "step_failed", "replay_differs")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    WHERE_ARE_FIELD_NUMBER: _ClassVar[int]
    PACE_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_SUMS_FIELD_NUMBER: _ClassVar[int]
    STEP_REDONE_FIELD_NUMBER: _ClassVar[int]
    STEP_AUDITED_FIELD_NUMBER: _ClassVar[int]
    PRODUCT_DIFFERS_FIELD_NUMBER: _ClassVar[int]
    NON_FINITE_FIELD_NUMBER: _ClassVar[int]
    STEP_FAILED_FIELD_NUMBER: _ClassVar[int]
    REPLAY_DIFFERS_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    join: Join
    address: Address
    restored: Restored
    committed: Committed
    suspect: Suspect
    goodbye: Goodbye
    holds: SnapshotReport
    ready: Ready
    where_are: WhereAre
    pace: Pace
    fingerprint: Fingerprint
    compared: Compared
    replica_sums: ReplicaSums
    step_redone: StepRedone
    step_audited: StepAudited
    product_differs: ProductDiffers
    non_finite: NonFinite
    step_failed: StepFailed
    replay_differs: ReplayDiffers
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., join: _Optional[_Union[Join, _Mapping]] = ..., address: _Optional[_Union[Address, _Mapping]] = ..., restored: _Optional[_Union[Restored, _Mapping]] = ..., committed: _Optional[_Union[Committed, _Mapping]] = ..., suspect: _Optional[_Union[Suspect, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., holds: _Optional[_Union[SnapshotReport, _Mapping]] = ..., ready: _Optional[_Union[Ready, _Mapping]] = ..., where_are: _Optional[_Union[WhereAre, _Mapping]] = ..., pace: _Optional[_Union[Pace, _Mapping]] = ..., fingerprint: _Optional[_Union[Fingerprint, _Mapping]] = ..., compared: _Optional[_Union[Compared, _Mapping]] = ..., replica_sums: _Optional[_Union[ReplicaSums, _Mapping]] = ..., step_redone: _Optional[_Union[StepRedone, _Mapping]] = ..., step_audited: _Optional[_Union[StepAudited, _Mapping]] = ..., product_differs: _Optional[_Union[ProductDiffers, _Mapping]] = ..., non_finite: _Optional[_Union[NonFinite, _Mapping]] = ..., step_failed: _Optional[_Union[StepFailed, _Mapping]] = ..., replay_differs: _Optional[_Union[ReplayDiffers, _Mapping]] = ...) -> None: ...

class HostMessages(_message.Message):
    __slots__ = ("messages",)
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[RelayedMessage]
    def __init__(self, messages: _Optional[_Iterable[_Union[RelayedMessage, _Mapping]]] = ...) -> None: ...

class RelayedMessage(_message.Message):
    __slots__ = ("line", "message")
    LINE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    line: int
    message: RankMessage
    def __init__(self, line: _Optional[int] = ..., message: _Optional[_Union[RankMessage, _Mapping]] = ...) -> None: ...

class HostOrders(_message.Message):
    __slots__ = ("orders",)
    ORDERS_FIELD_NUMBER: _ClassVar[int]
    orders: _containers.RepeatedCompositeFieldContainer[RelayedOrder]
    def __init__(self, orders: _Optional[_Iterable[_Union[RelayedOrder, _Mapping]]] = ...) -> None: ...

class RelayedOrder(_message.Message):
    __slots__ = ("lines", "order", "refusal")
    LINES_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    lines: _containers.RepeatedScalarFieldContainer[int]
    order: RankOrder
    refusal: str
    def __init__(self, lines: _Optional[_Iterable[int]] = ..., order: _Optional[_Union[RankOrder, _Mapping]] = ..., refusal: _Optional[str] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("rank", "incarnation", "pid", "host", "world_size", "generation", "live_step", "inexact_since", "trainer", "policy")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    LIVE_STEP_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    pid: int
    host: int
    world_size: int
    generation: int
    live_step: int
    inexact_since: int
    trainer: int
    policy: int
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., pid: _Optional[int] = ..., host: _Optional[int] = ..., world_size: _Optional[int] = ..., generation: _Optional[int] = ..., live_step: _Optional[int] = ..., inexact_since: _Optional[int] = ..., trainer: _Optional[int] = ..., policy: _Optional[int] = ...) -> None: ...

class Join(_message.Message):
    __slots__ = ("rank", "live_step", "peers", "held", "disk", "generation", "incarnation", "plan", "compute", "until", "image_bytes", "parity", "trainer", "inexact_since", "partitions", "held_under", "before", "defers_steps", "of_trainer", "of_script", "code", "is_outdated", "libraries", "lacks_heuristics")
    RANK_FIELD_NUMBER: _ClassVar[int]
    LIVE_STEP_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    IMAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PARITY_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    HELD_UNDER_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    DEFERS_STEPS_FIELD_NUMBER: _ClassVar[int]
    OF_TRAINER_FIELD_NUMBER: _ClassVar[int]
    OF_SCRIPT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    IS_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    LIBRARIES_FIELD_NUMBER: _ClassVar[int]
    LACKS_HEURISTICS_FIELD_NUMBER: _ClassVar[int]
    rank: int
    live_step: int
    peers: Ranks
    held: Slots
    disk: _containers.RepeatedScalarFieldContainer[int]
    generation: int
    incarnation: int
    plan: str
    compute: str
    until: int
    image_bytes: int
    parity: Chunks
    trainer: int
    inexact_since: int
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    held_under: int
    before: Earlier
    defers_steps: bool
    of_trainer: TrainerJoin
    of_script: ScriptJoin
    code: str
    is_outdated: bool
    libraries: str
    lacks_heuristics: bool
    def __init__(self, rank: _Optional[int] = ..., live_step: _Optional[int] = ..., peers: _Optional[_Union[Ranks, _Mapping]] = ..., held: _Optional[_Union[Slots, _Mapping]] = ..., disk: _Optional[_Iterable[int]] = ..., generation: _Optional[int] = ..., incarnation: _Optional[int] = ..., plan: _Optional[str] = ..., compute: _Optional[str] = ..., until: _Optional[int] = ..., image_bytes: _Optional[int] = ..., parity: _Optional[_Union[Chunks, _Mapping]] = ..., trainer: _Optional[int] = ..., inexact_since: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., held_under: _Optional[int] = ..., before: _Optional[_Union[Earlier, _Mapping]] = ..., defers_steps: bool = ..., of_trainer: _Optional[_Union[TrainerJoin, _Mapping]] = ..., of_script: _Optional[_Union[ScriptJoin, _Mapping]] = ..., code: _Optional[str] = ..., is_outdated: bool = ..., libraries: _Optional[str] = ..., lacks_heuristics: bool = ...) -> None: ...

class TrainerJoin(_message.Message):
    __slots__ = ("ready_step", "partial_step", "reported_step", "layers", "all_layers", "recovery", "stages", "costs", "replicates", "sharded", "by_hand", "has_initial", "rejected", "tensor_parallel", "one_stage", "left_step", "passed_step", "can_start", "fewest_ranks", "address", "links", "address_since", "last_form", "replicas_differ", "is_audited")
    class LayersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class AllLayersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class CostsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: LayerCost
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[LayerCost, _Mapping]] = ...) -> None: ...
    READY_STEP_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_STEP_FIELD_NUMBER: _ClassVar[int]
    REPORTED_STEP_FIELD_NUMBER: _ClassVar[int]
    LAYERS_FIELD_NUMBER: _ClassVar[int]
    ALL_LAYERS_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_FIELD_NUMBER: _ClassVar[int]
    STAGES_FIELD_NUMBER: _ClassVar[int]
    COSTS_FIELD_NUMBER: _ClassVar[int]
    REPLICATES_FIELD_NUMBER: _ClassVar[int]
    SHARDED_FIELD_NUMBER: _ClassVar[int]
    BY_HAND_FIELD_NUMBER: _ClassVar[int]
    HAS_INITIAL_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    TENSOR_PARALLEL_FIELD_NUMBER: _ClassVar[int]
    ONE_STAGE_FIELD_NUMBER: _ClassVar[int]
    LEFT_STEP_FIELD_NUMBER: _ClassVar[int]
    PASSED_STEP_FIELD_NUMBER: _ClassVar[int]
    CAN_START_FIELD_NUMBER: _ClassVar[int]
    FEWEST_RANKS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_SINCE_FIELD_NUMBER: _ClassVar[int]
    LAST_FORM_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_DIFFER_FIELD_NUMBER: _ClassVar[int]
    IS_AUDITED_FIELD_NUMBER: _ClassVar[int]
    ready_step: int
    partial_step: int
    reported_step: int
    layers: _containers.ScalarMap[int, str]
    all_layers: _containers.ScalarMap[int, str]
    recovery: str
    stages: _containers.RepeatedCompositeFieldContainer[Stage]
    costs: _containers.MessageMap[int, LayerCost]
    replicates: bool
    sharded: bool
    by_hand: str
    has_initial: bool
    rejected: RebuildChoice
    tensor_parallel: int
    one_stage: bool
    left_step: int
    passed_step: int
    can_start: bool
    fewest_ranks: int
    address: bytes
    links: _containers.RepeatedScalarFieldContainer[int]
    address_since: int
    last_form: int
    replicas_differ: bool
    is_audited: bool
    def __init__(self, ready_step: _Optional[int] = ..., partial_step: _Optional[int] = ..., reported_step: _Optional[int] = ..., layers: _Optional[_Mapping[int, str]] = ..., all_layers: _Optional[_Mapping[int, str]] = ..., recovery: _Optional[str] = ..., stages: _Optional[_Iterable[_Union[Stage, _Mapping]]] = ..., costs: _Optional[_Mapping[int, LayerCost]] = ..., replicates: bool = ..., sharded: bool = ..., by_hand: _Optional[str] = ..., has_initial: bool = ..., rejected: _Optional[_Union[RebuildChoice, _Mapping]] = ..., tensor_parallel: _Optional[int] = ..., one_stage: bool = ..., left_step: _Optional[int] = ..., passed_step: _Optional[int] = ..., can_start: bool = ..., fewest_ranks: _Optional[int] = ..., address: _Optional[bytes] = ..., links: _Optional[_Iterable[int]] = ..., address_since: _Optional[int] = ..., last_form: _Optional[int] = ..., replicas_differ: bool = ..., is_audited: bool = ...) -> None: ...

class ScriptJoin(_message.Message):
    __slots__ = ("snapshot_every", "layers", "sharded", "epoch_end", "possible_epoch_end", "own_step", "outdated_step", "prefers_checkpoint", "global_batch")
    class LayersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    SNAPSHOT_EVERY_FIELD_NUMBER: _ClassVar[int]
    LAYERS_FIELD_NUMBER: _ClassVar[int]
    SHARDED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_END_FIELD_NUMBER: _ClassVar[int]
    POSSIBLE_EPOCH_END_FIELD_NUMBER: _ClassVar[int]
    OWN_STEP_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_STEP_FIELD_NUMBER: _ClassVar[int]
    PREFERS_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_BATCH_FIELD_NUMBER: _ClassVar[int]
    snapshot_every: int
    layers: _containers.ScalarMap[int, str]
    sharded: bool
    epoch_end: int
    possible_epoch_end: int
    own_step: int
    outdated_step: int
    prefers_checkpoint: bool
    global_batch: GlobalBatch
    def __init__(self, snapshot_every: _Optional[int] = ..., layers: _Optional[_Mapping[int, str]] = ..., sharded: bool = ..., epoch_end: _Optional[int] = ..., possible_epoch_end: _Optional[int] = ..., own_step: _Optional[int] = ..., outdated_step: _Optional[int] = ..., prefers_checkpoint: bool = ..., global_batch: _Optional[_Union[GlobalBatch, _Mapping]] = ...) -> None: ...

class GlobalBatch(_message.Message):
    __slots__ = ("ranks", "accumulation", "microbatch_size", "epoch_batches", "trainer")
    RANKS_FIELD_NUMBER: _ClassVar[int]
    ACCUMULATION_FIELD_NUMBER: _ClassVar[int]
    MICROBATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_BATCHES_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    ranks: int
    accumulation: int
    microbatch_size: int
    epoch_batches: int
    trainer: int
    def __init__(self, ranks: _Optional[int] = ..., accumulation: _Optional[int] = ..., microbatch_size: _Optional[int] = ..., epoch_batches: _Optional[int] = ..., trainer: _Optional[int] = ...) -> None: ...

class RebuildChoice(_message.Message):
    __slots__ = ("chosen", "losses", "checkpoint_step", "unmatched", "loss_limit")
    class LossesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CHOSEN_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_STEP_FIELD_NUMBER: _ClassVar[int]
    UNMATCHED_FIELD_NUMBER: _ClassVar[int]
    LOSS_LIMIT_FIELD_NUMBER: _ClassVar[int]
    chosen: str
    losses: _containers.ScalarMap[str, float]
    checkpoint_step: int
    unmatched: _containers.RepeatedScalarFieldContainer[int]
    loss_limit: float
    def __init__(self, chosen: _Optional[str] = ..., losses: _Optional[_Mapping[str, float]] = ..., checkpoint_step: _Optional[int] = ..., unmatched: _Optional[_Iterable[int]] = ..., loss_limit: _Optional[float] = ...) -> None: ...

class Stage(_message.Message):
    __slots__ = ("layers", "ranks", "microbatches")
    LAYERS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    MICROBATCHES_FIELD_NUMBER: _ClassVar[int]
    layers: int
    ranks: _containers.RepeatedScalarFieldContainer[int]
    microbatches: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, layers: _Optional[int] = ..., ranks: _Optional[_Iterable[int]] = ..., microbatches: _Optional[_Iterable[int]] = ...) -> None: ...

class Partition(_message.Message):
    __slots__ = ("number", "stages")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STAGES_FIELD_NUMBER: _ClassVar[int]
    number: int
    stages: _containers.RepeatedCompositeFieldContainer[Stage]
    def __init__(self, number: _Optional[int] = ..., stages: _Optional[_Iterable[_Union[Stage, _Mapping]]] = ...) -> None: ...

class HeldBefore(_message.Message):
    __slots__ = ("partition", "held")
    class HeldEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Steps
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Steps, _Mapping]] = ...) -> None: ...
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    partition: int
    held: _containers.MessageMap[int, Steps]
    def __init__(self, partition: _Optional[int] = ..., held: _Optional[_Mapping[int, Steps]] = ...) -> None: ...

class LayerCost(_message.Message):
    __slots__ = ("seconds", "nbytes")
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    NBYTES_FIELD_NUMBER: _ClassVar[int]
    seconds: float
    nbytes: int
    def __init__(self, seconds: _Optional[float] = ..., nbytes: _Optional[int] = ...) -> None: ...

class Steps(_message.Message):
    __slots__ = ("steps",)
    STEPS_FIELD_NUMBER: _ClassVar[int]
    steps: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, steps: _Optional[_Iterable[int]] = ...) -> None: ...

class Ranks(_message.Message):
    __slots__ = ("ranks",)
    RANKS_FIELD_NUMBER: _ClassVar[int]
    ranks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ranks: _Optional[_Iterable[int]] = ...) -> None: ...

class Slots(_message.Message):
    __slots__ = ("slots",)
    class SlotsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Steps
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Steps, _Mapping]] = ...) -> None: ...
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.MessageMap[int, Steps]
    def __init__(self, slots: _Optional[_Mapping[int, Steps]] = ...) -> None: ...

class Chunks(_message.Message):
    __slots__ = ("chunks",)
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[HeldParity]
    def __init__(self, chunks: _Optional[_Iterable[_Union[HeldParity, _Mapping]]] = ...) -> None: ...

class Earlier(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[HeldBefore]
    def __init__(self, partitions: _Optional[_Iterable[_Union[HeldBefore, _Mapping]]] = ...) -> None: ...

class HeldParity(_message.Message):
    __slots__ = ("placement", "stripe", "index", "steps", "partition")
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    STRIPE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    placement: int
    stripe: int
    index: int
    steps: _containers.RepeatedScalarFieldContainer[int]
    partition: int
    def __init__(self, placement: _Optional[int] = ..., stripe: _Optional[int] = ..., index: _Optional[int] = ..., steps: _Optional[_Iterable[int]] = ..., partition: _Optional[int] = ...) -> None: ...

class Address(_message.Message):
    __slots__ = ("generation", "value")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    generation: int
    value: bytes
    def __init__(self, generation: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class WhereAre(_message.Message):
    __slots__ = ("generation", "who")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    WHO_FIELD_NUMBER: _ClassVar[int]
    generation: int
    who: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, generation: _Optional[int] = ..., who: _Optional[_Iterable[int]] = ...) -> None: ...

class Fetched(_message.Message):
    __slots__ = ("kind", "nbytes", "pieces")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NBYTES_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    kind: str
    nbytes: int
    pieces: int
    def __init__(self, kind: _Optional[str] = ..., nbytes: _Optional[int] = ..., pieces: _Optional[int] = ...) -> None: ...

class Restored(_message.Message):
    __slots__ = ("generation", "step", "sources", "note", "inexact_since", "restored_ns", "doubt", "choice", "unprotected", "compares", "lost", "data_changes", "setting_changes")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    RESTORED_NS_FIELD_NUMBER: _ClassVar[int]
    DOUBT_FIELD_NUMBER: _ClassVar[int]
    CHOICE_FIELD_NUMBER: _ClassVar[int]
    UNPROTECTED_FIELD_NUMBER: _ClassVar[int]
    COMPARES_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    DATA_CHANGES_FIELD_NUMBER: _ClassVar[int]
    SETTING_CHANGES_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    sources: _containers.RepeatedCompositeFieldContainer[Fetched]
    note: str
    inexact_since: int
    restored_ns: int
    doubt: str
    choice: RebuildChoice
    unprotected: _containers.RepeatedScalarFieldContainer[str]
    compares: bool
    lost: _containers.RepeatedScalarFieldContainer[str]
    data_changes: _containers.RepeatedScalarFieldContainer[str]
    setting_changes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., sources: _Optional[_Iterable[_Union[Fetched, _Mapping]]] = ..., note: _Optional[str] = ..., inexact_since: _Optional[int] = ..., restored_ns: _Optional[int] = ..., doubt: _Optional[str] = ..., choice: _Optional[_Union[RebuildChoice, _Mapping]] = ..., unprotected: _Optional[_Iterable[str]] = ..., compares: bool = ..., lost: _Optional[_Iterable[str]] = ..., data_changes: _Optional[_Iterable[str]] = ..., setting_changes: _Optional[_Iterable[str]] = ...) -> None: ...

class Committed(_message.Message):
    __slots__ = ("generation", "step", "loss", "first", "protected_placement", "protected_step", "committed_ns", "sealed_step", "due_step", "snapshot_every", "obstacle", "scalars")
    class ScalarsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_STEP_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_NS_FIELD_NUMBER: _ClassVar[int]
    SEALED_STEP_FIELD_NUMBER: _ClassVar[int]
    DUE_STEP_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_EVERY_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    SCALARS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    loss: float
    first: bool
    protected_placement: int
    protected_step: int
    committed_ns: int
    sealed_step: int
    due_step: int
    snapshot_every: int
    obstacle: str
    scalars: _containers.ScalarMap[str, float]
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., loss: _Optional[float] = ..., first: bool = ..., protected_placement: _Optional[int] = ..., protected_step: _Optional[int] = ..., committed_ns: _Optional[int] = ..., sealed_step: _Optional[int] = ..., due_step: _Optional[int] = ..., snapshot_every: _Optional[int] = ..., obstacle: _Optional[str] = ..., scalars: _Optional[_Mapping[str, float]] = ...) -> None: ...

class StepRedone(_message.Message):
    __slots__ = ("generation", "step", "trigger", "cause", "action", "rank", "microbatch", "layer", "samples", "operator")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TRIGGER_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    MICROBATCH_FIELD_NUMBER: _ClassVar[int]
    LAYER_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    trigger: str
    cause: str
    action: str
    rank: int
    microbatch: int
    layer: int
    samples: _containers.RepeatedScalarFieldContainer[int]
    operator: str
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., trigger: _Optional[str] = ..., cause: _Optional[str] = ..., action: _Optional[str] = ..., rank: _Optional[int] = ..., microbatch: _Optional[int] = ..., layer: _Optional[int] = ..., samples: _Optional[_Iterable[int]] = ..., operator: _Optional[str] = ...) -> None: ...

class StepAudited(_message.Message):
    __slots__ = ("generation", "step", "products", "is_recomputed")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PRODUCTS_FIELD_NUMBER: _ClassVar[int]
    IS_RECOMPUTED_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    products: int
    is_recomputed: bool
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., products: _Optional[int] = ..., is_recomputed: bool = ...) -> None: ...

class ProductDiffers(_message.Message):
    __slots__ = ("generation", "step", "operator")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    operator: str
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., operator: _Optional[str] = ...) -> None: ...

class NonFinite(_message.Message):
    __slots__ = ("generation", "step", "tensor", "since", "epoch", "batch", "computed", "sharded", "can_redo", "may_skip", "failure")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TENSOR_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    COMPUTED_FIELD_NUMBER: _ClassVar[int]
    SHARDED_FIELD_NUMBER: _ClassVar[int]
    CAN_REDO_FIELD_NUMBER: _ClassVar[int]
    MAY_SKIP_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    tensor: str
    since: int
    epoch: int
    batch: int
    computed: bool
    sharded: bool
    can_redo: bool
    may_skip: bool
    failure: StepFailed
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., tensor: _Optional[str] = ..., since: _Optional[int] = ..., epoch: _Optional[int] = ..., batch: _Optional[int] = ..., computed: bool = ..., sharded: bool = ..., can_redo: bool = ..., may_skip: bool = ..., failure: _Optional[_Union[StepFailed, _Mapping]] = ...) -> None: ...

class Skip(_message.Message):
    __slots__ = ("since", "step", "epoch", "batch", "is_requested")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    IS_REQUESTED_FIELD_NUMBER: _ClassVar[int]
    since: int
    step: int
    epoch: int
    batch: int
    is_requested: bool
    def __init__(self, since: _Optional[int] = ..., step: _Optional[int] = ..., epoch: _Optional[int] = ..., batch: _Optional[int] = ..., is_requested: bool = ...) -> None: ...

class StepFailed(_message.Message):
    __slots__ = ("generation", "remedy", "trigger", "what", "where", "samples", "limit", "used", "is_repeated")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    TRIGGER_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    IS_REPEATED_FIELD_NUMBER: _ClassVar[int]
    generation: int
    remedy: Skip
    trigger: str
    what: str
    where: str
    samples: _containers.RepeatedScalarFieldContainer[int]
    limit: int
    used: _containers.RepeatedScalarFieldContainer[int]
    is_repeated: bool
    def __init__(self, generation: _Optional[int] = ..., remedy: _Optional[_Union[Skip, _Mapping]] = ..., trigger: _Optional[str] = ..., what: _Optional[str] = ..., where: _Optional[str] = ..., samples: _Optional[_Iterable[int]] = ..., limit: _Optional[int] = ..., used: _Optional[_Iterable[int]] = ..., is_repeated: bool = ...) -> None: ...

class PlannedEnd(_message.Message):
    __slots__ = ("generation",)
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    generation: int
    def __init__(self, generation: _Optional[int] = ...) -> None: ...

class ReplayDiffers(_message.Message):
    __slots__ = ("generation", "step")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ...) -> None: ...

class Pace(_message.Message):
    __slots__ = ("generation", "seconds", "busy", "phases", "step_s")
    class SecondsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class PhasesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    PHASES_FIELD_NUMBER: _ClassVar[int]
    STEP_S_FIELD_NUMBER: _ClassVar[int]
    generation: int
    seconds: _containers.ScalarMap[int, float]
    busy: float
    phases: _containers.ScalarMap[str, float]
    step_s: float
    def __init__(self, generation: _Optional[int] = ..., seconds: _Optional[_Mapping[int, float]] = ..., busy: _Optional[float] = ..., phases: _Optional[_Mapping[str, float]] = ..., step_s: _Optional[float] = ...) -> None: ...

class Suspect(_message.Message):
    __slots__ = ("generation", "what")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    generation: int
    what: str
    def __init__(self, generation: _Optional[int] = ..., what: _Optional[str] = ...) -> None: ...

class Ready(_message.Message):
    __slots__ = ("generation",)
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    generation: int
    def __init__(self, generation: _Optional[int] = ...) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("generation", "step", "ledger")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    ledger: int
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., ledger: _Optional[int] = ...) -> None: ...

class Fingerprint(_message.Message):
    __slots__ = ("generation", "step", "parts", "peers", "passive", "sums")
    class PartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    PASSIVE_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    parts: _containers.ScalarMap[str, int]
    peers: _containers.RepeatedScalarFieldContainer[int]
    passive: bool
    sums: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., parts: _Optional[_Mapping[str, int]] = ..., peers: _Optional[_Iterable[int]] = ..., passive: bool = ..., sums: _Optional[_Iterable[float]] = ...) -> None: ...

class Compared(_message.Message):
    __slots__ = ("generation", "step", "equal", "different", "equal_state", "other_state", "data_sources")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    EQUAL_FIELD_NUMBER: _ClassVar[int]
    DIFFERENT_FIELD_NUMBER: _ClassVar[int]
    EQUAL_STATE_FIELD_NUMBER: _ClassVar[int]
    OTHER_STATE_FIELD_NUMBER: _ClassVar[int]
    DATA_SOURCES_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    equal: _containers.RepeatedScalarFieldContainer[str]
    different: _containers.RepeatedScalarFieldContainer[str]
    equal_state: _containers.RepeatedScalarFieldContainer[str]
    other_state: _containers.RepeatedScalarFieldContainer[str]
    data_sources: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., equal: _Optional[_Iterable[str]] = ..., different: _Optional[_Iterable[str]] = ..., equal_state: _Optional[_Iterable[str]] = ..., other_state: _Optional[_Iterable[str]] = ..., data_sources: _Optional[_Iterable[str]] = ...) -> None: ...

class ReplicaSums(_message.Message):
    __slots__ = ("generation", "step", "sums", "is_shared", "must_agree", "trainer")
    class SumsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    IS_SHARED_FIELD_NUMBER: _ClassVar[int]
    MUST_AGREE_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    sums: _containers.ScalarMap[str, int]
    is_shared: bool
    must_agree: bool
    trainer: int
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., sums: _Optional[_Mapping[str, int]] = ..., is_shared: bool = ..., must_agree: bool = ..., trainer: _Optional[int] = ...) -> None: ...

class SnapshotReport(_message.Message):
    __slots__ = ("generation", "step", "steps", "placement", "parity", "due", "protected", "last", "fingerprint", "stalled", "every", "count_only", "no_records")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    PARITY_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    EVERY_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    NO_RECORDS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    step: int
    steps: _containers.RepeatedScalarFieldContainer[int]
    placement: int
    parity: int
    due: int
    protected: int
    last: bool
    fingerprint: Fingerprint
    stalled: bool
    every: int
    count_only: bool
    no_records: bool
    def __init__(self, generation: _Optional[int] = ..., step: _Optional[int] = ..., steps: _Optional[_Iterable[int]] = ..., placement: _Optional[int] = ..., parity: _Optional[int] = ..., due: _Optional[int] = ..., protected: _Optional[int] = ..., last: bool = ..., fingerprint: _Optional[_Union[Fingerprint, _Mapping]] = ..., stalled: bool = ..., every: _Optional[int] = ..., count_only: bool = ..., no_records: bool = ...) -> None: ...

class RankOrder(_message.Message):
    __slots__ = ("fence", "form", "addresses", "keep", "planned_end")
    FENCE_FIELD_NUMBER: _ClassVar[int]
    FORM_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    PLANNED_END_FIELD_NUMBER: _ClassVar[int]
    fence: Fence
    form: Form
    addresses: Addresses
    keep: RetentionDecision
    planned_end: PlannedEnd
    def __init__(self, fence: _Optional[_Union[Fence, _Mapping]] = ..., form: _Optional[_Union[Form, _Mapping]] = ..., addresses: _Optional[_Union[Addresses, _Mapping]] = ..., keep: _Optional[_Union[RetentionDecision, _Mapping]] = ..., planned_end: _Optional[_Union[PlannedEnd, _Mapping]] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("generation", "reason")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    generation: int
    reason: str
    def __init__(self, generation: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Form(_message.Message):
    __slots__ = ("generation", "members", "resume_step", "fresh", "solo", "placement", "inexact", "inexact_since", "overtaken", "partition", "kept", "spans", "addresses", "by_hand", "fallback_step", "suspect_step", "skipped_steps", "skips", "faulty_ranks", "host_spans", "last_step", "handover_step", "in_burst", "replicas_differ")
    class AddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    class HostSpansEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    RESUME_STEP_FIELD_NUMBER: _ClassVar[int]
    FRESH_FIELD_NUMBER: _ClassVar[int]
    SOLO_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    INEXACT_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    OVERTAKEN_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    BY_HAND_FIELD_NUMBER: _ClassVar[int]
    FALLBACK_STEP_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_STEP_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_STEPS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    FAULTY_RANKS_FIELD_NUMBER: _ClassVar[int]
    HOST_SPANS_FIELD_NUMBER: _ClassVar[int]
    LAST_STEP_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_STEP_FIELD_NUMBER: _ClassVar[int]
    IN_BURST_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_DIFFER_FIELD_NUMBER: _ClassVar[int]
    generation: int
    members: _containers.RepeatedCompositeFieldContainer[Participant]
    resume_step: int
    fresh: bool
    solo: bool
    placement: int
    inexact: str
    inexact_since: int
    overtaken: bool
    partition: Partition
    kept: Partition
    spans: _containers.RepeatedScalarFieldContainer[int]
    addresses: _containers.ScalarMap[int, bytes]
    by_hand: _containers.RepeatedScalarFieldContainer[str]
    fallback_step: int
    suspect_step: int
    skipped_steps: _containers.RepeatedScalarFieldContainer[int]
    skips: _containers.RepeatedCompositeFieldContainer[Skip]
    faulty_ranks: _containers.RepeatedScalarFieldContainer[int]
    host_spans: _containers.ScalarMap[int, int]
    last_step: int
    handover_step: int
    in_burst: bool
    replicas_differ: bool
    def __init__(self, generation: _Optional[int] = ..., members: _Optional[_Iterable[_Union[Participant, _Mapping]]] = ..., resume_step: _Optional[int] = ..., fresh: bool = ..., solo: bool = ..., placement: _Optional[int] = ..., inexact: _Optional[str] = ..., inexact_since: _Optional[int] = ..., overtaken: bool = ..., partition: _Optional[_Union[Partition, _Mapping]] = ..., kept: _Optional[_Union[Partition, _Mapping]] = ..., spans: _Optional[_Iterable[int]] = ..., addresses: _Optional[_Mapping[int, bytes]] = ..., by_hand: _Optional[_Iterable[str]] = ..., fallback_step: _Optional[int] = ..., suspect_step: _Optional[int] = ..., skipped_steps: _Optional[_Iterable[int]] = ..., skips: _Optional[_Iterable[_Union[Skip, _Mapping]]] = ..., faulty_ranks: _Optional[_Iterable[int]] = ..., host_spans: _Optional[_Mapping[int, int]] = ..., last_step: _Optional[int] = ..., handover_step: _Optional[int] = ..., in_burst: bool = ..., replicas_differ: bool = ...) -> None: ...

class Participant(_message.Message):
    __slots__ = ("rank", "incarnation", "host", "source")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    host: int
    source: Source
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., host: _Optional[int] = ..., source: _Optional[_Union[Source, _Mapping]] = ...) -> None: ...

class Source(_message.Message):
    __slots__ = ("kind", "peer", "step", "checkpoint_step")
    KIND_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_STEP_FIELD_NUMBER: _ClassVar[int]
    kind: str
    peer: int
    step: int
    checkpoint_step: int
    def __init__(self, kind: _Optional[str] = ..., peer: _Optional[int] = ..., step: _Optional[int] = ..., checkpoint_step: _Optional[int] = ...) -> None: ...

class Addresses(_message.Message):
    __slots__ = ("generation", "values")
    class ValuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    generation: int
    values: _containers.ScalarMap[int, bytes]
    def __init__(self, generation: _Optional[int] = ..., values: _Optional[_Mapping[int, bytes]] = ...) -> None: ...

class RetentionDecision(_message.Message):
    __slots__ = ("generation", "decided", "steps", "sealed", "protected", "placement", "due", "inexact_since", "replicas_differ", "every", "awaited", "count_only", "no_records")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_DIFFER_FIELD_NUMBER: _ClassVar[int]
    EVERY_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    NO_RECORDS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    decided: int
    steps: _containers.RepeatedScalarFieldContainer[int]
    sealed: int
    protected: int
    placement: int
    due: int
    inexact_since: int
    replicas_differ: bool
    every: int
    awaited: int
    count_only: bool
    no_records: bool
    def __init__(self, generation: _Optional[int] = ..., decided: _Optional[int] = ..., steps: _Optional[_Iterable[int]] = ..., sealed: _Optional[int] = ..., protected: _Optional[int] = ..., placement: _Optional[int] = ..., due: _Optional[int] = ..., inexact_since: _Optional[int] = ..., replicas_differ: bool = ..., every: _Optional[int] = ..., awaited: _Optional[int] = ..., count_only: bool = ..., no_records: bool = ...) -> None: ...

class AgentMessage(_message.Message):
    __slots__ = ("hello", "planned_end", "started", "exited", "beat", "failed", "promised", "acknowledged", "leaving", "retired", "warm", "stalls", "batch_failed")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    PLANNED_END_FIELD_NUMBER: _ClassVar[int]
    STARTED_FIELD_NUMBER: _ClassVar[int]
    EXITED_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    RETIRED_FIELD_NUMBER: _ClassVar[int]
    WARM_FIELD_NUMBER: _ClassVar[int]
    STALLS_FIELD_NUMBER: _ClassVar[int]
    BATCH_FAILED_FIELD_NUMBER: _ClassVar[int]
    hello: AgentHello
    planned_end: PlannedEnd
    started: RankStarted
    exited: RankExited
    beat: Beat
    failed: AgentFailed
    promised: Promised
    acknowledged: Acknowledged
    leaving: Leaving
    retired: Retired
    warm: WarmRanks
    stalls: Stalls
    batch_failed: BatchFailed
    def __init__(self, hello: _Optional[_Union[AgentHello, _Mapping]] = ..., planned_end: _Optional[_Union[PlannedEnd, _Mapping]] = ..., started: _Optional[_Union[RankStarted, _Mapping]] = ..., exited: _Optional[_Union[RankExited, _Mapping]] = ..., beat: _Optional[_Union[Beat, _Mapping]] = ..., failed: _Optional[_Union[AgentFailed, _Mapping]] = ..., promised: _Optional[_Union[Promised, _Mapping]] = ..., acknowledged: _Optional[_Union[Acknowledged, _Mapping]] = ..., leaving: _Optional[_Union[Leaving, _Mapping]] = ..., retired: _Optional[_Union[Retired, _Mapping]] = ..., warm: _Optional[_Union[WarmRanks, _Mapping]] = ..., stalls: _Optional[_Union[Stalls, _Mapping]] = ..., batch_failed: _Optional[_Union[BatchFailed, _Mapping]] = ...) -> None: ...

class AgentHello(_message.Message):
    __slots__ = ("host", "ranks", "world_size", "cluster", "promised", "outage_ns")
    HOST_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_NS_FIELD_NUMBER: _ClassVar[int]
    host: Host
    ranks: _containers.RepeatedCompositeFieldContainer[RankStarted]
    world_size: int
    cluster: ClusterState
    promised: Term
    outage_ns: int
    def __init__(self, host: _Optional[_Union[Host, _Mapping]] = ..., ranks: _Optional[_Iterable[_Union[RankStarted, _Mapping]]] = ..., world_size: _Optional[int] = ..., cluster: _Optional[_Union[ClusterState, _Mapping]] = ..., promised: _Optional[_Union[Term, _Mapping]] = ..., outage_ns: _Optional[int] = ...) -> None: ...

class Host(_message.Message):
    __slots__ = ("index", "name", "address", "liveness_port", "coordinator", "parity_service", "capacity", "domain", "lost", "proven", "drained", "held", "notice", "drained_ranks", "gpus", "device", "excluded", "bad_devices", "parity", "release", "is_new", "unfit", "awaits_checkpoint")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LIVENESS_PORT_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    PARITY_SERVICE_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    DOMAIN_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    PROVEN_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    DRAINED_RANKS_FIELD_NUMBER: _ClassVar[int]
    GPUS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_FIELD_NUMBER: _ClassVar[int]
    BAD_DEVICES_FIELD_NUMBER: _ClassVar[int]
    PARITY_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    UNFIT_FIELD_NUMBER: _ClassVar[int]
    AWAITS_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    index: int
    name: str
    address: str
    liveness_port: str
    coordinator: str
    parity_service: str
    capacity: int
    domain: str
    lost: str
    proven: bool
    drained: int
    held: _containers.RepeatedCompositeFieldContainer[HeldBefore]
    notice: str
    drained_ranks: _containers.RepeatedScalarFieldContainer[int]
    gpus: int
    device: str
    excluded: int
    bad_devices: _containers.RepeatedCompositeFieldContainer[BadDevice]
    parity: _containers.RepeatedCompositeFieldContainer[HeldParity]
    release: str
    is_new: bool
    unfit: str
    awaits_checkpoint: bool
    def __init__(self, index: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., liveness_port: _Optional[str] = ..., coordinator: _Optional[str] = ..., parity_service: _Optional[str] = ..., capacity: _Optional[int] = ..., domain: _Optional[str] = ..., lost: _Optional[str] = ..., proven: bool = ..., drained: _Optional[int] = ..., held: _Optional[_Iterable[_Union[HeldBefore, _Mapping]]] = ..., notice: _Optional[str] = ..., drained_ranks: _Optional[_Iterable[int]] = ..., gpus: _Optional[int] = ..., device: _Optional[str] = ..., excluded: _Optional[int] = ..., bad_devices: _Optional[_Iterable[_Union[BadDevice, _Mapping]]] = ..., parity: _Optional[_Iterable[_Union[HeldParity, _Mapping]]] = ..., release: _Optional[str] = ..., is_new: bool = ..., unfit: _Optional[str] = ..., awaits_checkpoint: bool = ...) -> None: ...

class BadDevice(_message.Message):
    __slots__ = ("device", "place", "rank", "reason", "error", "suspected", "step")
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SUSPECTED_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    device: str
    place: int
    rank: int
    reason: str
    error: str
    suspected: bool
    step: int
    def __init__(self, device: _Optional[str] = ..., place: _Optional[int] = ..., rank: _Optional[int] = ..., reason: _Optional[str] = ..., error: _Optional[str] = ..., suspected: bool = ..., step: _Optional[int] = ...) -> None: ...

class Term(_message.Message):
    __slots__ = ("number", "leader")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    number: int
    leader: str
    def __init__(self, number: _Optional[int] = ..., leader: _Optional[str] = ...) -> None: ...

class Promised(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: Term
    def __init__(self, term: _Optional[_Union[Term, _Mapping]] = ...) -> None: ...

class Acknowledged(_message.Message):
    __slots__ = ("term", "number")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    term: Term
    number: int
    def __init__(self, term: _Optional[_Union[Term, _Mapping]] = ..., number: _Optional[int] = ...) -> None: ...

class Leaving(_message.Message):
    __slots__ = ("urgent",)
    URGENT_FIELD_NUMBER: _ClassVar[int]
    urgent: bool
    def __init__(self, urgent: bool = ...) -> None: ...

class WarmRanks(_message.Message):
    __slots__ = ("ranks", "world_size", "private_bytes")
    RANKS_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ranks: _containers.RepeatedScalarFieldContainer[int]
    world_size: int
    private_bytes: int
    def __init__(self, ranks: _Optional[_Iterable[int]] = ..., world_size: _Optional[int] = ..., private_bytes: _Optional[int] = ...) -> None: ...

class Retired(_message.Message):
    __slots__ = ("held",)
    HELD_FIELD_NUMBER: _ClassVar[int]
    held: _containers.RepeatedCompositeFieldContainer[HeldBefore]
    def __init__(self, held: _Optional[_Iterable[_Union[HeldBefore, _Mapping]]] = ...) -> None: ...

class Beat(_message.Message):
    __slots__ = ("alone", "managed", "policy", "stalled", "device", "outage_ns", "wait", "lacks_hosts", "step")
    ALONE_FIELD_NUMBER: _ClassVar[int]
    MANAGED_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_NS_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    LACKS_HOSTS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    alone: bool
    managed: bool
    policy: int
    stalled: bool
    device: str
    outage_ns: int
    wait: str
    lacks_hosts: bool
    step: int
    def __init__(self, alone: bool = ..., managed: bool = ..., policy: _Optional[int] = ..., stalled: bool = ..., device: _Optional[str] = ..., outage_ns: _Optional[int] = ..., wait: _Optional[str] = ..., lacks_hosts: bool = ..., step: _Optional[int] = ...) -> None: ...

class AgentFailed(_message.Message):
    __slots__ = ("reason", "waits", "rank", "held", "device", "is_transient")
    REASON_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    IS_TRANSIENT_FIELD_NUMBER: _ClassVar[int]
    reason: str
    waits: bool
    rank: int
    held: _containers.RepeatedCompositeFieldContainer[HeldBefore]
    device: BadDevice
    is_transient: bool
    def __init__(self, reason: _Optional[str] = ..., waits: bool = ..., rank: _Optional[int] = ..., held: _Optional[_Iterable[_Union[HeldBefore, _Mapping]]] = ..., device: _Optional[_Union[BadDevice, _Mapping]] = ..., is_transient: bool = ...) -> None: ...

class RankStarted(_message.Message):
    __slots__ = ("rank", "incarnation", "pid", "source", "store")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    pid: int
    source: str
    store: str
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., pid: _Optional[int] = ..., source: _Optional[str] = ..., store: _Optional[str] = ...) -> None: ...

class RankExited(_message.Message):
    __slots__ = ("rank", "incarnation", "reason", "detected_ns", "last_progress_ns", "finished", "phase", "proof", "stack", "fired", "step", "in_loop", "raised")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETECTED_NS_FIELD_NUMBER: _ClassVar[int]
    LAST_PROGRESS_NS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    STACK_FIELD_NUMBER: _ClassVar[int]
    FIRED_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    IN_LOOP_FIELD_NUMBER: _ClassVar[int]
    RAISED_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    reason: str
    detected_ns: int
    last_progress_ns: int
    finished: bool
    phase: str
    proof: str
    stack: str
    fired: int
    step: int
    in_loop: bool
    raised: str
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., reason: _Optional[str] = ..., detected_ns: _Optional[int] = ..., last_progress_ns: _Optional[int] = ..., finished: bool = ..., phase: _Optional[str] = ..., proof: _Optional[str] = ..., stack: _Optional[str] = ..., fired: _Optional[int] = ..., step: _Optional[int] = ..., in_loop: bool = ..., raised: _Optional[str] = ...) -> None: ...

class RecordedCollective(_message.Message):
    __slots__ = ("group", "number", "name", "sizes", "done", "timeout_s", "running")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    group: str
    number: int
    name: str
    sizes: str
    done: bool
    timeout_s: int
    running: bool
    def __init__(self, group: _Optional[str] = ..., number: _Optional[int] = ..., name: _Optional[str] = ..., sizes: _Optional[str] = ..., done: bool = ..., timeout_s: _Optional[int] = ..., running: bool = ...) -> None: ...

class Whereabouts(_message.Message):
    __slots__ = ("stack", "line", "call", "waiting_s", "quiet_s", "interruptible", "collectives", "sent", "received", "connections", "backlogged")
    class SentEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class ReceivedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    STACK_FIELD_NUMBER: _ClassVar[int]
    LINE_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    WAITING_S_FIELD_NUMBER: _ClassVar[int]
    QUIET_S_FIELD_NUMBER: _ClassVar[int]
    INTERRUPTIBLE_FIELD_NUMBER: _ClassVar[int]
    COLLECTIVES_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    BACKLOGGED_FIELD_NUMBER: _ClassVar[int]
    stack: _containers.RepeatedScalarFieldContainer[str]
    line: str
    call: str
    waiting_s: int
    quiet_s: int
    interruptible: bool
    collectives: _containers.RepeatedCompositeFieldContainer[RecordedCollective]
    sent: _containers.ScalarMap[int, int]
    received: _containers.ScalarMap[int, int]
    connections: _containers.RepeatedScalarFieldContainer[int]
    backlogged: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stack: _Optional[_Iterable[str]] = ..., line: _Optional[str] = ..., call: _Optional[str] = ..., waiting_s: _Optional[int] = ..., quiet_s: _Optional[int] = ..., interruptible: bool = ..., collectives: _Optional[_Iterable[_Union[RecordedCollective, _Mapping]]] = ..., sent: _Optional[_Mapping[int, int]] = ..., received: _Optional[_Mapping[int, int]] = ..., connections: _Optional[_Iterable[int]] = ..., backlogged: _Optional[_Iterable[int]] = ...) -> None: ...

class RankStall(_message.Message):
    __slots__ = ("rank", "incarnation", "step", "activity", "silent_ns", "notable", "blocked", "overdue", "gpu_stalled", "whereabouts", "within_timeout", "starting", "holds_gil")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    SILENT_NS_FIELD_NUMBER: _ClassVar[int]
    NOTABLE_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_FIELD_NUMBER: _ClassVar[int]
    GPU_STALLED_FIELD_NUMBER: _ClassVar[int]
    WHEREABOUTS_FIELD_NUMBER: _ClassVar[int]
    WITHIN_TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    STARTING_FIELD_NUMBER: _ClassVar[int]
    HOLDS_GIL_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    step: int
    activity: str
    silent_ns: int
    notable: bool
    blocked: bool
    overdue: bool
    gpu_stalled: bool
    whereabouts: Whereabouts
    within_timeout: bool
    starting: bool
    holds_gil: bool
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., step: _Optional[int] = ..., activity: _Optional[str] = ..., silent_ns: _Optional[int] = ..., notable: bool = ..., blocked: bool = ..., overdue: bool = ..., gpu_stalled: bool = ..., whereabouts: _Optional[_Union[Whereabouts, _Mapping]] = ..., within_timeout: bool = ..., starting: bool = ..., holds_gil: bool = ...) -> None: ...

class BatchFailed(_message.Message):
    __slots__ = ("rank", "report")
    RANK_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    rank: int
    report: StepFailed
    def __init__(self, rank: _Optional[int] = ..., report: _Optional[_Union[StepFailed, _Mapping]] = ...) -> None: ...

class Stalls(_message.Message):
    __slots__ = ("ranks",)
    RANKS_FIELD_NUMBER: _ClassVar[int]
    ranks: _containers.RepeatedCompositeFieldContainer[RankStall]
    def __init__(self, ranks: _Optional[_Iterable[_Union[RankStall, _Mapping]]] = ...) -> None: ...

class KillRank(_message.Message):
    __slots__ = ("host", "rank", "incarnation", "reason", "proof", "option")
    HOST_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    OPTION_FIELD_NUMBER: _ClassVar[int]
    host: int
    rank: int
    incarnation: int
    reason: str
    proof: str
    option: str
    def __init__(self, host: _Optional[int] = ..., rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., reason: _Optional[str] = ..., proof: _Optional[str] = ..., option: _Optional[str] = ...) -> None: ...

class CheckDevice(_message.Message):
    __slots__ = ("host", "rank", "incarnation")
    HOST_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    host: int
    rank: int
    incarnation: int
    def __init__(self, host: _Optional[int] = ..., rank: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class AgentOrder(_message.Message):
    __slots__ = ("welcome", "promise", "beat", "cluster", "topology", "adopt", "announce", "inject", "stop", "done", "retire", "kill", "check_device", "change")
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    PROMISE_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    TOPOLOGY_FIELD_NUMBER: _ClassVar[int]
    ADOPT_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_FIELD_NUMBER: _ClassVar[int]
    INJECT_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    RETIRE_FIELD_NUMBER: _ClassVar[int]
    KILL_FIELD_NUMBER: _ClassVar[int]
    CHECK_DEVICE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    welcome: AgentWelcome
    promise: Promise
    beat: Beat
    cluster: ClusterState
    topology: Topology
    adopt: Adopt
    announce: Announce
    inject: InjectOrder
    stop: StopJob
    done: JobDone
    retire: Retire
    kill: KillRank
    check_device: CheckDevice
    change: ClusterChange
    def __init__(self, welcome: _Optional[_Union[AgentWelcome, _Mapping]] = ..., promise: _Optional[_Union[Promise, _Mapping]] = ..., beat: _Optional[_Union[Beat, _Mapping]] = ..., cluster: _Optional[_Union[ClusterState, _Mapping]] = ..., topology: _Optional[_Union[Topology, _Mapping]] = ..., adopt: _Optional[_Union[Adopt, _Mapping]] = ..., announce: _Optional[_Union[Announce, _Mapping]] = ..., inject: _Optional[_Union[InjectOrder, _Mapping]] = ..., stop: _Optional[_Union[StopJob, _Mapping]] = ..., done: _Optional[_Union[JobDone, _Mapping]] = ..., retire: _Optional[_Union[Retire, _Mapping]] = ..., kill: _Optional[_Union[KillRank, _Mapping]] = ..., check_device: _Optional[_Union[CheckDevice, _Mapping]] = ..., change: _Optional[_Union[ClusterChange, _Mapping]] = ...) -> None: ...

class AgentWelcome(_message.Message):
    __slots__ = ("index", "fenced", "term")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    index: int
    fenced: bool
    term: Term
    def __init__(self, index: _Optional[int] = ..., fenced: bool = ..., term: _Optional[_Union[Term, _Mapping]] = ...) -> None: ...

class Promise(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: Term
    def __init__(self, term: _Optional[_Union[Term, _Mapping]] = ...) -> None: ...

class ClusterState(_message.Message):
    __slots__ = ("number", "generation", "step", "members", "incarnations", "holders", "hosts", "placements", "before", "term", "policy", "partitions", "tie_epoch", "lacks_parity", "global_batches")
    class MembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class IncarnationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class HoldersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    PLACEMENTS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    TIE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LACKS_PARITY_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_BATCHES_FIELD_NUMBER: _ClassVar[int]
    number: int
    generation: int
    step: int
    members: _containers.ScalarMap[int, int]
    incarnations: _containers.ScalarMap[int, int]
    holders: _containers.ScalarMap[int, int]
    hosts: _containers.RepeatedCompositeFieldContainer[Host]
    placements: _containers.RepeatedCompositeFieldContainer[Placement]
    before: _containers.RepeatedCompositeFieldContainer[Voters]
    term: Term
    policy: int
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    tie_epoch: int
    lacks_parity: bool
    global_batches: _containers.RepeatedCompositeFieldContainer[GlobalBatch]
    def __init__(self, number: _Optional[int] = ..., generation: _Optional[int] = ..., step: _Optional[int] = ..., members: _Optional[_Mapping[int, int]] = ..., incarnations: _Optional[_Mapping[int, int]] = ..., holders: _Optional[_Mapping[int, int]] = ..., hosts: _Optional[_Iterable[_Union[Host, _Mapping]]] = ..., placements: _Optional[_Iterable[_Union[Placement, _Mapping]]] = ..., before: _Optional[_Iterable[_Union[Voters, _Mapping]]] = ..., term: _Optional[_Union[Term, _Mapping]] = ..., policy: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., tie_epoch: _Optional[int] = ..., lacks_parity: bool = ..., global_batches: _Optional[_Iterable[_Union[GlobalBatch, _Mapping]]] = ...) -> None: ...

class ClusterChange(_message.Message):
    __slots__ = ("since", "news", "placements", "before")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    NEWS_FIELD_NUMBER: _ClassVar[int]
    PLACEMENTS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    since: int
    news: ClusterState
    placements: bool
    before: bool
    def __init__(self, since: _Optional[int] = ..., news: _Optional[_Union[ClusterState, _Mapping]] = ..., placements: bool = ..., before: bool = ...) -> None: ...

class Voters(_message.Message):
    __slots__ = ("hosts",)
    class HostsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    hosts: _containers.ScalarMap[int, int]
    def __init__(self, hosts: _Optional[_Mapping[int, int]] = ...) -> None: ...

class Topology(_message.Message):
    __slots__ = ("number", "parity_services", "placement", "replacements")
    class ParityServicesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PARITY_SERVICES_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENTS_FIELD_NUMBER: _ClassVar[int]
    number: int
    parity_services: _containers.ScalarMap[int, str]
    placement: Placement
    replacements: Replacements
    def __init__(self, number: _Optional[int] = ..., parity_services: _Optional[_Mapping[int, str]] = ..., placement: _Optional[_Union[Placement, _Mapping]] = ..., replacements: _Optional[_Union[Replacements, _Mapping]] = ...) -> None: ...

class Replacements(_message.Message):
    __slots__ = ("generation", "hosts", "decoded", "partition", "avoided_step")
    class HostsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    DECODED_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    AVOIDED_STEP_FIELD_NUMBER: _ClassVar[int]
    generation: int
    hosts: _containers.ScalarMap[int, int]
    decoded: _containers.RepeatedScalarFieldContainer[int]
    partition: int
    avoided_step: int
    def __init__(self, generation: _Optional[int] = ..., hosts: _Optional[_Mapping[int, int]] = ..., decoded: _Optional[_Iterable[int]] = ..., partition: _Optional[int] = ..., avoided_step: _Optional[int] = ...) -> None: ...

class Placement(_message.Message):
    __slots__ = ("number", "k", "m", "chunk", "stripes", "slots", "hosts", "warnings")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    K_FIELD_NUMBER: _ClassVar[int]
    M_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    STRIPES_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    number: int
    k: int
    m: int
    chunk: int
    stripes: _containers.RepeatedCompositeFieldContainer[Stripe]
    slots: _containers.RepeatedCompositeFieldContainer[SlotInfo]
    hosts: _containers.RepeatedCompositeFieldContainer[HostInfo]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, number: _Optional[int] = ..., k: _Optional[int] = ..., m: _Optional[int] = ..., chunk: _Optional[int] = ..., stripes: _Optional[_Iterable[_Union[Stripe, _Mapping]]] = ..., slots: _Optional[_Iterable[_Union[SlotInfo, _Mapping]]] = ..., hosts: _Optional[_Iterable[_Union[HostInfo, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class Stripe(_message.Message):
    __slots__ = ("chunks", "parity")
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    PARITY_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedScalarFieldContainer[int]
    parity: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, chunks: _Optional[_Iterable[int]] = ..., parity: _Optional[_Iterable[int]] = ...) -> None: ...

class SlotInfo(_message.Message):
    __slots__ = ("slot", "host", "nbytes", "replicas")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    NBYTES_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    host: int
    nbytes: int
    replicas: int
    def __init__(self, slot: _Optional[int] = ..., host: _Optional[int] = ..., nbytes: _Optional[int] = ..., replicas: _Optional[int] = ...) -> None: ...

class HostInfo(_message.Message):
    __slots__ = ("host", "domain")
    HOST_FIELD_NUMBER: _ClassVar[int]
    DOMAIN_FIELD_NUMBER: _ClassVar[int]
    host: int
    domain: str
    def __init__(self, host: _Optional[int] = ..., domain: _Optional[str] = ...) -> None: ...

class Adopt(_message.Message):
    __slots__ = ("host", "rank", "incarnation", "policy", "store", "on_hosts", "world_size", "warm", "global_batches", "fired")
    HOST_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    ON_HOSTS_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    WARM_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_BATCHES_FIELD_NUMBER: _ClassVar[int]
    FIRED_FIELD_NUMBER: _ClassVar[int]
    host: int
    rank: int
    incarnation: int
    policy: int
    store: str
    on_hosts: _containers.RepeatedScalarFieldContainer[int]
    world_size: int
    warm: bool
    global_batches: _containers.RepeatedCompositeFieldContainer[GlobalBatch]
    fired: int
    def __init__(self, host: _Optional[int] = ..., rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., policy: _Optional[int] = ..., store: _Optional[str] = ..., on_hosts: _Optional[_Iterable[int]] = ..., world_size: _Optional[int] = ..., warm: bool = ..., global_batches: _Optional[_Iterable[_Union[GlobalBatch, _Mapping]]] = ..., fired: _Optional[int] = ...) -> None: ...

class Announce(_message.Message):
    __slots__ = ("line",)
    LINE_FIELD_NUMBER: _ClassVar[int]
    line: str
    def __init__(self, line: _Optional[str] = ...) -> None: ...

class InjectOrder(_message.Message):
    __slots__ = ("rank", "kind")
    RANK_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    rank: int
    kind: str
    def __init__(self, rank: _Optional[int] = ..., kind: _Optional[str] = ...) -> None: ...

class StopJob(_message.Message):
    __slots__ = ("exit_code", "reason", "interrupted")
    EXIT_CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    INTERRUPTED_FIELD_NUMBER: _ClassVar[int]
    exit_code: int
    reason: str
    interrupted: bool
    def __init__(self, exit_code: _Optional[int] = ..., reason: _Optional[str] = ..., interrupted: bool = ...) -> None: ...

class Retire(_message.Message):
    __slots__ = ("host", "rank", "incarnation")
    HOST_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    host: int
    rank: int
    incarnation: int
    def __init__(self, host: _Optional[int] = ..., rank: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class JobDone(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PingRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PingReply(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    def __init__(self, term: _Optional[int] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Lapse(_message.Message):
    __slots__ = ("cause", "reason", "seconds", "protected_step")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_STEP_FIELD_NUMBER: _ClassVar[int]
    cause: str
    reason: str
    seconds: float
    protected_step: int
    def __init__(self, cause: _Optional[str] = ..., reason: _Optional[str] = ..., seconds: _Optional[float] = ..., protected_step: _Optional[int] = ...) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("job", "standby", "generation", "state", "world_size", "max_ranks", "trainer", "step", "loss", "scalars", "recoveries", "exactness", "ranks", "hosts", "waiting", "redundancy", "stages", "stragglers", "bad_devices", "stall", "lapse", "tls_options", "seed")
    class ScalarsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    JOB_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    MAX_RANKS_FIELD_NUMBER: _ClassVar[int]
    TRAINER_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    SCALARS_FIELD_NUMBER: _ClassVar[int]
    RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    EXACTNESS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    REDUNDANCY_FIELD_NUMBER: _ClassVar[int]
    STAGES_FIELD_NUMBER: _ClassVar[int]
    STRAGGLERS_FIELD_NUMBER: _ClassVar[int]
    BAD_DEVICES_FIELD_NUMBER: _ClassVar[int]
    STALL_FIELD_NUMBER: _ClassVar[int]
    LAPSE_FIELD_NUMBER: _ClassVar[int]
    TLS_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    job: str
    standby: bool
    generation: int
    state: str
    world_size: int
    max_ranks: int
    trainer: int
    step: int
    loss: float
    scalars: _containers.ScalarMap[str, float]
    recoveries: int
    exactness: Exactness
    ranks: _containers.RepeatedCompositeFieldContainer[RankRow]
    hosts: _containers.RepeatedCompositeFieldContainer[HostRow]
    waiting: _containers.RepeatedScalarFieldContainer[int]
    redundancy: RedundancyRow
    stages: _containers.RepeatedCompositeFieldContainer[StageRow]
    stragglers: _containers.RepeatedCompositeFieldContainer[StragglerRow]
    bad_devices: _containers.RepeatedCompositeFieldContainer[DeviceRow]
    stall: StallRow
    lapse: Lapse
    tls_options: str
    seed: str
    def __init__(self, job: _Optional[str] = ..., standby: bool = ..., generation: _Optional[int] = ..., state: _Optional[str] = ..., world_size: _Optional[int] = ..., max_ranks: _Optional[int] = ..., trainer: _Optional[int] = ..., step: _Optional[int] = ..., loss: _Optional[float] = ..., scalars: _Optional[_Mapping[str, float]] = ..., recoveries: _Optional[int] = ..., exactness: _Optional[_Union[Exactness, _Mapping]] = ..., ranks: _Optional[_Iterable[_Union[RankRow, _Mapping]]] = ..., hosts: _Optional[_Iterable[_Union[HostRow, _Mapping]]] = ..., waiting: _Optional[_Iterable[int]] = ..., redundancy: _Optional[_Union[RedundancyRow, _Mapping]] = ..., stages: _Optional[_Iterable[_Union[StageRow, _Mapping]]] = ..., stragglers: _Optional[_Iterable[_Union[StragglerRow, _Mapping]]] = ..., bad_devices: _Optional[_Iterable[_Union[DeviceRow, _Mapping]]] = ..., stall: _Optional[_Union[StallRow, _Mapping]] = ..., lapse: _Optional[_Union[Lapse, _Mapping]] = ..., tls_options: _Optional[str] = ..., seed: _Optional[str] = ...) -> None: ...

class StallRow(_message.Message):
    __slots__ = ("step", "seconds", "diagnosis", "suspects", "links", "groups")
    class Link(_message.Message):
        __slots__ = ("sender", "receiver")
        SENDER_FIELD_NUMBER: _ClassVar[int]
        RECEIVER_FIELD_NUMBER: _ClassVar[int]
        sender: int
        receiver: int
        def __init__(self, sender: _Optional[int] = ..., receiver: _Optional[int] = ...) -> None: ...
    class Group(_message.Message):
        __slots__ = ("ranks", "activity", "stack", "collectives")
        RANKS_FIELD_NUMBER: _ClassVar[int]
        ACTIVITY_FIELD_NUMBER: _ClassVar[int]
        STACK_FIELD_NUMBER: _ClassVar[int]
        COLLECTIVES_FIELD_NUMBER: _ClassVar[int]
        ranks: _containers.RepeatedScalarFieldContainer[int]
        activity: str
        stack: _containers.RepeatedScalarFieldContainer[str]
        collectives: _containers.RepeatedCompositeFieldContainer[RecordedCollective]
        def __init__(self, ranks: _Optional[_Iterable[int]] = ..., activity: _Optional[str] = ..., stack: _Optional[_Iterable[str]] = ..., collectives: _Optional[_Iterable[_Union[RecordedCollective, _Mapping]]] = ...) -> None: ...
    STEP_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    DIAGNOSIS_FIELD_NUMBER: _ClassVar[int]
    SUSPECTS_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    step: int
    seconds: float
    diagnosis: str
    suspects: _containers.RepeatedScalarFieldContainer[int]
    links: _containers.RepeatedCompositeFieldContainer[StallRow.Link]
    groups: _containers.RepeatedCompositeFieldContainer[StallRow.Group]
    def __init__(self, step: _Optional[int] = ..., seconds: _Optional[float] = ..., diagnosis: _Optional[str] = ..., suspects: _Optional[_Iterable[int]] = ..., links: _Optional[_Iterable[_Union[StallRow.Link, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[StallRow.Group, _Mapping]]] = ...) -> None: ...

class DeviceRow(_message.Message):
    __slots__ = ("host", "name", "device", "state", "rank", "reason", "places_left")
    HOST_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PLACES_LEFT_FIELD_NUMBER: _ClassVar[int]
    host: int
    name: str
    device: str
    state: str
    rank: int
    reason: str
    places_left: int
    def __init__(self, host: _Optional[int] = ..., name: _Optional[str] = ..., device: _Optional[str] = ..., state: _Optional[str] = ..., rank: _Optional[int] = ..., reason: _Optional[str] = ..., places_left: _Optional[int] = ...) -> None: ...

class StragglerRow(_message.Message):
    __slots__ = ("rank", "host", "slowdown", "phase")
    RANK_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    SLOWDOWN_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    rank: int
    host: str
    slowdown: float
    phase: str
    def __init__(self, rank: _Optional[int] = ..., host: _Optional[str] = ..., slowdown: _Optional[float] = ..., phase: _Optional[str] = ...) -> None: ...

class StageRow(_message.Message):
    __slots__ = ("layers", "ranks", "microbatches", "load")
    LAYERS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    MICROBATCHES_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    layers: str
    ranks: _containers.RepeatedScalarFieldContainer[int]
    microbatches: _containers.RepeatedScalarFieldContainer[int]
    load: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, layers: _Optional[str] = ..., ranks: _Optional[_Iterable[int]] = ..., microbatches: _Optional[_Iterable[int]] = ..., load: _Optional[_Iterable[float]] = ...) -> None: ...

class Exactness(_message.Message):
    __slots__ = ("exact", "inexact_since", "inexact_recoveries", "last", "verified_recoveries", "unverified_recoveries")
    EXACT_FIELD_NUMBER: _ClassVar[int]
    INEXACT_SINCE_FIELD_NUMBER: _ClassVar[int]
    INEXACT_RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    UNVERIFIED_RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    exact: bool
    inexact_since: int
    inexact_recoveries: int
    last: str
    verified_recoveries: int
    unverified_recoveries: int
    def __init__(self, exact: bool = ..., inexact_since: _Optional[int] = ..., inexact_recoveries: _Optional[int] = ..., last: _Optional[str] = ..., verified_recoveries: _Optional[int] = ..., unverified_recoveries: _Optional[int] = ...) -> None: ...

class RankRow(_message.Message):
    __slots__ = ("rank", "incarnation", "pid", "host", "alive", "connected", "finished", "joined")
    RANK_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    ALIVE_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    rank: int
    incarnation: int
    pid: int
    host: str
    alive: bool
    connected: bool
    finished: bool
    joined: bool
    def __init__(self, rank: _Optional[int] = ..., incarnation: _Optional[int] = ..., pid: _Optional[int] = ..., host: _Optional[str] = ..., alive: bool = ..., connected: bool = ..., finished: bool = ..., joined: bool = ...) -> None: ...

class HostRow(_message.Message):
    __slots__ = ("host", "name", "address", "domain", "connected", "lost", "ranks", "drained")
    HOST_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DOMAIN_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    host: int
    name: str
    address: str
    domain: str
    connected: bool
    lost: str
    ranks: _containers.RepeatedScalarFieldContainer[int]
    drained: int
    def __init__(self, host: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., domain: _Optional[str] = ..., connected: bool = ..., lost: _Optional[str] = ..., ranks: _Optional[_Iterable[int]] = ..., drained: _Optional[int] = ...) -> None: ...

class RedundancyRow(_message.Message):
    __slots__ = ("code", "placement", "protected_step", "stripes", "losses_tolerated", "warnings")
    class StripesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_STEP_FIELD_NUMBER: _ClassVar[int]
    STRIPES_FIELD_NUMBER: _ClassVar[int]
    LOSSES_TOLERATED_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    code: str
    placement: int
    protected_step: int
    stripes: _containers.ScalarMap[int, int]
    losses_tolerated: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, code: _Optional[str] = ..., placement: _Optional[int] = ..., protected_step: _Optional[int] = ..., stripes: _Optional[_Mapping[int, int]] = ..., losses_tolerated: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class InjectRequest(_message.Message):
    __slots__ = ("rank", "kind", "id")
    RANK_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    rank: int
    kind: str
    id: str
    def __init__(self, rank: _Optional[int] = ..., kind: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class InjectReply(_message.Message):
    __slots__ = ("accepted", "reason")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    def __init__(self, accepted: bool = ..., reason: _Optional[str] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ("target", "undo")
    TARGET_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    target: str
    undo: bool
    def __init__(self, target: _Optional[str] = ..., undo: bool = ...) -> None: ...

class DrainReply(_message.Message):
    __slots__ = ("refused", "told")
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    TOLD_FIELD_NUMBER: _ClassVar[int]
    refused: str
    told: str
    def __init__(self, refused: _Optional[str] = ..., told: _Optional[str] = ...) -> None: ...
