"""Warns, once for each cause, when a step differs from that of a plain loop over the same microbatches."""

from collections.abc import Sequence

from holdfast.proto.log import terminal


class StepWarnings:
    """The warnings of one rank."""

    def __init__(self) -> None:
        self._given: set[str] = set()

    def unequal_targets(self, step: int, fewest: float, most: float) -> None:
        """The loss is a mean, and the microbatches have different numbers of targets."""
        self._once(
            "targets",
            f"the microbatches of step {step} have between {fewest:.0f} and {most:.0f} targets, but Trainer cannot "
            "weight this loss by them, so each microbatch counts equally. For the mean over all targets, pass a loss= "
            "that returns (sum, count); to keep equal weights, return (mean, 1)",
        )

    def divided_late(self, step: int, code: str, factor: float) -> None:
        """The backward passes have run before the total count was known, and `code` may not be linear."""
        self._once(
            "late",
            f"the loss's count in step {step} was not known before the backward pass, so {code} sees {factor:.3g} "
            "times the gradients of a plain loop. If it clips them or attaches a loss, return a mean from loss=, or "
            "pass model= and count the labels that are not padding, the ones of a mask, or the samples",
        )

    def buffers_differ(self, names: Sequence[str]) -> None:
        """The replicas have different buffers."""
        self._once(
            "buffers",
            f"the buffer {names[0]} differs between the replicas, so results depend on their number. To balance a "
            "router, pass model=, and count its tokens with `buffer += counts` in an integer buffer that no forward "
            "pass reads, from a hook that is registered before the Trainer is created",
        )

    def _once(self, cause: str, message: str) -> None:
        if cause not in self._given:
            self._given.add(cause)
            terminal.warning("%s", message)
