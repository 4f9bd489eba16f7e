"""Tells the stored state of a Trainer's anchored stream from that of the loader itself."""

from typing import Final

ANCHOR_KEY: Final = "holdfast_anchor"


def is_anchored(state: object) -> bool:
    """Whether it is the state of an AnchoredStream."""
    return isinstance(state, dict) and ANCHOR_KEY in state
