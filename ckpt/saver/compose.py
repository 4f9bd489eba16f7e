"""Combine the ranks' shares of one step into the tensors and metadata of one checkpoint. No I/O and no torch.

    rank 0: weights and optimizer state of layers 0..2; groups; scheduler ...  ┐
    rank 1: the same for layers 3..5                                           ├──▶ parts + Details ──▶ save_universal
    rank 2: a replica of rank 0, with its share of the same layers             ┘

Model state is stored once, by name, whichever rank held it. Per-rank state (RNG state and the user's objects) is stored
for each rank in its encoded form, so that the same layout restores it exactly. Invariants:

* A tied parameter becomes an alias only if all states of both copies are bit-identical, or there is one copy.
* Tensors or shards that differ between replicas are all stored (`of_replica`). The model gets the first replica's.
* A later stage's copy of a tied parameter is stored in the same way, unless it repeats a shard of the first stage.
* If the ranks hold different parts of a model, each name begins with the rank that owns it (model_parts.py).
* Shares from different generations are rejected.
"""

import json
import math
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from holdfast.proto.errors import SnapshotIncomplete

from ..memory import metadata as blob
from ..memory.digest import digest_of
from ..memory.table import ArenaEntry
from ..model_parts import BY_RANK, REPLICA, StagePlace, different_parts
from ..scheduler_state import scheduler_for
from ..snapshot_metadata import MASTER, Origin, SnapshotMetadata, is_from_trainer
from ..universal.accounting import ADAPTER, BASE_DIGESTS
from ..universal.hyperparameters import Small, spelt
from ..universal.model import ParamGroup, Role
from ..universal.model_names import MODEL_NAMES
from ..universal.write.save import Part
from ..universal.write.writer import Details
from .local_share import Taken
from .share_description import Description, is_setting

STEP_FORMATS: Final = {"F32": "<f", "F64": "<d", "I64": "<q", "I32": "<i"}


@dataclass(frozen=True, slots=True)
class Extra:
    """A tensor inside a rank's metadata, with its name in the checkpoint."""

    name: str
    state: str
    entry: ArenaEntry


@dataclass(slots=True)
class Share:
    """One rank's share with its decoded metadata."""

    taken: Taken | Description
    extras: list[Extra]
    meta: SnapshotMetadata
    stored: Callable[[str], str] = str
    """Maps the name of a parameter or buffer to its name in the checkpoint."""

    @property
    def origin(self) -> Origin:
        return self.meta["origin"]


@dataclass(frozen=True, slots=True)
class Composed:
    """The arguments for save_universal(), and the values needed to rank the checkpoint."""

    parts: list[Part]
    details: Details
    loss: float | None
    validates: bool
    validation_due: bool
    ranks: list[SnapshotMetadata]
    copies_differ: bool
    """Whether two ranks have stored different weights or optimizer state for the same elements."""

    def rated(self, metric: float | None) -> Details:
        """Return the details with the metric by which the best checkpoints are selected."""
        what = "validation_loss" if self.validates else "loss"
        trainer = {**self.details.metadata["trainer"], "metric": metric, "metric_is": what}
        return replace(self.details, metadata={**self.details.metadata, "trainer": trainer})


def compose(taken: Sequence[Taken | Description], *, job: str, time_s: float) -> Composed:
    """Combine the shares of one step. Raises SnapshotIncomplete if they come from different generations."""
    shares = [_share(one) for one in sorted(taken, key=lambda one: one.slot)]
    generations = {share.origin["generation"] for share in shares}
    if len(generations) > 1:
        raise SnapshotIncomplete("the ranks' states come from different generations", generations=generations)
    by_rank = _name_by_rank({share.taken.slot: share for share in shares})
    tensors, steps, step_dtype = _tensors(shares)
    copies_differ = any(REPLICA in state and not state.startswith("buffer") for _, state in tensors)
    aliases = _aliases(shares, tensors, steps)
    groups = _groups(shares, aliases)
    trained = {name for group in groups for name in group.params}
    masters = shares[0].origin.get("master_weights", False)
    parts = [
        _part(name, state, e, one, _role(name, state, trained, masters))
        for (name, state), held in tensors.items()
        if name not in aliases
        for one, e in held
    ]
    parts += _extra_parts(shares)
    report = shares[0].meta["report"]
    loss = float(report["loss"]) if report is not None else None
    first = shares[0].origin
    details = Details(
        metadata=_topics(shares, groups, job=job, time_s=time_s, loss=loss, step_dtype=step_dtype),
        groups=groups,
        steps={name: value for name, value in sorted(steps.items()) if name not in aliases},
        aliases=aliases,
        completeness=dict.fromkeys(("params", "optimizer", "scheduler", "scaler", "data", "rng", "user"), "exact"),
    )
    if by_rank:
        details.metadata["trainer"][BY_RANK] = True
    return Composed(
        parts,
        details,
        loss,
        validates=bool(first["validates"]),
        validation_due=bool(first["validation_due"]),
        ranks=[share.meta for share in shares],
        copies_differ=copies_differ,
    )


