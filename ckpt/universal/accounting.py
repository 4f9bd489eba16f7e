"""Decides what a conversion writes to its target and lists everything that it leaves out. No I/O.

    Checkpoint ─▶ every tensor, group, step, value and file ─▶ Keeps(target) ─▶ written | "... are left out: ..."

Each target format declares what it can store in a `Keeps`, and its writer writes exactly that. Anything that `Keeps`
does not cover is left out and listed, so a writer cannot drop a new kind of state silently. Invariants:

* each tensor is written, can be derived from one that is written (a weight from its master copy), or is listed;
* each of the job's values is written unchanged or is listed;
* each source file that is not converted is copied or listed;
* a tensor has the same dtype and bits in the target, or is listed as having a wider dtype there.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from .dtype_conversion import common
from .errors import MappingError
from .file_kinds import ALL_KINDS, NO_LOSS, FileKind, kinds_of
from .model import Checkpoint, Role, TensorState
from .view import is_optimizer

ABOUT: Final = ("source", "merge")
"""Metadata topics that describe the files and their origin instead of the job. Each checkpoint has its own."""
SLOTS: Final = "slots"
"""Metadata topic for the private state of each Holdfast rank. It is useless without the rank's RNG states."""
SHOWN: Final = 6
"""The maximum number of names shown in one line."""
FRAMEWORK: Final = "framework"
"""Topic of the metadata: the framework that saved the checkpoint, and how it lays out its models and optimizers."""
ADAPTER: Final = "adapter"
"""Topic of a complete model with an adapter: what is needed, besides its config, to extract the adapter."""
BASE_DIGESTS: Final = "digests"
"""In that topic: name -> "START:STOP" -> the digest of those elements of a frozen tensor, as training began."""
MISREAD: Final = "misread_names"
"""Topic of a model whose own state dict from_pretrained() would take for the saved form, and so convert."""
SAVED_NAMES: Final = "saved_names"
"""Topic of a model that save_pretrained() converts: its number of "tensors" and, if known, the "recipes" for that.
As a key of the topic `source`, it says that they have been applied."""
AUTOEP: Final = "autoep"
"""Key of the topic `source`: the blocks of experts that have the names which DeepSpeed's AutoEP gave them."""
HELD_MODELS: Final = "held_models"
"""Topic of a job whose module is not itself a model of transformers or PEFT: the CONFIGS of each that it holds, by its
path. It is empty if "model_config" describes a model of which the tensors may be only a part."""
CONFIGS: Final = ("model_config", "adapter_config", "generation_config", ADAPTER, MISREAD, SAVED_NAMES, HELD_MODELS)
"""The topics that describe the model. Every target stores them, and every command passes them on."""
FROZEN: Final = "frozen"
"""Key of the topic `source`: whether DeepSpeed has "listed" the frozen parameters or "excluded" them, if that shows."""
UNAVERAGED: Final = "current_model_state"
"""Where Lightning's WeightAveraging saves the trained weights, because it puts the average in their place."""
AVERAGE: Final = "averaged_model_state"
"""The key of that average among the job's values. The trained weights are the checkpoint's model."""
AVERAGING: Final = "averaging_state"
"""The key of the rest of that callback's AveragedModel."""
PICKLED_AS: Final = "$pickled_as"
"""Key that names a type which JSON lacks, beside the items of a dictionary, or beside any other value's "$value".
An OrderedDict has the list of its keys there, because a stored topic's keys are sorted."""
DCP: Final = "torch.distributed.checkpoint"
UNNAMED: Final = "$optimizer"
"""Prefix of the placeholder name of a parameter that an optimizer identifies only by its index."""
_RNG_FILES: Final = {"trainer": "rng_state", "accelerate": "random_states"}
_ANY_FORMAT: Final = r"MANIFEST\.json|COMMIT|latest(_universal)?|\.metadata|[^/]*_(model|optim)_states\.pt"
"""Names by which a folder's format is detected. A copy of such a file would make the target unreadable."""


