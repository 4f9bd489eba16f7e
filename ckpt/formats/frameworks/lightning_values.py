"""The values of a Lightning checkpoint other than weights and optimizers, made from the state of its job."""

import copy
from itertools import accumulate, pairwise
from typing import Any, Final

from ...memory.history import expanded
from ...universal.accounting import AVERAGE, AVERAGING, FRAMEWORK
from .job_state import Additions, facts_of, is_scheduler
from .optimizers import numbered

_NO_HYPERPARAMETERS: Final = (
    "the job's release did not record the module's hyperparameters: pass them to load_from_checkpoint()"
)
_WITHIN_EPOCH: Final = (
    "the step is within an epoch: as after its own checkpoints, Lightning reads the rest of that epoch from the "
    "loader's beginning"
)


class _NotData(Exception):
    """A packed value needs an object of the script to be restored into."""


def is_lightning_job(meta: Any) -> bool:
    """Whether Lightning's Trainer produced this rank's state."""
    own = meta["user"].get("trainer")
    return isinstance(own, dict) and {"epochs", "loops", "callbacks"} <= own.keys()


def add_lightning_values(meta: Any, found: Additions) -> None:
    """Add the loops, callbacks, schedulers, hyperparameters, and what the script's checkpoint hooks have added."""
    user, facts = meta["user"], facts_of(meta)
    own = user["trainer"]
    labels = facts.get("schedulers", [label for label, state in user.items() if is_scheduler(state)])
    schedulers = [found.spelled(user[label]) for label in labels]
    loop = _fit_loop(own["epochs"], own["loops"], found)
    values = {
        "epoch": loop["epoch_progress"]["current"]["processed"],
        "global_step": _global_step(own["loops"]),
        "loops": {"fit_loop": loop},
        **callback_values(own),
        **{key: user[label] for key, label in facts.get("states", {}).items() if user.get(label)},
        **_from_hooks(user.get("checkpoint hooks", {}), found),
    }
    found.topics["client"] = {**found.spelled(values), **facts.get("values", {}), "lr_schedulers": schedulers[1:]}
    if schedulers:
        found.topics["scheduler"] = schedulers[0]
    bounds = pairwise([0, *accumulate(facts.get("groups", ()))])
    optimizers = [{"key": numbered("optimizer", i), "groups": list(range(*one))} for i, one in enumerate(bounds)]
    found.topics[FRAMEWORK] = {"name": "lightning", "optimizers": optimizers}
    found.notes += [] if facts else [_NO_HYPERPARAMETERS]
    found.losses += [f"{name} is not plain data, and was not recorded" for name in facts.get("unrecorded", ())]


def callback_values(own: Any) -> dict[str, Any]:
    """Return the callbacks' states, and the average that WeightAveraging saves apart from its state."""
    values = {"callbacks": {key: state for key, state in own["callbacks"].items() if state}}
    averages = zip(own.get("average_names", ()), own.get("averages", ()), strict=False)
    if state := next((state for name, state in averages if name.endswith(" _average_model")), None):
        inner = {name: name.removeprefix("module.") for name in state if name.startswith("module.")}
        values[AVERAGE] = {bare: state[name] for name, bare in inner.items()}
        values[AVERAGING] = {name: value for name, value in state.items() if name not in inner}
    return values


def _global_step(loops: Any) -> int:
    automatic = loops["automatic_optimization.optim_progress"]["optimizer"]["step"]["total"]["completed"]
    return int(automatic + loops["manual_optimization.optim_step_progress"]["total"]["completed"])


def _fit_loop(epochs: Any, loops: Any, found: Additions) -> dict[str, Any]:
    """Return the fit loop's state. A step is committed once the next batch is read, which may have begun an epoch."""
    epochs, loops = copy.deepcopy((epochs, loops))
    batches = loops["batch_progress"]
    if epochs["current"]["started"] > epochs["current"]["completed"]:
        batches["is_last_batch"] = False  # It describes the batch that has been read ahead.
        if batches["current"]["completed"]:
            found.notes.append(_WITHIN_EPOCH)
        else:
            for counts in epochs.values():
                counts.update(dict.fromkeys(counts, counts["completed"]))
    return {"state_dict": {}, **{f"epoch_loop.{key}": state for key, state in loops.items()}, "epoch_progress": epochs}


def _from_hooks(state: Any, found: Additions) -> dict[str, Any]:
    """Return the keys that on_save_checkpoint() has added."""
    if "failed" in state:
        found.losses.append(f"{state['failed']} was not recorded")
    values: dict[str, Any] = {}
    for part in state.keys() & {"added", "weights"}:
        for key, packed in state[part][1]:
            try:
                value = _unpacked(packed)
            except _NotData:
                found.losses.append(f"the key {key} of on_save_checkpoint() is not plain data, and is left out")
            else:
                (values if part == "added" else values.setdefault("state_dict", {}))[key] = value
    return values


def _unpacked(packed: Any) -> Any:
    """Reverse the runtime's Packer for containers and tensors."""
    match packed:
        case ("tensor", tensor, _):
            return tensor
        case ("history", history):
            return expanded(history)
        case ("dict", pairs) if type(packed) is tuple:
            return {_unpacked(key): _unpacked(item) for key, item in pairs}
        case ("list" | "tuple" as tag, items, _):
            return (list if tag == "list" else tuple)(map(_unpacked, items))
        case tuple():
            raise _NotData
    return packed
