"""The schema of snapshot metadata: all state of a rank other than its weights, buffers and optimizer tensors.

A Trainer's Engine and protect()'s ScriptState write it. Recovery and the checkpoint saver read it. memory/metadata.py
encodes it, and replaces each tensor in it with a reference. Keys are stored in snapshots and checkpoints in insertion
order, so neither their names nor their order may change. A key that is not required may be missing from an older
checkpoint or from either writer, so readers must allow for that. No I/O.
"""

import json
from typing import Any, Final, NotRequired, TypedDict

SCRIPT_VARIABLES: Final = "script variables"
"""The object under "user" that has the variables which a script has not declared."""
MASTER: Final = "fp32"
"""The name of the state that holds a parameter's float32 master copy, as in the universal format."""
BY_PATH: Final = ("devices", "dim_orders")
"""The keys that describe tensors of the metadata. A path has the form "['extra']['NAME']"."""


class PlanOrigin(TypedDict):
    """The part of a state's origin that stays the same for as long as the plan does."""

    world_size: int
    """Number of ranks in the plan."""
    ranks: NotRequired[list[int]]
    """The ranks that have state after repartitioning. Empty or absent means all ranks that the job started with."""
    units: int
    """Number of layers in the model."""
    hosted: list[int]
    """The layers that this rank runs."""
    replica: int
    """Index of this rank's data-parallel replica."""
    replicas: int
    """Number of data-parallel replicas."""
    ties: list[list[str]]
    """Tied parameters, as pairs of the first name and another name."""
    shared: NotRequired[dict[str, str]]
    """Each tied name that this rank's snapshots omit -> the name under which they store its tensors."""
    optimizer: str
    """Qualified class name of the optimizer, or several joined by " and ". Empty if the rank trains nothing."""
    seed: int
    """The Trainer's seed for the data order and the random number generators."""
    shuffle: bool
    """Whether the Trainer shuffles its data."""
    microbatch_size: int
    """Samples per microbatch."""
    microbatches: int
    """Microbatches per step. 0 identifies the state of a protected script."""
    exact: bool
    """The Trainer's `exact` setting."""
    accumulate: NotRequired[int]
    """The Trainer's `accumulate` setting, if it is above 1."""
    expert_slices: NotRequired[int]
    tensor_slices: NotRequired[int]
    all_buffers: NotRequired[bool]
    """Without it, a Trainer has omitted the buffers that state_dict() renames or drops."""
    gradient_dtype: NotRequired[str]
    master_weights: NotRequired[bool]
    """The Trainer's `master_weights` setting, if it is true."""
    settings: NotRequired[str]
    """As JSON, the options and the initial hyperparameters of the script (runtime/base/state/script.py)."""
    compute: str
    """Identifies what the numerics depend on, such as the torch build and the number of threads."""
    validates: bool
    """Whether the job validates. If so, checkpoints are ranked by validation loss."""


class Origin(PlanOrigin):
    """Where and how a state was produced. Recovery uses it to check compatibility and to map old ranks to new ones."""

    generation: int
    """The generation that committed the state. Two generations may compute different bits for one step."""
    validation_due: bool
    """Whether this step is validated, in which case the saver waits for its validation loss."""
    launch: NotRequired[str]
    """As JSON, the launch that committed the state, its code and its trackers' runs (runtime/base/repeat/launch.py)."""
    role: NotRequired[str]
    """As JSON, a script's rank's place in its meshes and groups, and its seeds (runtime/base/recovery/roles.py)."""
    undone: NotRequired[int]
    """The highest later step that a recovery has undone. A script's own checkpoints may reach that far."""


class InexactHistory(TypedDict):
    """The inexact recoveries of a run."""

    since: int
    """The first step that was not exact, or 0 if all were."""
    rebuilt: dict[str, int]
    """Maps a layer's number, as text, to the step after which it was last rebuilt."""


