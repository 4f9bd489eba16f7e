"""Presents a job's checkpoint as if the target's framework had saved it, so that training continues without Holdfast.

    any job                  the scheduler; the parameter order by which optimizers load their state; objects that
                             hold weights, such as an average
    transformers' Trainer    trainer_state.json, RNG states and the loss scale (trainer_files.py)
    Lightning                loops, callbacks and hyperparameters (lightning_values.py)

All of it comes from the ranks' own state, so checkpoints of earlier releases are translated as far as they hold it.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cmp_to_key
from itertools import pairwise
from typing import Any, Final

from ...scheduler_state import scheduler_for
from ...snapshot_metadata import is_from_trainer
from ...universal.accounting import keeps_of, notes_of, topics_of
from ...universal.errors import MappingError, UsageError
from ...universal.model import Checkpoint, ParamGroup, Region, Span, TensorState
from ...universal.model_names import unwrapped
from ...universal.read import Reader
from ...universal.view import View
from ..torch_files.objects import unused
from .job_state import Additions, is_scheduler, ranks_of
from .lightning_values import add_lightning_values, callback_values, is_lightning_job
from .parameter_order import by_name
from .trainer_files import add_trainer_files, is_trainer_job

_BY_NAME: Final = ("dcp", "fsdp2", "deepspeed-universal")
"""The targets whose loaders match optimizer state to parameters by name."""
_UNORDERED: Final = "the job's release did not record the order of the model's parameters"
_ORDER_ADVICE: Final = "pass --param-names with a file that lists the names of model.named_parameters()"


class TranslatedJob(View):
    """A job's checkpoint with the additions for one target."""

    def __init__(self, reader: Reader, groups: tuple[ParamGroup, ...], found: Additions) -> None:
        source = reader.checkpoint
        states = {key: one for key, one in source.states.items() if not (one.state == "rng" and "rng" in found.covers)}
        for name, tensor in found.tensors.items():
            if (tensor.name, tensor.state) in source.states:
                original = source.tensor(tensor.name, tensor.state)
                states.pop(original.key, None)
                states[name, "opaque"] = replace(original, name=name, state="opaque", slabs=())
        metadata = {**source.metadata, **found.topics}
        if found.notes:
            metadata["source"] = {**metadata.get("source", {}), "notes": [*notes_of(source), *found.notes]}
        files = {name: Span(name, 0, len(data)) for name, data in found.files.items()}
        completeness = {**source.completeness, **dict.fromkeys(found.covers & {"data"}, "absent")}
        changed: Any = {"states": states, "metadata": metadata, "completeness": completeness, "groups": groups}
        super().__init__(replace(source, opaque={**source.opaque, **files}, **changed), [reader])
        self.losses = tuple(found.losses)
        self._found = found

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:
        """See View."""
        moved = self._found.tensors.get(tensor.name) if tensor.state == "opaque" else None
        self.sources[0].read(*(tensor.key if moved is None else (moved.name, moved.state)), region, out)

    def opaque_blocks(self, name: str) -> Iterator[bytes]:
        """See View."""
        return iter([self._found.files[name]]) if name in self._found.files else super().opaque_blocks(name)