def _name_by_rank(shares: Mapping[int, Share]) -> bool:
    """Give the shares separate names if they hold different parts of a model, and return whether they do."""
    parts = different_parts(
        {slot: share.meta for slot, share in shares.items()},
        {slot: share.taken.entries for slot, share in shares.items()},
        lambda slot, entry: shares[slot].taken.digest(entry),
    )
    for slot, part in parts.items():
        shares[slot].stored = part.stored
    return bool(parts)


def _part(name: str, state: str, e: ArenaEntry, holder: Taken | Description, role: Role) -> Part:
    if state != e.state and e.stop - e.start < e.elements:  # A replica's own shard is stored as a flat tensor.
        return Part(name, state, e.dtype, (e.stop - e.start,), 0, e.stop - e.start, holder.data(e), role)
    return Part(name, state, e.dtype, e.shape, e.start, e.stop, holder.data(e), role, e.selection)


def _share(taken: Taken | Description) -> Share:
    extras = []
    for entry in taken.entries:
        if entry.state == "extra":
            state = "rng" if entry.name.startswith("rng.") else "extra"
            extras.append(Extra(f"slot{taken.slot}.{entry.name}", state, entry))
    return Share(taken, extras, blob.decode(taken.metadata, extras, expand=False))


# ---- tensors ------------------------------------------------------------------------------------------------

_Holders = list[tuple[Taken | Description, ArenaEntry]]
Held = dict[tuple[str, str], _Holders]


def of_replica(state: str, replica: int) -> str:
    """Return the name of a replica's own copy of a state, such as batch statistics or a local expert's weights."""
    return f"{state}{REPLICA}{replica}"


def _place(entry: ArenaEntry) -> object:
    """Identify the elements that an entry holds. None stands for a complete tensor of any shape."""
    return None if entry.stop - entry.start == entry.elements else (entry.start, entry.stop, entry.selection)


def _differ(*copies: tuple[Taken | Description, ArenaEntry]) -> bool:
    """Whether at least two of these copies of the same elements differ."""
    return len({(entry.shape, one.digest(entry)) for one, entry in copies}) > 1


def _originals_first(shares: Sequence[Share]) -> list[tuple[Share, ArenaEntry, bool]]:
    """List the entries of the model, each with whether it is of a stage's copy, which may be sharded differently."""
    listed = []
    for share in shares:
        copies = StagePlace.copies_of(share.meta)
        for entry in share.taken.entries:
            is_copy = entry.name in copies
            if entry.state != "extra" and (entry.nbytes or not is_copy):
                listed.append((share, entry, is_copy))
    return sorted(listed, key=lambda item: item[2])


