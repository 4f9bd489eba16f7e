"""Reads the folders of transformers' Trainer, Accelerate's save_state(), PEFT, diffusers, and pickled weights.

Weights, optimizers and configs are converted. Scheduler, RNG and loop state are copied byte for byte, so that the
framework gets back exactly what it saved. The first scheduler, the step and the metrics are also read into the
metadata. The tensors of Accelerate's additional models are named "model_1.NAME", "model_2.NAME", and so on, and
those of a model in a subfolder, as diffusers saves them, "SUBFOLDER.NAME".
"""

import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import count, takewhile
from pathlib import Path
from typing import Any, Final

from holdfast.proto.inputs.text import LFS_HINT

from ...universal.accounting import FRAMEWORK, UNREAD, some
from ...universal.disk import explained
from ...universal.errors import CheckpointError, IncompleteError, UnsafeError, UnsupportedError
from ...universal.file_kinds import kinds_of
from ...universal.lfs_hint import is_lfs_pointer
from ...universal.model import Checkpoint, Kept, safe_path
from .. import safetensors
from ..builder import Builder
from ..configs import ADAPTER_CONFIG, MODEL_CONFIG, read_json
from ..torch_files.objects import unused
from ..torch_files.optimizer import is_optimizer_state
from ..torch_files.read import read_torch
from ..torch_files.state_dict import add_model
from .optimizers import OptimizerCollector, numbered
from .parameter_order import by_name, by_position
from .progress import trainer_progress

TRAINER_STATE: Final = "trainer_state.json"
PICKLED: Final = "pytorch_model.bin"
PICKLED_INDEX: Final = "pytorch_model.bin.index.json"
FSDP_MODEL: Final = "pytorch_model_fsdp.bin"
_PIPELINE: Final = "model_index.json"
_DIFFUSERS: Final = tuple(
    stem + extension
    for stem in safetensors.STEMS[1:]
    for extension in (".safetensors.index.json", ".safetensors", ".bin.index.json", ".bin")
)
_SUBMODEL: Final = (*_DIFFUSERS, safetensors.INDEX, safetensors.SINGLE, PICKLED_INDEX, PICKLED)
_FIRST_MODEL: Final = (
    safetensors.INDEX,
    safetensors.SINGLE,
    PICKLED_INDEX,
    PICKLED,
    safetensors.ADAPTER,
    "adapter_model.bin",
    *_DIFFUSERS,
    FSDP_MODEL,
)
"""In order of preference."""
_ACCELERATE: Final = r"optimizer\.bin|random_states_\d+\.pkl|model_1\.safetensors|pytorch_model_1\.bin"


def _listed(folder: Path) -> list[str]:
    with explained(folder, "listing a folder"):
        return sorted(os.listdir(folder))


def _format(folder: Path, names: Collection[str]) -> str:
    """One of "trainer", "accelerate", "peft", "diffusers", "transformers" (pickled weights only), or """ ""
    first = next((name for name in _FIRST_MODEL if name in names), "")
    if TRAINER_STATE in names or "optimizer.pt" in names:
        return "trainer" if first else ""
    if any(re.fullmatch(_ACCELERATE, name) for name in names):
        # Save hooks, such as those of diffusers, put the models into subfolders.
        inner = (str(path.relative_to(folder)) for path in folder.glob("*/*"))
        hooked = "optimizer.bin" in names and "tensors" in kinds_of(inner).values()
        return "accelerate" if first or hooked else ""
    if first.startswith("adapter_"):
        return "peft"
    if first in _DIFFUSERS or (_PIPELINE in names and not first and _submodels(folder)):
        return "diffusers"
    return "transformers" if first.startswith("pytorch_") and not safetensors.detect(folder) else ""


