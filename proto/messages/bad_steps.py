"""The reports of a step that was computed again, because its result was suspicious or its device had an error."""

from dataclasses import dataclass
from typing import Final

from .skips import StepFailed

_TRIGGERS: Final = {
    "loss": "a non-finite loss",
    "gradient": "a non-finite gradient",
    "spike": "a spike in the loss or the gradient norm",
    "state": "non-finite weights, buffers or optimizer state",
    "audit": "other bits when its audit repeated a computation",
}
_CAUSES: Final = {
    "transient": "a retry gave another result, so the fault was transient",
    "device": "another device gave a good result, so the device is at fault",
    "data": "a retry gave the same result, so the cause is the data or the model",
    "undecided": "two replicas each repeat their own result, so one of their devices may be at fault",
    "unknown": "there is no snapshot from which to retry it",
}
_ACTIONS: Final = {
    "continued": "training continues",
    "skipped": "the update is skipped",
    "stopped": "the job stops (see docs/guides/bad-steps.md)",
}


@dataclass(frozen=True, slots=True)
class StepRedone:
    """A control message from a rank: a suspicious step was redone. The location's fields are -1 where unknown."""

    generation: int
    step: int
    trigger: str
    """What was suspicious: "loss", "gradient", "spike", "state", "audit" or "error"; "request" for --skip-steps."""
    cause: str
    """One of "transient", "device" and "data", or "unknown" if the step could not be redone. "user" for a request."""
    action: str
    """One of "continued", "skipped" and "stopped"."""
    rank: int = -1
    """The rank that computed the first wrong value."""
    microbatch: int = -1
    layer: int = -1
    samples: tuple[int, ...] = ()
    """The dataset indices of that microbatch."""
    operator: str = ""
    """The operator whose two results differed in an audit."""

    def event(self) -> dict[str, object]:
        """Return the entry for the event log, without the unknown fields."""
        event: dict[str, object] = {"event": "step_redone", "generation": self.generation, "step": self.step}
        event |= {"trigger": self.trigger, "cause": self.cause, "action": self.action, **self._place()}
        return event | ({"samples": list(self.samples)} if self.samples else {})

    def line(self) -> str:
        """Return one line for the operator."""
        if self.trigger == "request":
            return f"step {self.step} is skipped because of --skip-steps"
        place = [f"{name} {value}" for name, value in self._place().items()]
        place += [f"samples {list(self.samples)}"] if self.samples else []
        where = f" ({', '.join(place)})" if place else ""
        return f"step {self.step} had {_TRIGGERS[self.trigger]}{where}: {_CAUSES[self.cause]}; {_ACTIONS[self.action]}"

    def _place(self) -> dict[str, object]:
        known = {"rank": self.rank, "microbatch": self.microbatch, "layer": self.layer}
        place: dict[str, object] = {name: value for name, value in known.items() if value >= 0}
        return place | ({"operator": self.operator} if self.operator else {})


@dataclass(frozen=True, slots=True)
class StepAudited:
    """A control message from every rank: its part of a step has passed the audit of --audit-every."""

    generation: int
    step: int
    products: int = 0
    """The matrix products, convolutions and attention calls that it has repeated."""
    is_recomputed: bool = False
    """Whether a Trainer has computed the complete step a second time instead."""


@dataclass(frozen=True, slots=True)
class ProductDiffers:
    """A control message from a script's rank: an operator gave two results in an audit. It does not commit the step."""

    generation: int
    step: int
    operator: str

    def describe(self, rank: int) -> str:
        """Name the step, the sender and the operator."""
        return f"step {self.step} failed its audit: rank {rank} got two different results from {self.operator}"


@dataclass(frozen=True, slots=True)
class BatchFailed:
    """A message from an agent: a batch has twice ended a rank with a device's error, and the device is healthy."""

    rank: int
    report: StepFailed