@dataclass(frozen=True, slots=True)
class Keeps:
    """The kinds of state that a target format can store."""

    optimizer: bool = True
    """Optimizer states, steps and parameter groups."""
    ungrouped: bool = True
    """Optimizer states of parameters that are in no group."""
    apart: bool = True
    """Separate states for each parameter. If false, a group's states are stored together, as evened() describes."""
    masters: bool = True
    weights: bool = True
    """The rounded weights in addition to their master copies."""
    values: bool = True
    """The job's own values including the tensors in them, and the state of the scheduler and the loss scaler."""
    texts: bool = True
    """Those of the job's own values that are strings."""
    objects: bool = True
    """Objects that are not plain data. If false, they are converted to text."""
    rest: bool = True
    """Per-rank state: RNG states, the data position, and tensors that no value refers to."""
    files: frozenset[FileKind] = ALL_KINDS
    """The kinds of files that are copied."""
    reserved: str = ""
    """A pattern of file names that the target uses itself."""
    unnamed: bool = True
    """Optimizer states whose parameter is not known."""
    framework: str = ""
    """The framework that the target belongs to. Its own values are stored even if `values` is false."""
    origin: str = ""
    """The "framework" in the topic `source` of a checkpoint that already has this format."""
    stray_frozen: bool = True
    """Frozen parameters that are left over from a source that has excluded the others."""
    about: str = ""


_FOREIGN: Final = Keeps(objects=False, rest=False, unnamed=False, reserved=_ANY_FORMAT)
_NATIVE: Final = replace(_FOREIGN, ungrouped=False)
_DEEPSPEED: Final = replace(_NATIVE, apart=False, origin="deepspeed")
_ZERO3: Final = replace(_DEEPSPEED, weights=False, stray_frozen=False)
_MASTERS: Final = replace(
    _FOREIGN,
    weights=False,
    reserved=rf"{_ANY_FORMAT}|metadata\.json|[^/]*\.distcp",
    origin=DCP,
    about="parameters are the float32 masters",
)
_FOLDER: Final = replace(
    _NATIVE,
    masters=False,
    values=False,
    unnamed=True,
    reserved=rf"{_ANY_FORMAT}|(adapter_)?model(_\d+|-\d+-of-\d+)?\.safetensors(\.index\.json)?",
)
_WEIGHTS: Final = replace(_FOLDER, optimizer=False, files=frozenset(["companion"]), about="weights and buffers")
_FILE: Final = replace(_NATIVE, masters=False, files=frozenset(), about="model, optimizer and values in one file")
TARGETS: Final[Mapping[str, Keeps]] = {
    "holdfast": Keeps(),
    "deepspeed": _DEEPSPEED,
    "deepspeed:zero3": replace(_ZERO3, about="weights are the masters, rounded when loaded"),
    "deepspeed-universal": _DEEPSPEED,
    "deepspeed-universal:zero3": _ZERO3,
    "fsdp-ranks": replace(_NATIVE, unnamed=True, framework="fsdp-ranks"),
    "dcp": _MASTERS,
    "fsdp2": _MASTERS,
    "torch": _FILE,
    "hf": _WEIGHTS,
    "peft": _WEIGHTS,
    "trainer": replace(_FOLDER, framework="trainer"),
    "accelerate": replace(_FOLDER, framework="accelerate"),
    "lightning": replace(_FILE, unnamed=True, framework="lightning"),
}


def keeps_of(kind: str, masters: bool | None = None) -> Keeps:
    """Return what target `kind` can store. `masters` overrides whether master copies replace the parameters."""
    found = TARGETS.get(kind, Keeps())
    if masters is None:
        return found
    return replace(found, masters=masters, weights=not masters, about="")


def is_native(checkpoint: Checkpoint, keeps: Keeps) -> bool:
    """Whether the target has the format in which the job saved the checkpoint, so that its values go back to it."""
    return bool(keeps.origin) and checkpoint.topic("source").get("framework") == keeps.origin


def kept(checkpoint: Checkpoint, keeps: Keeps) -> list[TensorState]:
    """Return the tensors that are written, in the form in which they are written."""
    checkpoint = checkpoint if keeps.apart else evened(checkpoint)
    referenced = {name for _, name in tensors_in(_stored_values(checkpoint, keeps))}
    grouped = {name for group in checkpoint.groups for name in group.params}
    return [tensor for tensor in checkpoint.states.values() if _kept(tensor, keeps, checkpoint, referenced, grouped)]