def _submodels(folder: Path) -> dict[str, str]:
    """Map each subfolder that contains a model to the file of its weights."""
    inner = {name: _listed(folder / name) for name in _listed(folder) if safe_path(name) and (folder / name).is_dir()}
    found = {name: [file for file in _SUBMODEL if file in files] for name, files in inner.items()}
    nested = {name for name, files in inner.items() if {"optimizer", "training"} & {*kinds_of(files).values()}}
    return {name: f"{name}/{files[0]}" for name, files in found.items() if files and name not in nested}


def detect(path: Path) -> bool:
    """Whether it is a folder of one of these frameworks."""
    return path.is_dir() and bool(_format(path, _listed(path)))


def open(path: Path) -> Checkpoint:
    """Open the checkpoint as slabs over the original files."""
    names, builder = _listed(path), Builder()
    form = _format(path, names)
    files = [name for name in _FIRST_MODEL if name in names][:1]
    is_training = form in ("accelerate", "trainer")  # A conversion between the two has the files of both.
    further = _series(names, "model{}.safetensors", "pytorch_model{}.bin", start=1) if is_training else []
    weights = _Weights(builder, path)
    for index, file in enumerate(files + further):
        weights.add(file, numbered("model", index) if index else "")
    metadata: dict[str, Any] = {}
    adapter = bool(files) and files[0].startswith("adapter_")
    for topic, name in (("model_config", MODEL_CONFIG), ("adapter_config", ADAPTER_CONFIG if adapter else "")):
        if name in names:
            metadata[topic] = read_json(path, name)
            builder.parsed.append(name)
    if TRAINER_STATE in names:
        metadata["trainer"] = trainer_progress(read_json(path, TRAINER_STATE))
    config = metadata.get("model_config")
    in_order = not any("safetensors" in name for name in files + further)
    model_type = str(config.get("model_type", "")) if isinstance(config, dict) else ""
    compare = by_position([name for name, _ in builder.facts]) if in_order else by_name(model_type)
    optimizers = OptimizerCollector(builder, path, compare, by_decay=form == "trainer")
    kinds, saved = kinds_of(names), _series(names, "optimizer{}.pt", "optimizer{}.bin")
    small, damaged = _training_state(path, [*saved, *(name for name in names if kinds[name] in ("scheduler", "rng"))])
    _add_optimizers(optimizers, saved, small, under_fsdp=form == "trainer" and FSDP_MODEL in names)
    # These come after the optimizers, whose files do not show which subfolder's model they trained.
    for name, file in _submodels(path).items() if form in ("accelerate", "diffusers") else ():
        weights.add(file, name)
    client, unread, models = weights.texts, weights.unread, weights.models
    for name in _series(names, "scheduler{}.pt", "scheduler{}.bin")[:1]:
        if isinstance(small.get(name), dict):
            metadata["scheduler"] = builder.split_client(small[name], "scheduler", tuples=True)
    if client or optimizers.rest:
        metadata["client"] = {**client, **builder.split_client(optimizers.rest, tuples=True)}
    if form != "transformers":
        metadata[FRAMEWORK] = {"name": form, "adapter": adapter, "models": models, "optimizers": optimizers.entries}
    notes = optimizers.notes + [f"{name} cannot be read: {why}" for name, why in damaged.items()]
    if adapter and ADAPTER_CONFIG not in names:
        notes.append(f"{ADAPTER_CONFIG} is missing; PEFT cannot load the adapter without it")
    about = {"notes": notes, "damaged": damaged, UNREAD: unread, "pickled": weights.pickled}
    metadata["source"] = {"framework": form, "version": "", "mesh": {}, **{k: v for k, v in about.items() if v}}
    intact = {kinds[name] for name in small}
    completeness: dict[str, Kept] = {topic: "exact" if topic in intact else "absent" for topic in ("scheduler", "rng")}
    completeness |= {"data": "absent", "optimizer": optimizers.completeness}
    found = builder.checkpoint(path, form, metadata=metadata, completeness=completeness)
    return replace(found, skipped=dict.fromkeys(damaged, "damaged"))