def _tensors(shares: Sequence[Share]) -> tuple[Held, dict[str, int | float], str]:
    """Return the holders of each state, each parameter's step count as a number, and the dtype of those counts."""
    held: Held = {}
    steps: dict[str, int | float] = {}
    firsts: dict[object, tuple[Taken | Description, ArenaEntry]] = {}
    for share, entry, is_copy in _originals_first(shares):
        name = share.stored(entry.name)
        state = entry.state
        key = name, state, _place(entry)
        first = firsts.get(key) if is_copy else firsts.setdefault(key, (share.taken, entry))
        if first is None or (first[0] is not share.taken and _differ(first, (share.taken, entry))):
            state = of_replica(state, int(share.origin["replica"]))
        held.setdefault((name, state), []).append((share.taken, entry))
    for share in shares:
        for name, values in share.meta.get("scalars", {}).items():
            if type(values.get("step")) in (int, float):
                steps[share.stored(name)] = values["step"]
    kinds = {(e.dtype, e.shape) for (_, state), found in held.items() if state == "step" for _, e in found}
    dtype, shape = next(iter(kinds), ("", ()))
    if len(kinds) != 1 or shape != () or dtype not in STEP_FORMATS:
        return held, steps, ""  # store the step counts as ordinary tensors
    for name, state in [key for key in held if key[1] == "step"]:
        one, entry = held.pop((name, state))[0]
        (value,) = struct.unpack(STEP_FORMATS[dtype], one.view(entry))
        steps[name] = int(value) if math.isfinite(value) and value == int(value) else value
    return held, steps, dtype


def _aliases(shares: Sequence[Share], held: Held, steps: Mapping[str, int | float]) -> dict[str, str]:
    """Map each tied name to the name that stores its states, if both copies are bit-identical."""
    states: dict[str, set[str]] = {}
    for name, state in held:
        states.setdefault(name, set()).add(state)
    aliases: dict[str, str] = {}
    for first, second in sorted({tuple(map(share.stored, tie)) for share in shares for tie in share.origin["ties"]}):
        owner = aliases.get(first, first)
        equal = (
            owner != second
            and states.get(owner) is not None
            and states.get(owner) == states.get(second)
            and steps.get(owner) == steps.get(second)
            and all(_same(held[owner, state], held[second, state]) for state in states[owner])
        )
        if equal or (owner in states and second not in states):  # or one tensor, stored under its first name only
            aliases[second] = owner
    return aliases


def _same(these: _Holders, those: _Holders) -> bool:
    """Whether two tensors are bit-identical. With remote shares, both must also be sharded alike."""
    ours, theirs = ({_place(entry): (one, entry) for one, entry in held} for held in (these, those))
    if ours.keys() == theirs.keys():
        return all(one.digest(entry) == theirs[at][0].digest(theirs[at][1]) for at, (one, entry) in ours.items())
    first, second = _full_digest(these), _full_digest(those)
    return first is not None and first == second


def _full_digest(held: _Holders) -> bytes | None:
    """Digest a tensor that is sharded over its holders (ZeRO-1), each element once. None if a part is remote."""
    parts = []
    reached = 0
    for one, entry in sorted(held, key=lambda each: (each[1].start, -each[1].stop)):
        if isinstance(one, Description) or entry.selection:
            return None
        if entry.stop > reached:
            item = entry.nbytes // (entry.stop - entry.start)
            parts.append(one.view(entry)[(max(reached, entry.start) - entry.start) * item :])
            reached = entry.stop
    return digest_of(*parts) if parts else digest_of(b"")


def _role(name: str, state: str, trained: set[str], masters: bool) -> Role:
    if state.startswith("buffer"):
        return "buffer"
    if state == "weight":
        return "param" if name in trained else "frozen"
    if state == MASTER and masters:
        return "param"
    return "opaque" if REPLICA in state else "optim"


def _extra_parts(shares: Sequence[Share]) -> Iterator[Part]:
    for share in shares:
        for extra in share.extras:
            e = extra.entry
            yield Part(extra.name, extra.state, e.dtype, e.shape, e.start, e.stop, share.taken.data(e), "opaque")


# ---- metadata -----------------------------------------------------------------------------------------------


def _groups(shares: Sequence[Share], aliases: Mapping[str, str]) -> tuple[ParamGroup, ...]:
    """Merge the ranks' parameter groups that have the same index and settings."""
    merged: dict[tuple[int, str], tuple[dict[str, Any], list[str]]] = {}
    for share in shares:
        small = partial(_setting, share)
        for index, group in enumerate(share.meta.get("groups", ())):
            hyper = spelt({key: value for key, value in group.items() if key != "names"}, small, plain)
            _, names = merged.setdefault((index, repr(hyper)), (hyper, []))
            names += [name for name in map(share.stored, group["names"]) if name not in aliases]
    ordered = [merged[key] for key in sorted(merged, key=lambda key: key[0])]
    seen: set[str] = set()
    groups: list[ParamGroup] = []
    for hyper, names in ordered:
        own = [name for name in dict.fromkeys(names) if name not in seen]
        seen.update(own)
        groups.append(ParamGroup(len(groups), hyper, _in_model_order(own, shares[0].meta)))
    return tuple(groups)


