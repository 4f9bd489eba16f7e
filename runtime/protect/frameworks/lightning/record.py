"""What a Lightning checkpoint has beyond the protected state: hyperparameters, and the keys of that state."""

import argparse
from collections.abc import Mapping
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from holdfast.ckpt.memory.metadata import as_json

from ...state.adapters import FrameworkRecord


class _NotData(Exception):
    """A hyperparameter is an object that only a pickle could hold."""


def record_of(trainer: Any, version: str, protected: Mapping[str, Any]) -> FrameworkRecord:
    """The record for this fit(). `protected` has the schedulers, the scaler and the data module by their labels."""
    labels = {id(one): label for label, one in protected.items()}
    scaler, data = getattr(trainer.precision_plugin, "scaler", None), trainer.datamodule
    owners = {type(trainer.precision_plugin).__qualname__: scaler, type(data).__qualname__: data}
    values: dict[str, Any] = {"pytorch-lightning_version": version}
    unrecorded: list[str] = []
    for owner in (trainer.lightning_module, data):
        if owner is not None and owner.hparams:
            values[owner.CHECKPOINT_HYPER_PARAMS_KEY] = _hyperparameters(owner.hparams, unrecorded)
            if "_hparams_name" in vars(owner):  # It names the argument of __init__() that receives them all.
                values[owner.CHECKPOINT_HYPER_PARAMS_NAME] = owner._hparams_name
    return FrameworkRecord(
        "lightning",
        values=values,
        unrecorded=unrecorded,
        groups=[len(optimizer.param_groups) for optimizer in trainer.optimizers],
        schedulers=[labels[id(config.scheduler)] for config in trainer.lr_scheduler_configs],
        states={key: labels[id(owner)] for key, owner in owners.items() if owner is not None},
    )


def _hyperparameters(hparams: Mapping[str, Any], unrecorded: list[str]) -> dict[str, Any]:
    """Those that are plain data, as JSON. The names of the others are added to `unrecorded`."""
    found = {}
    for name in hparams:
        try:
            found[name] = as_json(hparams[name], _spelled)
        except Exception:  # A lazy configuration may raise anything, which must not stop the training.
            unrecorded.append(f"the hyperparameter {name}")
    return found


def _spelled(value: Any) -> Any:
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, torch.dtype):
        return {"$global": str(value)}
    if type(value) in (argparse.Namespace, SimpleNamespace):
        name = f"{type(value).__module__}.{type(value).__name__}"
        return {"$object": name, "args": [], "state": as_json(vars(value), _spelled)}
    if isinstance(value, np.generic):
        return as_json(value.item(), _spelled)
    raise _NotData
