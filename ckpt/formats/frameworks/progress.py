"""The step and the metrics that a framework recorded, as the metadata topic "trainer"."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..torch_files.read import number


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


def lightning_progress(root: Path, value: Mapping[str, Any]) -> dict[str, Any]:
    """Read a Lightning file's progress. It holds only the metrics that a ModelCheckpoint monitors."""
    callbacks = value.get("callbacks")
    metrics = {
        state["monitor"]: number(root, state.get("current_score"))
        for state in (callbacks.values() if isinstance(callbacks, dict) else ())
        if isinstance(state, dict) and isinstance(state.get("monitor"), str)
    }
    return _numbers({**metrics, "epoch": value.get("epoch"), "step": value.get("global_step")})


def _numbers(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if type(value) in (int, float)}
