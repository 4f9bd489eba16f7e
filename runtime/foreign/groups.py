"""Decides which hyperparameters of a foreign checkpoint's optimizer groups apply. No I/O.

A saved learning rate that no scheduler explains was either changed by the loop, or the user has edited the script.
A protect() loop starts with the saved rate, as after load_state_dict(), and protect/resume_check.py then requires that
it sets one itself. Wherever that cannot be observed, the user decides.

After a change of the schedule, the script's rate applies, and with ReduceLROnPlateau the saved one does.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final

import torch

from holdfast.ckpt.snapshot_metadata import SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.hyperparameters import TENSORS
from holdfast.proto.errors import ConfigError

from ..base.recovery.settings import ResumeReport
from ..base.state.script import settings_in
from .optimizers import SavedOptimizers

_OF_SCRIPT: Final = (
    *("lr", "initial_lr", "max_lr", "min_lr", "betas", "eps", "weight_decay", "decoupled_weight_decay", "amsgrad"),
    *("momentum", "base_momentum", "max_momentum", "dampening", "nesterov", "alpha", "maximize", "centered", "rho"),
)
"""Hyperparameters of torch's optimizers and schedulers. Other optimizers may also keep progress in their groups."""
_IMPLEMENTATION: Final = ("foreach", "fused", "capturable", "differentiable")
RATE: Final = "lr"
"""The name of the learning rate in a group, and in --resume-map."""


class Rate(Enum):
    """What is known about a learning rate that differs between the checkpoint and the script."""

    SAVED = auto()
    SCRIPT = auto()
    SAME_SCHEDULE = auto()
    OTHER_SCHEDULE = auto()
    UNSCHEDULED = auto()


RATE_CHOICES: Final = {"saved": Rate.SAVED, "script": Rate.SCRIPT}


def compare_groups(meta: SnapshotMetadata, found: SavedOptimizers, rate: Rate, report: ResumeReport) -> dict[int, str]:
    """Report how the saved groups differ from those in `meta`, and give these the values that belong to the checkpoint.

    Returns:
        For each group whose rate the loop has to set, the refusal in case that it does not.

    Raises:
        ConfigError: Nothing can show which rate applies.
    """
    groups = meta.get("groups", [])
    marks_scheduled = any("initial_lr" in group for group in groups)  # DeepSpeed's schedulers leave no mark.
    refusals = {}
    for number, group in enumerate(groups):
        where = f" of group {number}" * (len(groups) > 1)
        hypers = [found.states[name].hyper for name in group["names"] if name in found.states]
        ours = settings_in(group)
        for saved in map(settings_in, {id(hyper): hyper for hyper in hypers}.values()):
            known = _of_group(rate, saved, ours, marks_scheduled=marks_scheduled)
            if known not in RATE_CHOICES.values() and _differs(RATE, saved, ours):
                refusals[number] = (
                    f"the learning rate{where} is {saved[RATE]} in the checkpoint and {ours[RATE]} in the script, "
                    f"and no scheduler explains that. Pass --resume-map {RATE}=saved if training has changed it, or "
                    f"{RATE}=script if you have"
                )
                if known is Rate.SAME_SCHEDULE or is_from_trainer(meta["origin"]):
                    raise ConfigError(refusals[number])
            _compare_group(where, saved, group, report, keeps_rate=known is not Rate.SCRIPT)
    return refusals


def _of_group(rate: Rate, saved: Mapping[str, Any], ours: Mapping[str, Any], *, marks_scheduled: bool) -> Rate:
    if rate not in (Rate.SAME_SCHEDULE, Rate.OTHER_SCHEDULE):
        return rate
    if "initial_lr" not in ours:
        return Rate.UNSCHEDULED if marks_scheduled else Rate.SCRIPT
    is_edited = any(_differs(key, saved, ours) for key in ("initial_lr", "max_lr", "min_lr"))
    return Rate.SCRIPT if is_edited or rate is Rate.OTHER_SCHEDULE else rate


def _compare_group(
    where: str, saved: Mapping[str, Any], group: dict[str, Any], report: ResumeReport, *, keeps_rate: bool
) -> None:
    ours = settings_in(group)
    for key, value in ours.items():
        if key in (*_IMPLEMENTATION, TENSORS) or not _differs(key, saved, ours):
            continue
        carried = keeps_rate if key == RATE else key not in _OF_SCRIPT and isinstance(group[key], (int, float))
        report.differs(
            f"the optimizer's {key}{where}", saved[key], value, applies="checkpoint" if carried else "script"
        )
        if carried:
            group[key] = torch.full_like(group[key], saved[key]) if torch.is_tensor(group[key]) else saved[key]


def _differs(key: str, saved: Mapping[str, Any], ours: Mapping[str, Any]) -> bool:
    """Two implementations of one schedule round differently."""
    if key not in saved or key not in ours:
        return False
    if isinstance(saved[key], float) and isinstance(ours[key], float):
        return bool(abs(saved[key] - ours[key]) > 1e-6 * abs(saved[key]))
    return bool(saved[key] != ours[key])