def _in_model_order(names: Sequence[str], meta: SnapshotMetadata) -> tuple[str, ...]:
    """Order a Trainer's parameters as `model.parameters()` does, because optimizers load their state by position."""
    if not is_from_trainer(meta["origin"]):
        return tuple(names)
    position = {name: index for index, name in enumerate(meta.get("parameter_order", "").split("\n"))}
    aliases = meta.get("model", {}).get("aliases", {})

    def place(name: str) -> tuple[int, int]:
        layer, _, own = name.partition(".")
        return position.get(aliases.get(own, own), 0), int(layer) if layer.isdecimal() else 0

    return tuple(sorted(names, key=place))


def _setting(share: Share, value: Any) -> Small | None:
    """Return the bytes of a tensor-valued hyperparameter, or None for any other value."""
    if not isinstance(value, Extra) or not is_setting(value.entry):
        return None
    return Small(value.entry.dtype, value.entry.shape, bytes(share.taken.view(value.entry)))


def _topics(
    shares: Sequence[Share],
    groups: Sequence[ParamGroup],
    *,
    job: str,
    time_s: float,
    loss: float | None,
    step_dtype: str,
) -> dict[str, Any]:
    first = shares[0]
    origin: Mapping[str, object] = first.origin
    kept = ("seed", "shuffle", "microbatch_size", "microbatches", "exact", "world_size", "replicas", "units")
    trainer = {
        "step": first.taken.step,
        "job": job,
        "time": round(time_s, 3),
        "loss": loss,
        "step_dtype": step_dtype,
        "generation": first.origin["generation"],
        **{key: origin[key] for key in kept},
    }
    topics: dict[str, Any] = {
        "trainer": trainer,
        "scaler": plain(first.meta["scaler"]),
        "slots": {
            str(share.taken.slot): {
                "blob": share.taken.metadata,
                "extras": [[extra.name, extra.state] for extra in share.extras],
            }
            for share in shares
        },
    }
    if "model" in first.meta:
        topics[MODEL_NAMES] = plain(first.meta["model"])
    topics |= _model_topics(shares)
    if metrics := {name: value for share in reversed(shares) for name, value in share.meta.get("metrics", {}).items()}:
        trainer["metrics"] = {name: value for name, value in metrics.items() if math.isfinite(value)}
    scheduler = scheduler_for([group.params for group in groups], [share.meta for share in shares])
    return topics if scheduler is None else {**topics, "scheduler": blob.as_json(scheduler, plain)}


def _model_topics(shares: Sequence[Share]) -> dict[str, Any]:
    """Any stage of a script may have the configuration, and each may know only the saved names of its own tensors."""
    metas = [share.meta for share in shares if "pipeline" in share.meta] or [shares[0].meta]
    topics: dict[str, Any] = {}
    for text in reversed(dict.fromkeys(meta.get("model_topics", "{}") for meta in metas)):
        topics |= json.loads(text)
    if BASE_DIGESTS in topics.get(ADAPTER, {}):
        topics[ADAPTER][BASE_DIGESTS] = _base_digests(shares)
    config = next((meta["config"] for meta in metas if meta.get("config")), "")
    return topics | ({"model_config": json.loads(config)} if config else {})


def _base_digests(shares: Sequence[Share]) -> dict[str, dict[str, str]]:
    """Each rank of a sharded model has those of its own ranges."""
    united: dict[str, dict[str, str]] = {}
    for text in dict.fromkeys(share.meta.get("model_topics", "{}") for share in shares):
        for name, ranges in json.loads(text).get(ADAPTER, {}).get(BASE_DIGESTS, {}).items():
            united.setdefault(name, {}).update(ranges)
    return united


def plain(value: Any) -> Any:
    """Convert a value to JSON for people and other tools. The exact value is stored in the slots' blobs."""
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, Extra):
        return f"{value.name}:{value.state}"
    if blob.is_numpy_scalar(value):
        return value.item()
    return value if value is None or isinstance(value, (bool, int, float, str)) else repr(value)
