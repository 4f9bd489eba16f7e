"""Lightning's .ckpt files: one torch.save dictionary with the weights, a list of optimizers, and the loop state.

Objects beyond plain data, paths, tensors, numpy values, dtypes and Namespace become text. That includes Hydra's
configurations, which load_from_checkpoint() then needs again.
"""

from pathlib import Path
from typing import Any, Final

from ...universal.accounting import AVERAGE, FRAMEWORK, UNAVERAGED, framework_of, optimizer_keys, topics_of
from ...universal.disk import Disk
from ...universal.errors import UsageError
from ...universal.model import Checkpoint, Kept
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..builder import TOPICS, Builder
from ..streams import parameters
from ..torch_files import state_dict
from ..torch_files.objects import from_json, unused
from ..torch_files.optimizer import is_optimizer_state
from ..torch_files.read import read_torch
from ..torch_files.write import write_torch
from .optimizers import OptimizerCollector, state_dicts
from .parameter_order import by_position
from .progress import lightning_progress

VERSION: Final = "pytorch-lightning_version"
WRITTEN_VERSION: Final = "2.0.0"
"""The version written for a non-Lightning source: the oldest with this layout, so that nothing is migrated."""


def open(path: Path) -> Checkpoint:
    """Open any torch.save file. Only its content shows whether Lightning saved it."""
    value = read_torch(path.parent, path.name)
    if not (isinstance(value, dict) and VERSION in value and isinstance(value.get("state_dict"), dict)):
        return state_dict.checkpoint_of(path, value)
    builder = Builder()
    rest = state_dict.with_trained_model(value, "state_dict")
    if left := state_dict.add_model(builder, rest.pop("state_dict")):
        rest["state_dict"] = left
    optimizers = OptimizerCollector(builder, path.parent, by_position([name for name, _ in builder.facts]))
    listed = rest.get("optimizer_states")
    if isinstance(listed, list) and all(map(is_optimizer_state, listed)):
        for index, one in enumerate(rest.pop("optimizer_states")):
            optimizers.add(one, f"optimizer_states[{index}]")
    for entry in optimizers.entries:  # on_save_checkpoint() may have used the same key
        key, entry["key"] = entry["key"], unused(entry["key"], rest)
        rest.update({entry["key"]: optimizers.rest[key]} if key in optimizers.rest else {})
    metadata: dict[str, Any] = {
        "trainer": lightning_progress(path, value),
        FRAMEWORK: {"name": "lightning", "optimizers": optimizers.entries},
        "source": {"framework": "lightning", "version": str(value[VERSION]), "mesh": {}, "notes": optimizers.notes},
    }
    if isinstance(rest.get("lr_schedulers"), list) and rest["lr_schedulers"]:
        first, *rest["lr_schedulers"] = rest["lr_schedulers"]
        metadata["scheduler"] = builder.split_client(first, "scheduler", tuples=True)
    metadata["client"] = builder.split_client(rest, tuples=True)
    completeness: dict[str, Kept] = {
        "optimizer": optimizers.completeness,
        "scheduler": "exact" if "scheduler" in metadata else "absent",
        "rng": "absent",
        "data": "absent",
    }
    return builder.checkpoint(path.parent, "lightning", metadata=metadata, completeness=completeness)


def write(reader: Reader, target: Path, *, masters: bool = False, disk: Disk | None = None) -> None:
    """Write a file for `load_from_checkpoint()` and, given the source's loop state, `Trainer.fit(ckpt_path=...)`."""
    checkpoint = reader.checkpoint
    if not parameters(checkpoint):
        raise UsageError("the checkpoint has no weights", format=checkpoint.format)
    client = checkpoint.metadata.get("client") or {}
    own = {key: item for key, item in client.items() if key not in optimizer_keys(checkpoint)}
    more = from_json(own, reader, data_objects=True)
    value: dict[str, Any] = {"state_dict": state_dict.model_of(reader, masters=masters)}
    if optimizers := state_dicts(reader):
        value["optimizer_states"] = optimizers
    scheduler = checkpoint.metadata.get("scheduler")
    if optimizers or scheduler is not None:
        first = [] if scheduler is None else [from_json(scheduler, reader, data_objects=True)]
        value["lr_schedulers"] = [*first, *more.pop("lr_schedulers", ())]
    if left := state_dict.join(value, more):
        value[unused("client", value)] = left
    if AVERAGE in value:
        value[UNAVERAGED] = value["state_dict"]
        value["state_dict"] = value.pop(AVERAGE)
    progress = checkpoint.metadata.get("trainer") or {}
    value = {"epoch": 0, "global_step": progress.get("step", 0), VERSION: WRITTEN_VERSION, **value}
    derived = (FRAMEWORK, "trainer") if framework_of(checkpoint) == "lightning" else (FRAMEWORK,)
    if topics := {key: item for key, item in topics_of(checkpoint).items() if key not in derived}:
        value[unused(TOPICS, value)] = topics
    with Folder(target, disk=disk, single="file.ckpt") as folder:
        write_torch(folder.path / "file.ckpt", value, disk=folder.disk)