def _kept(tensor: TensorState, keeps: Keeps, checkpoint: Checkpoint, referenced: set[str], grouped: set[str]) -> bool:
    if is_private(tensor):
        return keeps.rest or tensor.name in referenced
    if is_optimizer(tensor) and keeps.framework and _lost_an_optimizer(checkpoint):
        return False
    if is_unnamed(tensor.name):
        return keeps.optimizer and keeps.unnamed
    if is_optimizer(tensor):
        return keeps.optimizer and (keeps.ungrouped or tensor.name in grouped)
    if tensor.role == "frozen" and not keeps.stray_frozen:
        return checkpoint.topic("source").get(FROZEN) != "excluded"
    if tensor.state == "fp32" and not keeps.masters:
        # A master copy is written if the parameter has no other value.
        return not ({(tensor.name, "weight"), (tensor.name, "buffer")} & checkpoint.states.keys())
    if tensor.state == "weight" and not keeps.weights:
        return (tensor.name, "fp32") not in checkpoint.states
    return True


def _lost_an_optimizer(checkpoint: Checkpoint) -> bool:
    """Whether an earlier conversion left out one of a framework's optimizers, which it loads only all together."""
    return any(not {"groups", "numbered"} & entry.keys() for entry in framework_parts(checkpoint, "optimizers"))