class SnapshotMetadata(TypedDict):
    """The result of StateOwner.metadata()."""

    step: int
    """The last step applied to the state."""
    signature: str
    """Identifies the plan and the settings that all ranks must agree on."""
    origin: Origin
    """Where and how the state was produced."""
    user: dict[str, Any]
    """The state_dict() of each of the user's objects, by name."""
    extra: dict[str, Any]
    """The get_extra_state() of each module that has one, by name."""
    report: dict[str, Any] | None
    """The fields of a Trainer's last StepReport. None before the first step, and for a protected script."""
    scaler: dict[str, Any]
    """State of a Trainer's loss scaler. Empty for a protected script."""
    rng: dict[str, Any]
    """State of the Python, numpy, torch and device random number generators."""
    groups: NotRequired[list[dict[str, Any]]]
    """Settings of each optimizer group, with its parameters under "names". Absent without an optimizer."""
    scalars: NotRequired[dict[str, dict[str, Any]]]
    """Optimizer state that is not a tensor, by parameter name. Absent without an optimizer."""
    outside: NotRequired[list[str]]
    """Descriptions of module attributes that change but are not snapshotted."""
    config: NotRequired[str]
    """The config.json of a transformers model or the adapter_config.json of a PEFT model. Empty for other models."""
    model_topics: NotRequired[str]
    """A JSON object with the checkpoint topics "generation_config" and "adapter" of such a model."""
    devices: NotRequired[dict[str, int | str]]
    """The device of each tensor in this metadata that was on an accelerator, by path (device/placement.py)."""
    dim_orders: NotRequired[dict[str, list[int]]]
    """The dims by falling stride of each tensor in "scalars" that was not contiguous, by path."""

    # Written only by a Trainer.
    scheduler: NotRequired[Any]
    """The state_dict() of the learning rate scheduler."""
    data: NotRequired[Any]
    """Position in the training data."""
    validated: NotRequired[bool]
    """Whether a Trainer's state includes what this step's validation has changed."""
    by_hand: NotRequired[int]
    """The last committed step for which the script set optimizer settings itself, or NO_STEP."""
    lossy: NotRequired[InexactHistory]
    """The run's inexact recoveries. A Trainer omits it while the run is exact."""
    loop: NotRequired[dict[str, Any] | None]
    """The "memory" of the script's loop and the "rank" that it belongs to, if the script uses it."""
    model: NotRequired[dict[str, Any]]
    """With Trainer(model=...), the "aliases" and "renamed" needed to export the weights under the model's own names."""
    parameter_order: NotRequired[str]
    """With Trainer(model=...), the names of `model.named_parameters()`, one on each line."""
    nonfinite: NotRequired[dict[str, bool]]
    """The tensors that were not finite when training started, each with whether it had NaNs. Absent if none."""
    counters: NotRequired[dict[str, dict[str, float]]]
    """The numbers that optimizers have changed outside their groups and per-parameter state. Absent if none."""

    # Written by both APIs, about replicas.
    separate: NotRequired[bool]
    """Whether replicas snapshot their full state instead of one share each."""
    shared: NotRequired[bool]
    """Whether this snapshot has only a share of the state that replicas have in common."""
    checksums: NotRequired[dict[str, Any]]
    """The "sums" and "must_agree" of ReplicaSums, which every share has. It is the last key."""

    # Written only by protect().
    flags: NotRequired[list[str]]
    """Changes to `training`, `requires_grad` and `require_forward_param_sync`, with one character per object."""
    switches: NotRequired[dict[str, list[str]]]
    """Up to 0.8.0, the attributes that are True in each module that overrides train(), by its path."""
    modes: NotRequired[dict[str, Any]]
    """The attributes that the modules' own train() assigns, by their paths."""
    attributes: NotRequired[dict[str, float]]
    """Up to 0.8.0, the numeric module attributes that the script has set since protect()."""
    gradients: NotRequired[dict[str, Any]]
    """Nonzero gradients that no optimizer step has consumed yet, by parameter name."""
    graded: NotRequired[str]
    """One character per parameter: "1" if it has a dense gradient. Trailing zeros are omitted."""
    grown: NotRequired[list[int]]
    """Number of groups of each optimizer if the script has added groups since protect(), else empty."""
    early: NotRequired[list[str]]
    """Parameters that change between optimizer steps, and are therefore cloned at commit."""
    replica_groups: NotRequired[list[str]]
    """The names of the groups of ranks with which this one trains weights."""
    metrics: NotRequired[dict[str, float]]
    """The scores that the script or its framework reported for this very step. Absent if there are none."""
    sharding: NotRequired[str]
    """A digest of the placements and meshes of the model's DTensors. Absent if it has none."""
    part: NotRequired[str]
    """As JSON, the ModelPart that this rank holds (ckpt/model_parts.py)."""
    pipeline: NotRequired[str]
    """As JSON, the rank's StagePlace (ckpt/model_parts.py). Absent unless the script has declared stages."""
    paths: NotRequired[list[str]]
    """With stages or several modules, the names of submodules and parameters, one on each line, as in "flags"."""
    uneven: NotRequired[dict[str, Any]]
    """The "names" of the objects that only some ranks have, and a digest of the "layout" of all other parameters."""
    by_role: NotRequired[list[str]]
    """With stages, the objects in "user" that may differ between them, and go to the stage with the same role."""
    restaged: NotRequired[Any]
    """Never stored: the result of runtime/base/recovery/restaged.py."""
    reseeding: NotRequired[Any]
    """Never stored: the result of runtime/base/recovery/reseeding.py."""
    framework: NotRequired[dict[str, Any]]
    """What a framework's own checkpoint has beyond the protected state (ckpt/formats/frameworks/from_job.py)."""


def script_origin(
    *, rank: int, world_size: int, ties: list[list[str]], optimizer: str, compute: str, generation: int, resized: bool
) -> Origin:
    """Return the origin of a protected script's state: one layer on every rank, and none of the Trainer's settings.

    `resized` means that the number of ranks has changed since the job started. The ranks are then listed, or the saver
    would wait for the original ones.
    """
    origin = Origin(
        world_size=world_size,
        units=1,
        hosted=[0],
        replica=rank,
        replicas=world_size,
        ties=ties,
        optimizer=optimizer,
        seed=0,
        shuffle=False,
        microbatch_size=0,
        microbatches=0,
        exact=False,
        compute=compute,
        validates=False,
        validation_due=False,
        generation=generation,
    )
    if resized:
        origin["ranks"] = list(range(world_size))
    return origin


def log_entries(stored: Any) -> list[Any]:
    """Return the `log_history` of a transformers Trainer. Earlier releases stored it as lines of JSON."""
    return [json.loads(line) for line in stored.splitlines()] if isinstance(stored, str) else list(stored)


def is_from_trainer(origin: Origin) -> bool:
    """Whether a Trainer produced the state, as opposed to a protected script."""
    return bool(origin["microbatches"])