def for_target(reader: Reader, kind: str, order: Sequence[str] = (), modules: Collection[str] = ()) -> Reader:
    """Return a reader of what target `kind` needs. It is `reader` itself unless a job wrote the checkpoint.

    Args:
        reader: The checkpoint, under the model's own names.
        kind: The target format.
        order: The model's parameter names, for a checkpoint that does not record their order.
        modules: The keys of the weights inside the job's other objects.

    Raises:
        UsageError: The target's owner would load the output wrongly.
        MappingError: `order` lacks a parameter.
    """
    ranks, found, groups = ranks_of(reader), Additions(), reader.checkpoint.groups
    if not ranks:
        return reader
    first = ranks[0]
    if is_from_trainer(first["origin"]):
        if "model" in first and (order or "parameter_order" not in first):
            own = {unwrapped(name): name for name, _ in reader.checkpoint.states}
            groups = _ordered(reader.checkpoint, kind, [own.get(name, name) for name in map(unwrapped, order)], found)
        if "parameter_order" not in first and "scheduler" in reader.checkpoint.metadata:
            _respell_scheduler(reader.checkpoint, ranks, found)
    elif kind == "trainer" and is_trainer_job(first):
        add_trainer_files(reader, ranks, found)
    elif kind == "lightning" and is_lightning_job(first):
        add_lightning_values(first, found)
    elif len(schedulers := [state for state in first["user"].values() if is_scheduler(state)]) == 1:
        found.topics["scheduler"] = found.spelled(schedulers[0])
    if modules and keeps_of(kind).values and "client" not in found.topics:
        taken = {"model", "optim", "optimizer", "scheduler", *topics_of(reader.checkpoint)}
        values = {unused(label, taken): state for label, state in _holders(ranks, modules).items()}
        found.topics["client"] = {**reader.checkpoint.topic("client"), **found.spelled(values)}
    if kind in ("trainer", "lightning") and first.get("framework", {}).get("modules", 1) > 1:
        raise UsageError(
            "the job protected modules besides the trainer's model, so the framework would not recognize their names",
            next="use --to torch, and load each module's part yourself",
        )
    return TranslatedJob(reader, groups, found)


def _holders(ranks: Sequence[Any], modules: Collection[str]) -> dict[str, Any]:
    """Return the state of each object that has one of the modules, from the first rank that has the object."""
    states = {label: state for meta in reversed(ranks) for label, state in meta.get("user", {}).items()}
    found = {label: states[label] for label in states if any(f"{key}.".startswith(f"{label}.") for key in modules)}
    if "trainer" in found and is_lightning_job(ranks[0]):
        found |= callback_values(found.pop("trainer"))
    return found


def _respell_scheduler(checkpoint: Checkpoint, ranks: Sequence[Any], found: Additions) -> None:
    """Earlier releases wrote the topic for people to read: integer keys became text, and only rank 0's groups count."""
    stored = {
        unwrapped(name.partition(".")[2]): name
        for meta in ranks
        for group in meta.get("groups", ())
        for name in group["names"]
    }
    known = set(stored.values())
    names = [
        [name if name in known else stored.get(unwrapped(name), "") for name in group.params]
        for group in checkpoint.groups
    ]
    found.topics["scheduler"] = found.spelled(scheduler_for([list(filter(None, one)) for one in names], ranks))


def _ordered(checkpoint: Checkpoint, kind: str, order: Sequence[str], found: Additions) -> tuple[ParamGroup, ...]:
    """Put each group into the model's order: as given, or as far as the architecture is known."""
    if order:
        position = {checkpoint.aliases.get(name, name): at for at, name in reversed(list(enumerate(order)))}
        if missing := [name for group in checkpoint.groups for name in group.params if name not in position]:
            raise MappingError("--param-names lacks a parameter that the job has trained", name=missing[0])
        return tuple(
            replace(one, params=tuple(sorted(one.params, key=position.__getitem__))) for one in checkpoint.groups
        )
    compare = by_name(str(checkpoint.topic("model_config").get("model_type", "")))
    groups = tuple(replace(one, params=tuple(sorted(one.params, key=cmp_to_key(compare)))) for one in checkpoint.groups)
    if all(compare(one, other) < 0 for group in groups for one, other in pairwise(group.params)):
        return groups
    if kind == "deepspeed":
        raise UsageError(f"DeepSpeed loads weights by position, and {_UNORDERED}", next=_ORDER_ADVICE)
    if kind not in _BY_NAME:
        found.notes.append(
            f"the optimizer's states are in the order of the layers, because {_UNORDERED}; {_ORDER_ADVICE}"
        )
    return checkpoint.groups