def _series(names: Collection[str], *patterns: str, start: int = 0) -> list[str]:
    """The files `x`, `x_1`, `x_2`, ... that match one of the patterns.

    Raises:
        IncompleteError: The series has a gap.
    """
    candidates = ([pattern.format(numbered("", index)) for pattern in patterns] for index in count(start))
    found = list(takewhile(bool, (next((name for name in row if name in names), "") for row in candidates)))
    for name in names:
        for pattern in patterns:
            match = re.fullmatch(pattern.replace(".", r"\.").format(r"_([1-9]\d{0,2})"), name)
            if match and int(match[1]) > start + len(found) and (found or start):
                missing = pattern.format(numbered("", start + len(found)))
                raise IncompleteError(f"a file is missing, although {name} is there", file=missing)
    return found


@dataclass(slots=True)
class _Weights:
    """Adds the models of a folder to a builder."""

    builder: Builder
    root: Path
    texts: dict[str, str] = field(default_factory=dict)
    """The metadata of the safetensors headers."""
    unread: list[str] = field(default_factory=list)
    models: list[dict[str, Any]] = field(default_factory=list)
    """Each model's entry in the topic "framework"."""
    pickled: dict[str, str] = field(default_factory=dict)
    """The file of each model that is one pickle, by the model's prefix."""

    def add(self, file: str, name: str) -> None:
        """Add the model in a file or an index. The names of its tensors start with `name`, unless that is empty."""
        builder, (folder, _, base) = self.builder, file.rpartition("/")
        prefix = f"{unused(name, {known.partition('.')[0] for known, _ in builder.facts})}." if name else ""
        entry: dict[str, Any] = {"prefix": prefix, **({"folder": folder} if folder else {})}
        entry |= {"stem": base.partition(".")[0]} if base in (*_DIFFUSERS, FSDP_MODEL) else {}
        if folder and (self.root / folder / MODEL_CONFIG).is_file():
            entry["config"] = read_json(self.root, f"{folder}/{MODEL_CONFIG}")
            builder.parsed.append(f"{folder}/{MODEL_CONFIG}")
        self.models.append(entry)
        if "safetensors" in base:
            self.texts |= safetensors.add_weights(builder, self.root, file, prefix)
            return
        shards = sorted(set(safetensors.read_index(self.root, file).values())) if file.endswith(".json") else [file]
        builder.parsed += [file, *shards]
        if shards == [base]:
            self.pickled[prefix] = base
        for shard in shards:
            if left := add_model(builder, read_torch(self.root, shard), prefix):
                self.unread.append(f"entries of {shard} that are not tensors: {some(map(str, left))}")


def _add_optimizers(
    optimizers: OptimizerCollector, files: list[str], values: Mapping[str, Any], *, under_fsdp: bool
) -> None:
    """Convert the files if all are optimizer state dicts. Otherwise they are copied, which keeps their numbering."""
    if all(is_optimizer_state(values.get(file)) for file in files):
        for file in files:
            optimizers.add(values[file], file)
            if under_fsdp and file.endswith(".bin"):  # transformers' Trainer uses this name under FSDP
                optimizers.entries[-1]["fsdp"] = True
            optimizers.builder.parsed.append(file)
    elif readable := [file for file in files if file in values]:
        optimizers.notes.append(f"copied without conversion, as not all are standard optimizers: {some(readable)}")


def _training_state(root: Path, names: Iterable[str]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return each file's value (None if it cannot be interpreted), and the reason for each damaged file.

    Damage is not an error here, because the weights can still be loaded.
    """
    values, damaged = {}, {}
    for name in names:
        try:
            values[name] = read_torch(root, name)
        except UnsafeError, UnsupportedError:  # not damaged, so the framework decides whether to load it
            values[name] = None
        except CheckpointError as error:
            advice = error.fields.get("next")
            reason = f"{error.message}; {advice}" if advice else error.message
            damaged[name] = LFS_HINT if is_lfs_pointer(root / name) else reason
    return values, damaged