def evened(checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint as stored by formats that use one flat tensor per state, and one step, for each group.

    Every parameter of a group gets all of the group's states (zeros where it had none) and a master copy, in a dtype
    that represents every value, and the group's latest step. States are omitted if their shape differs from their
    parameter's or their dtypes have no common dtype. An ungrouped parameter keeps its master copy only if it has no
    weight. The new tensors have no slabs.
    """
    grouped = {name for group in checkpoint.groups for name in group.params}
    own: dict[str, dict[str, TensorState]] = {name: {} for name in grouped}
    states = {}
    for key, tensor in checkpoint.states.items():
        if tensor.name in grouped:
            own[tensor.name][tensor.state] = tensor
        if not (is_optimizer(tensor) or (tensor.state == "fp32" and (tensor.name, "weight") in checkpoint.states)):
            states[key] = tensor
    steps = dict(checkpoint.steps)
    for group in checkpoint.groups:
        masters = {name: own[name].get("fp32") or own[name].get("weight") for name in group.params}
        values = {name: master for name, master in masters.items() if master is not None}
        types: dict[str, set[str]] = {
            "fp32": {"F32" if v.dtype in ("BF16", "F16") else v.dtype for v in values.values()}
        }
        for name, value in values.items():
            for state, tensor in own[name].items():
                if is_optimizer(tensor) and tensor.shape == value.shape:
                    types.setdefault(state, set()).add(tensor.dtype)
        if values and not common(types["fp32"]):
            raise MappingError("the parameters of one group have incompatible dtypes", types=sorted(types["fp32"]))
        for state, dtype in ((state, common(found)) for state, found in types.items()):
            role: Role = "param" if state == "fp32" else "optim"
            made = (TensorState(name, state, dtype, value.shape, (), role) for name, value in values.items() if dtype)
            states.update({tensor.key: tensor for tensor in made})
        last = max((steps[name] for name in group.params if name in steps), default=None)
        steps.update({} if last is None else dict.fromkeys(group.params, last))
    return replace(checkpoint, states=states, steps=steps)


def is_private(tensor: TensorState) -> bool:
    """Whether the tensor belongs to no parameter: it is an RNG state or is part of the job's values."""
    return tensor.state == "rng" or tensor.role == "opaque"


def is_unnamed(name: str) -> bool:
    """Whether `name` is the placeholder of a parameter that an optimizer identifies only by its index."""
    return name.startswith(UNNAMED)


def is_of_job(checkpoint: Checkpoint) -> bool:
    """Whether it has the complete state of the ranks of a Holdfast job."""
    return checkpoint.format == "holdfast" and bool(checkpoint.metadata.get(SLOTS))


def framework_of(checkpoint: Checkpoint) -> str:
    """The framework that saved it: "trainer", "accelerate", "lightning", "peft", or "" for any other."""
    return str(checkpoint.topic(FRAMEWORK).get("name", ""))


def framework_parts(checkpoint: Checkpoint, part: str) -> list[dict[str, Any]]:
    """The framework's "models" or "optimizers", in its order."""
    found = checkpoint.metadata[FRAMEWORK].get(part) if framework_of(checkpoint) else None
    return [entry for entry in found if isinstance(entry, dict)] if isinstance(found, list) else []


def optimizer_keys(checkpoint: Checkpoint) -> list[str]:
    """The keys of the job's values that hold the non-tensor state of the framework's optimizers."""
    return [str(entry.get("key")) for entry in framework_parts(checkpoint, "optimizers")]


def copied(checkpoint: Checkpoint, keeps: Keeps) -> list[str]:
    """The files that the target receives byte for byte."""
    kinds = kinds_of(checkpoint.opaque)
    return [name for name, kind in kinds.items() if kind in keeps.files and not re.fullmatch(keeps.reserved, name)]


def _stored_values(checkpoint: Checkpoint, keeps: Keeps) -> dict[str, Any]:
    """The values that the target has a place for."""
    values = values_of(checkpoint)
    if keeps.values:
        return values
    places = [*CONFIGS, FRAMEWORK, *(texts_of(checkpoint) if keeps.texts else ())]
    if keeps.framework:
        places += ["scheduler", *optimizer_keys(checkpoint)]
    if keeps.framework and keeps.framework == framework_of(checkpoint):
        places.append("trainer")
    return {name: value for name, value in values.items() if name in places}


def values_of(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return the job's values by key: those that it passed to its framework, and Holdfast's metadata topics."""
    found = {**checkpoint.topic("client"), **topics_of(checkpoint), "scheduler": checkpoint.metadata.get("scheduler")}
    return {key: value for key, value in found.items() if value not in (None, {}, [])}


def texts_of(checkpoint: Checkpoint) -> dict[str, str]:
    """Return the job's values that can be stored in a safetensors header: its strings that UTF-8 can encode."""
    own = checkpoint.topic("client")
    texts = {key: value for key, value in own.items() if isinstance(value, str)}
    return {key: text for key, text in texts.items() if not re.search("[\ud800-\udfff]", key + text)}


def topics_of(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return the metadata topics about the job, except its own values and the scheduler, which formats store apart."""
    known = (*ABOUT, "client", "scheduler", SLOTS)
    return {key: value for key, value in checkpoint.metadata.items() if key not in known}


def tensors_in(value: Any) -> Iterator[tuple[str, str]]:
    """Yield (path, name) for each tensor that a value refers to."""
    for at, item in _parts(value):
        if item.keys() == {"$tensor"} and isinstance(item["$tensor"], str):
            yield at, item["$tensor"]


def objects_in(value: Any, *, deep: bool = False) -> Iterator[tuple[str, str]]:
    """Yield (path, class) for each object in a value that is not plain data.

    With `deep`, objects inside other objects are included, and those that is_data_object() accepts are not.
    """
    for at, item in _parts(value, deep=deep):
        name = item.get("$object", item.get("$global"))
        if isinstance(name, str) and name not in PLAIN_OBJECTS and not (deep and is_data_object(item)):
            yield at, name


def is_data_object(item: Mapping[str, Any]) -> bool:
    """Whether an object of the metadata only holds data, so that a framework's pickle may name its class again."""
    name = item.get("$object", item.get("$global"))
    if name == "numpy.dtype":  # object and structured types can hold further pickles
        args = item.get("args")
        return isinstance(args, list) and bool(args) and re.fullmatch(r"[biufc]\d+", str(args[0])) is not None
    return isinstance(name, str) and re.fullmatch(_DATA_OBJECTS, name) is not None


PLAIN_OBJECTS: Final = frozenset(("collections.Counter",))
"""Classes that every reader of plain data accepts."""
_DATA_OBJECTS: Final = (
    r"argparse\.Namespace|types\.SimpleNamespace|datetime\.(timedelta|date|datetime)"
    r"|numpy\.(ndarray|_?core\.multiarray\.(scalar|_reconstruct))"
    r"|torch\.(device|bool|b?float\d+|u?int\d+)"
    r"|(lightning\.fabric|lightning_fabric)\.utilities\.data\.AttributeDict"
)
TENSORS: Final = "torch._utils._rebuild"
UNREAD: Final = "unread"
"""Key in the topic `source` that lists what the reader could not represent. It is removed before writing."""
UNREAD_OPTIMIZER: Final = "unrecognized optimizer states"
UNREAD_VALUES: Final = "values that differ between ranks"
"""How the entries of that list begin that are about training state."""
UNACCOUNTED: Final = "tensors that are not supported in this layout"
"""How an entry begins that lists what the files contain, and the reader has neither converted nor named."""


def with_unaccounted(checkpoint: Checkpoint, tensors: list[str]) -> Checkpoint:
    """Return the checkpoint with these tensors listed as not read."""
    if not tensors:
        return checkpoint
    source = checkpoint.topic("source")
    unread = list(dict.fromkeys([*source.get(UNREAD, ()), f"{UNACCOUNTED}: {some(tensors)}"]))
    return replace(checkpoint, metadata={**checkpoint.metadata, "source": {**source, UNREAD: unread}})


def unaccounted(checkpoint: Checkpoint) -> list[str]:
    """Return the descriptions that with_unaccounted() has added."""
    unread = checkpoint.topic("source").get(UNREAD)
    entries = [str(line).partition(": ") for line in unread] if isinstance(unread, list) else []
    return [tensors for kind, _, tensors in entries if kind == UNACCOUNTED]


def _parts(value: Any, *, deep: bool = True) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every dictionary in a value with its path. With `deep`, include those inside objects."""
    waiting = [("", value)] if isinstance(value, (dict, list)) else []
    while waiting:
        at, item = waiting.pop()
        if isinstance(item, dict):
            yield at, item
            if "$object" in item and not deep:
                continue
        pairs = item.items() if isinstance(item, dict) else enumerate(item)
        for key, inner in pairs:
            if isinstance(inner, (dict, list)):
                waiting.append(
                    (at if key in ("$tuple", "$value", PICKLED_AS) else f"{at}.{key}" if at else str(key), inner)
                )


def notes_of(checkpoint: Checkpoint) -> list[str]:
    """Return the reader's notes for the user: what it guessed about the source or did not read."""
    notes = checkpoint.topic("source").get("notes")
    return [str(note) for note in notes] if isinstance(notes, list) else []


def with_note(checkpoint: Checkpoint, note: str) -> Checkpoint:
    """Return the checkpoint with one more note for the user."""
    source = {**checkpoint.topic("source"), "notes": [*notes_of(checkpoint), note]}
    return replace(checkpoint, metadata={**checkpoint.metadata, "source": source})


def damaged_files(checkpoint: Checkpoint) -> dict[str, str]:
    """Map each non-weight file that the reader of a framework's folder found damaged to a description of the damage."""
    damaged = checkpoint.topic("source").get("damaged") if checkpoint.foreign else None
    return {str(file): str(reason) for file, reason in damaged.items()} if isinstance(damaged, dict) else {}


# ---- losses ---------------------------------------------------------------------------------------------------


def left_out(checkpoint: Checkpoint, keeps: Keeps) -> list[str]:
    """Return one line for each kind of state that the target cannot store. The list is empty if nothing is lost."""
    written = {tensor.key for tensor in kept(checkpoint, keeps)}
    omitted = [tensor for tensor in checkpoint.states.values() if tensor.key not in written]
    uneven = () if keeps.apart else unevenness(checkpoint)
    files = _uncopied_files(checkpoint, keeps, unread=False)
    return [
        *_tensors(omitted, keeps),
        *_optimizer(checkpoint, keeps, omitted),
        *uneven,
        *_values(checkpoint, keeps),
        *files,
    ]


def lost_files(checkpoint: Checkpoint, keeps: Keeps, *, weights_only: bool = False) -> list[str]:
    """List unread weight files and unreadable files. Losing them needs consent even in a weights-only conversion."""
    wanted = [
        name
        for name, kind in kinds_of(checkpoint.skipped).items()
        if not weights_only or kind in ("tensors", "companion")
    ]
    skipped = [f"{name} ({why})" for name in wanted if (why := checkpoint.skipped[name]) not in NO_LOSS]
    lines = [f"files that cannot be copied are left out: {', '.join(skipped)}"] if skipped else []
    return [*_uncopied_files(checkpoint, keeps, unread=True), *lines]


def ignored_files(checkpoint: Checkpoint) -> list[str]:
    """List files under the source that are not part of the checkpoint. They are reported but are not a loss."""
    by_reason = {why: [name for name, its in checkpoint.skipped.items() if its == why] for why in NO_LOSS}
    return [f"{why}: {some(names)}" for why, names in by_reason.items() if names]


def _uncopied_files(checkpoint: Checkpoint, keeps: Keeps, *, unread: bool) -> list[str]:
    """Describe the files that are not copied: weights and companion files if `unread`, otherwise training state."""
    taken = set(copied(checkpoint, keeps))
    kinds = kinds_of(checkpoint.opaque)
    omitted = [
        name for name, kind in kinds.items() if name not in taken and (kind in ("tensors", "companion")) == unread
    ]
    folders = Counter(name.partition("/")[0] for name in omitted if "/" in name)
    names = [name for name in omitted if folders[name.partition("/")[0]] <= SHOWN]
    names += [f"{folder}/ ({count} files)" for folder, count in folders.items() if count > SHOWN]
    return [f"files are left out: {', '.join(names)}"] if names else []


def unevenness(checkpoint: Checkpoint) -> Iterator[str]:
    """Describe what evened() changes within a group: differing steps, and states that only some parameters have."""
    even = evened(checkpoint)
    states = checkpoint.states.keys()
    made = dict.fromkeys(t.name for key, t in even.states.items() if is_optimizer(t) and key not in states)
    steps = {name: checkpoint.steps.get(name, "none") for name in even.steps}
    moved = [f"{name} ({step})" for name, step in steps.items() if step != even.steps[name]]
    if made:
        yield f"parameters that lack their group's optimizer states get zeros and count as trained: {some(made)}"
    if moved:
        yield f"parameters of one group are at different steps and are all set to the latest: {some(moved)}"


def widened(checkpoint: Checkpoint, keeps: Keeps) -> list[str]:
    """List the tensors that get a wider dtype in the target. No value changes, so this needs no consent."""
    written = {} if keeps.apart else {tensor.key: tensor for tensor in kept(checkpoint, keeps)}
    states: Counter[str] = Counter()
    values = []
    for tensor in checkpoint.states.values():
        key, master = tensor.key, (tensor.name, "fp32")
        if tensor.state == "weight" and key not in written and master not in checkpoint.states:
            key = master
        if key in written and written[key].dtype != tensor.dtype:
            if is_optimizer(tensor):
                states[tensor.state] += 1
            else:
                values.append(tensor.name)
    names = [*([some(values)] if values else []), *(f"{state} ({count})" for state, count in sorted(states.items()))]
    return [f"the narrower dtypes of {', '.join(names)}: their values are stored in a wider dtype"] if names else []


def _tensors(omitted: list[TensorState], keeps: Keeps) -> Iterator[str]:
    """Describe the omitted tensors. Rounded weights are not listed, because they follow from their master copies."""
    rng = [tensor for tensor in omitted if tensor.state == "rng"]
    private = [tensor.name for tensor in omitted if is_private(tensor) and tensor.state != "rng"]
    masters = [tensor.name for tensor in omitted if tensor.state == "fp32" and not is_private(tensor)]
    states = Counter(tensor.state for tensor in omitted if is_optimizer(tensor))
    if states:
        text = ", ".join(f"{state} ({count})" for state, count in sorted(states.items()))
        unnamed = keeps.optimizer and any(is_unnamed(tensor.name) for tensor in omitted)
        why = " (the files do not say which parameter each belongs to; pass --param-names)" if unnamed else ""
        yield f"optimizer states are left out: {text}{why}"
    if masters:
        yield f"float32 master copies are left out: {len(masters)}"
    if frozen := [tensor.name for tensor in omitted if tensor.role == "frozen" and not keeps.stray_frozen]:
        yield f"ZeRO-3 loads all frozen parameters or none, so the few that the source has are left out: {some(frozen)}"
    if rng:
        yield "the RNG states are left out"
    if private:
        yield f"tensors that belong to no parameter are left out: {some(private)}"


def _optimizer(checkpoint: Checkpoint, keeps: Keeps, omitted: list[TensorState]) -> Iterator[str]:
    """Describe omitted groups and steps, unless a line about omitted optimizer states already covers them."""
    if any(is_optimizer(tensor) for tensor in omitted):
        return
    if checkpoint.groups and not keeps.optimizer:
        yield f"the optimizer's groups are left out: {len(checkpoint.groups)}"
    grouped = {name for group in checkpoint.groups for name in group.params}
    numbered = [entry for entry in framework_parts(checkpoint, "optimizers") if "numbered" in entry]
    if numbered and not (keeps.optimizer and keeps.unnamed):
        yield f"the groups of optimizers whose parameters are not known are left out: {len(numbered)}"
    steps = [
        name
        for name in checkpoint.steps
        if not (keeps.optimizer and (keeps.unnamed if is_unnamed(name) else keeps.ungrouped or name in grouped))
    ]
    if steps:
        yield f"the optimizer's steps are left out: {some(steps)}"


def _values(checkpoint: Checkpoint, keeps: Keeps) -> Iterator[str]:
    values = values_of(checkpoint)
    if not keeps.values:
        scheduler = checkpoint.completeness.get("scheduler", "absent") != "absent" or "scheduler" in values
        if scheduler and not keeps.framework:
            yield "the scheduler is left out"
        known = ("scheduler", *_stored_values(checkpoint, keeps))
        names = [name for name in values if name not in known]
        if names:
            yield f"values of the job are left out: {some(names)}"
    if not keeps.objects:
        yield from _objects(checkpoint, keeps)
    generators = [name for name, kind in kinds_of(copied(checkpoint, keeps)).items() if kind == "rng"]
    if keeps.framework and any(not name.startswith(_RNG_FILES.get(keeps.framework, "")) for name in generators):
        yield f"the RNG states are in another framework's files, which {keeps.framework} does not load"
    if not keeps.rest:
        if checkpoint.completeness.get("data", "absent") != "absent" and not is_native(checkpoint, keeps):
            yield "the data position is left out"
        if SLOTS in checkpoint.metadata:
            yield "the private state of each rank is left out"


def _objects(checkpoint: Checkpoint, keeps: Keeps) -> Iterator[str]:
    if keeps.framework:
        values = _stored_values(checkpoint, keeps)
        if "scheduler" in kinds_of(copied(checkpoint, keeps)).values():
            values.pop("scheduler", None)
        objects = objects_in(values, deep=True)
    else:
        objects = objects_in(
            checkpoint.metadata.get("client") if keeps.values else None, deep=is_native(checkpoint, keeps)
        )
    odd = [f"{place} ({name})" for place, name in objects if not name.startswith(TENSORS)]
    if odd:
        yield f"objects are converted to text: {some(odd)}"


def strange(checkpoint: Checkpoint, *, weights_only: bool = False) -> list[str]:
    """List what no target can store: data that the reader skipped, and tensors that are copied but not understood.

    With `weights_only`, what is known to be training state is not listed.
    """
    unread = checkpoint.topic("source").get(UNREAD)
    omitted = (UNREAD_OPTIMIZER, UNREAD_VALUES) if weights_only else ()
    lines = (
        [f"not read: {line}" for line in unread if not str(line).startswith(omitted)]
        if isinstance(unread, list)
        else []
    )
    odd = [place for place, name in objects_in(checkpoint.metadata.get("client")) if name.startswith(TENSORS)]
    if weights_only:
        odd = [place for place in odd if _may_be_weight(checkpoint, place)]
    if odd:
        lines.append(f"tensors of an unsupported kind (sparse, quantized, conjugated): {some(odd)}")
    return lines


def _may_be_weight(checkpoint: Checkpoint, place: str) -> bool:
    """Whether a path among the job's values may belong to the model."""
    keys = checkpoint.topic("source").get("keys")
    keys = keys if isinstance(keys, dict) else {}
    first = place.partition(".")[0]
    if "model" in keys:
        return bool(first == keys["model"])
    value = checkpoint.topic("client").get(first)
    is_state_dict = isinstance(value, dict) and "param_groups" in value
    return not is_state_dict and first not in (keys.get("optimizer"), *optimizer_keys(checkpoint))


def some(names: Iterable[str]) -> str:
    """Format the first few names and the number of remaining ones."""
    found = list(names)
    more = f" and {len(found) - SHOWN} more" if len(found) > SHOWN else ""
    return ", ".join(found[:SHOWN]) + more
