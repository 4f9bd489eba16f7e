"""What `holdfast check` records about a step besides its tensors: all other state, the variables and the first loss.

Invariant: it only reads. It draws no random numbers and changes no state.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import torch

from holdfast.ckpt.memory.history import expanded
from holdfast.ckpt.snapshot_metadata import SCRIPT_VARIABLES
from holdfast.proto.trace import GENERATORS_NAME, MEMORY_NAME, Variable

from ...base.data.anchors.stream_state import is_anchored
from ...base.objects.protection import Protection
from ...base.state.owner import REBUILDS
from ...protect.restart.pipelining import ShapeInference
from .digests import combined, plain_tensor, simple_digest
from .variables import script_variables

BOOKKEEPING: Final = frozenset(
    {
        "step",
        "signature",
        "origin",
        "outside",
        "validated",
        "early",
        "separate",
        "shared",
        "replica_groups",
        "checksums",
        "part",
        "pipeline",
        "paths",
        "config",
        "model_topics",
        "metrics",
        "by_hand",
        "lossy",
        "devices",
        "nonfinite",
    }
)
"""Topics of the metadata that describe the job or its recoveries, and may change at a restart."""
_OWN_OBJECTS: Final = ("skipped updates", "skipped steps", REBUILDS, SCRIPT_VARIABLES)
"""Records that protect() stores like the script's objects. The variables themselves are compared."""
_POSITION: Final = ("epoch", "taken", "samples", "own", "generators", "stream")
"""The parts of a data position that are the user's. The others describe how a new process returns to it."""
_LABELS: Final = {"groups": "param_groups", "scalars": "optimizer state", "data": "data position"}


class StepDigests:
    """Reads the steps of one loop, on the main thread. It implements Digests in runtime/recorder.py."""

    def __init__(self, protection: Callable[[], Protection]) -> None:
        self._protection = protection
        self._backward = torch.autograd.backward
        self._wrapper: object = None

    def variables(self) -> dict[str, Variable]:
        """The script's variables."""
        return script_variables(self._protection())

    def state(self, metadata: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
        """Digests of the state that must be reproduced, and of the values that are only logged."""
        state, logged = split_metadata(metadata)
        return leaf_digests(state), leaf_digests(logged)

    def await_loss(self, observe: Callable[[float], None]) -> None:
        """Pass the loss of the next backward pass to `observe`. torch has no hook for that, so this wraps one call."""
        self.close()
        original = self._backward = torch.autograd.backward

        @functools.wraps(original)
        def backward(tensors: Any, *given: Any, **named: Any) -> None:
            if not torch.compiler.is_compiling() and not ShapeInference.is_running:  # A chunked loss calls it.
                self.close()
                loss = plain_tensor(tensors)
                if loss is not None and loss.numel() == 1 and loss.is_floating_point():
                    observe(loss.item())
            original(tensors, *given, **named)

        self._wrapper = torch.autograd.backward = backward

    def close(self) -> None:
        """Stop waiting for a loss."""
        if torch.autograd.backward is self._wrapper:
            torch.autograd.backward = self._backward


def split_metadata(metadata: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split a StateOwner's metadata, with user-facing names, into what must be reproduced and what is only logged."""
    topics = {name: expanded(value) for name, value in metadata.items() if name not in BOOKKEEPING}
    objects = dict(topics.pop("user", {}))
    if (report := topics.pop("report", None)) is not None:  # only a Trainer has one
        topics["ledger"] = report["ledger"]
        topics[MEMORY_NAME] = topics.pop("loop", {}).get("memory")
        logged = {"metrics": report["metrics"], GENERATORS_NAME: topics.pop("rng")}  # A Trainer reseeds in every step.
    else:
        run = objects.pop("run")
        topics |= {MEMORY_NAME: run["memory"], "data": run["data"]}
        logged = {"trainer": objects.pop("trainer")} if "trainer" in objects else {}
    if isinstance(position := topics.get("data"), Mapping):
        topics["data"] = _users_position(position)
    objects = {name: value for name, value in objects.items() if name not in _OWN_OBJECTS}
    state = {_LABELS.get(name, name): value for name, value in topics.items()}
    return state | {f"{name}.state_dict()": value for name, value in objects.items()}, logged


def _users_position(position: Mapping[str, Any]) -> dict[str, Any]:
    parts = {name: position[name] for name in _POSITION if name in position}
    if "taken" in parts:
        parts.pop("samples", None)  # In protect(), this is a log of random draws.
    if is_anchored(parts.get("stream")):
        del parts["stream"]
    return parts


def leaf_digests(values: Mapping[str, Any]) -> dict[str, str]:
    """Digests by expression. All items of a list share one, so that a growing log of times is one differing value."""
    found = defaultdict[str, list[str]](list)
    for name, value in values.items():
        for expression, digest in _leaves(name, value):
            found[expression].append(digest)
    return {expression: digests[0] if len(digests) == 1 else combined(digests) for expression, digests in found.items()}


def _leaves(expression: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _leaves(f"{expression}.{key}" if isinstance(key, str) else f"{expression}[*]", item)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _leaves(f"{expression}[*]", item)
    else:
        yield expression, simple_digest(value) or combined([type(value).__qualname__])
