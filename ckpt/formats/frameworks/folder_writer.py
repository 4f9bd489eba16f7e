"""Writes the folders that transformers' Trainer resumes from and that Accelerate's load_state() reads."""

import sys
from collections.abc import Mapping
from pathlib import Path

from ...universal.accounting import framework_of, framework_parts
from ...universal.disk import Disk
from ...universal.errors import CorruptError
from ...universal.file_kinds import kinds_of
from ...universal.model import safe_path
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..safetensors import FILE_BYTES_MAX, write_model
from ..torch_files.objects import from_json
from ..torch_files.state_dict import model_of
from ..torch_files.write import write_torch
from .folders import FSDP_MODEL, TRAINER_STATE
from .optimizers import numbered, state_dicts
from .trainer_files import trainer_state


def write(reader: Reader, target: Path, *, framework: str, masters: bool = False, disk: Disk | None = None) -> None:
    """Write a folder for `framework`, "trainer" or "accelerate". With `masters`, the fp32 copies are the weights."""
    checkpoint, trainer = reader.checkpoint, framework == "trainer"
    suffix, other = (".pt", ".bin") if trainer else (".bin", ".pt")
    under_fsdp = any(entry.get("fsdp") for entry in framework_parts(checkpoint, "optimizers"))
    optimizers = state_dicts(reader)
    with Folder(target, disk=disk) as folder:
        for index, optimizer in enumerate(optimizers):
            file = numbered("optimizer", index) + (".bin" if under_fsdp else suffix)
            write_torch(folder.path / file, optimizer, disk=folder.disk)
        # Accelerate loads one file for each model, however large.
        file_bytes = FILE_BYTES_MAX if trainer else sys.maxsize
        pickled = checkpoint.topic("source").get("pickled", {}) if framework_of(checkpoint) == framework else {}
        _write_pickles(reader, folder, pickled, masters=masters)
        write_model(reader, folder, file_bytes=file_bytes, masters=masters, adapter_files=trainer, skipped=pickled)
        stems = [model.get("stem") for model in framework_parts(checkpoint, "models")]
        if (under_fsdp or Path(FSDP_MODEL).stem in stems) and not (folder.path / FSDP_MODEL).exists():
            write_torch(folder.path / FSDP_MODEL, model_of(reader, masters=masters), disk=folder.disk)
        schedulers = [name for name, kind in kinds_of(checkpoint.opaque).items() if kind == "scheduler"]
        for name in schedulers:
            renamed = folder.path / name.replace(other, suffix)
            if not renamed.exists():
                folder.disk.rename(folder.path / name, renamed)
        if not schedulers and checkpoint.metadata.get("scheduler") is not None:
            scheduler = from_json(checkpoint.metadata["scheduler"], reader, data_objects=True)
            write_torch(folder.path / f"scheduler{suffix}", scheduler, disk=folder.disk)
        if trainer and optimizers and TRAINER_STATE not in checkpoint.opaque:
            progress = checkpoint.metadata.get("trainer") or {}
            step = progress.get("step") or progress.get("global_steps") or max(checkpoint.steps.values(), default=0)
            state = trainer_state({"global_step": int(step), "train_batch_size": progress.get("microbatch_size") or 1})
            folder.text(TRAINER_STATE, state)


def _write_pickles(reader: Reader, folder: Folder, files: Mapping[str, str], *, masters: bool) -> None:
    """Write the models that the source had pickled, by their prefixes, to files of the same names."""
    further = [str(model["prefix"]) for model in framework_parts(reader.checkpoint, "models") if model.get("prefix")]
    for prefix, file in files.items():
        if not safe_path(file):
            raise CorruptError("a model's file is outside the checkpoint", file=file)
        tensors = model_of(reader, masters=masters).items()
        own = {
            name.removeprefix(prefix): t for name, t in tensors if next(filter(name.startswith, further), "") == prefix
        }
        write_torch(folder.path / file, own, disk=folder.disk)
