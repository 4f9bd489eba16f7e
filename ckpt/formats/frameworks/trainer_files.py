"""The files with which transformers' Trainer resumes, made from the state of a job that it trained."""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from holdfast.proto.linux import memory_file

from ...snapshot_metadata import log_entries
from ...universal.accounting import FRAMEWORK
from ...universal.disk import Disk
from ...universal.read import Reader
from ..torch_files.objects import tensor_of
from ..torch_files.write import archive_into
from .folders import TRAINER_STATE
from .job_state import Additions, TensorName, facts_of

_NO_SETTINGS: Final = (
    "the job's release did not record the Trainer's batch size, the arguments of its callbacks, and its intervals for "
    f"logging, evaluating and saving: set logging_steps, eval_steps and save_steps in {TRAINER_STATE}"
)


def trainer_state(fields: Mapping[str, Any], callbacks: Iterable[tuple[str, Any]] = ()) -> str:
    """Return trainer_state.json. The Trainer cannot save again unless it has an entry for each stateful callback."""
    listed: dict[str, list[Any]] = {}
    control: dict[str, Any] = {"args": {}, "attributes": {}}
    for name, state in (*callbacks, ("TrainerControl", control)):
        listed.setdefault(name, []).append(state)
    stateful = {name: states if len(states) > 1 else states[0] for name, states in listed.items()}
    return json.dumps({**fields, "stateful_callbacks": stateful}, indent=2, sort_keys=True) + "\n"


def is_trainer_job(meta: Any) -> bool:
    """Whether transformers' Trainer produced this rank's state."""
    own = meta["user"].get("trainer")
    return isinstance(own, dict) and {"state", "log", "counts"} <= own.keys()


def add_trainer_files(reader: Reader, ranks: Sequence[Any], found: Additions) -> None:
    """Add the Trainer's state, scheduler, loss scale and random generators."""
    user, facts = ranks[0]["user"], facts_of(ranks[0])
    own = user["trainer"]
    fields = {**facts.get("settings", {"train_batch_size": 1}), **json.loads(own["state"])}
    fields["log_history"] = json.loads(json.dumps(log_entries(own["log"]), default=lambda number: number.item()))
    callbacks = [
        (name, {"args": arguments, "attributes": attributes})
        for (name, arguments), attributes in zip(facts.get("callbacks", ()), json.loads(own["callbacks"]), strict=False)
    ]
    found.notes += [] if facts else [_NO_SETTINGS]
    found.files[TRAINER_STATE] = trainer_state(fields, callbacks).encode()
    if user.get("scaler"):
        found.files["scaler.pt"] = _archive(user["scaler"])
    if user.get("scheduler") is not None:
        found.topics["scheduler"] = found.spelled(user["scheduler"])
    found.topics[FRAMEWORK] = {"name": "trainer"}
    found.covers.add("data")  # The Trainer skips the batches of its step count.
    states = [meta.get("framework", {}).get("epoch_rng") or meta["rng"] for meta in ranks]
    if all((state["torch"].name, state["torch"].state) in reader.checkpoint.states for state in states):
        found.covers.add("rng")
        for rank, (meta, state) in enumerate(zip(ranks, states, strict=True)):
            devices = facts_of(meta).get("device_index", 0) + 1 if len(ranks) > 1 else None
            name = f"rng_state_{rank}.pth" if len(ranks) > 1 else "rng_state.pth"
            found.files[name] = _archive(_generators(reader, state, devices))


def _generators(reader: Reader, state: Mapping[str, Any], devices: int | None) -> dict[str, Any]:
    """Convert a rank's RNG states. With several ranks, the Trainer expects a list that reaches the rank's device."""

    def numbers(tensor: TensorName) -> list[int]:
        return list(reader.read(tensor.name, tensor.state).cast("q"))

    python, numpy = state["python"], state["numpy"]
    found: dict[str, Any] = {
        "python": (python["version"], tuple(numbers(python["internal"])), python["gauss"]),
        "numpy": (numpy["name"], numbers(numpy["keys"]), numpy["position"], numpy["has_gauss"], numpy["cached"]),
    }
    for name in state.keys() - found.keys():
        tensor = tensor_of(reader, reader.checkpoint.tensor(state[name].name, state[name].state))
        is_single = name == "torch" or devices is None
        found["cpu" if name == "torch" else name] = tensor if is_single else [tensor] * (devices or 0)
    return dict(sorted(found.items()))


def _archive(value: Any) -> bytes:
    """Return what torch.save() would write."""
    with open(memory_file("holdfast-archive"), "rb") as file:
        nbytes = archive_into(Disk(), file.fileno(), Path("memory"), 0, value)
        return os.pread(file.fileno(), nbytes, 0)
