"""The step and the metrics that a framework recorded, as the metadata topic "trainer".

Lightning does not record a score's step, so a score counts only in its ModelCheckpoint's last file, or in one with the
same `step=N`. A callback that saves by steps or time does so before validating, so its validation scores do not count.
"""

import re
from collections.abc import Mapping
from pathlib import Path, PureWindowsPath
from typing import Any, Final

from holdfast.proto.scalars import VALIDATION

from ..torch_files.read import number

_MID_EPOCH: Final = r"'every_n_train_steps': [1-9]|'train_time_interval': (?!None)"
"""Matches the key under which Lightning stores the state of such a ModelCheckpoint."""


def trainer_progress(state: Any) -> dict[str, Any]:
    """Read transformers' trainer_state.json. Metrics last logged at an earlier step go under "last_logged"."""
    if not isinstance(state, dict) or type(state.get("global_step")) is not int:
        return {}
    step, history = state["global_step"], state.get("log_history")
    current: dict[str, Any] = {}
    earlier: dict[str, Any] = {}
    for entry in history if isinstance(history, list) else ():
        if isinstance(entry, dict):
            (current if entry.get("step") == step else earlier).update(_numbers(entry))
    own = _numbers({key: state.get(key) for key in ("epoch", "best_metric")})
    earlier = {key: value for key, value in earlier.items() if key not in {*current, *own, "step"}}
    return {**current, **own, "step": step, **({"last_logged": earlier} if earlier else {})}


def lightning_progress(path: Path, value: Mapping[str, Any]) -> dict[str, Any]:
    """Read the progress of the Lightning file `path`. It holds only the metrics that a ModelCheckpoint monitors.

    A callback's `current_score` is that of the last file that this callback saved. Unless that file is known to be of
    this step, the score goes under "last_logged".
    """
    callbacks, step = value.get("callbacks"), value.get("global_step")
    states = (
        {key: one for key, one in callbacks.items() if isinstance(one, dict)} if isinstance(callbacks, dict) else {}
    )
    saved = {key: _last_saved(state) for key, state in states.items()}
    namesakes = [one for one in saved.values() if one.name == path.name]
    current: dict[str, Any] = {}
    earlier: dict[str, Any] = {}
    for key, state in states.items():
        if not isinstance(monitor := state.get("monitor"), str):
            continue
        if named := re.search(r"(?<![A-Za-z_])step=(\d{1,18})", saved[key].name):
            is_own = int(named[1]) == step
        else:
            in_place = saved[key].parent.name == path.absolute().parent.name
            is_own = saved[key].name == path.name and (in_place or len(namesakes) == 1)
        # A callback that saves in the middle of an epoch does so before that step's validation.
        lags = re.search(_MID_EPOCH, str(key)) and re.search(VALIDATION, monitor)
        (current if is_own and not lags else earlier)[monitor] = number(path.parent, state.get("current_score"))
    earlier = _numbers({key: score for key, score in earlier.items() if key not in current})
    own = _numbers({**current, "epoch": value.get("epoch"), "step": step})
    return {**own, **({"last_logged": earlier} if earlier else {})}


def _last_saved(state: Mapping[str, Any]) -> PureWindowsPath:
    """The last file that a ModelCheckpoint saved. This kind of path accepts the separators of every system."""
    ranked = state.get("best_k_models")
    return PureWindowsPath(str([*ranked][-1] if isinstance(ranked, dict) and ranked else state.get("best_model_path")))


def _numbers(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if type(value) in (int, float)}
